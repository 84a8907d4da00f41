//! Finds the offset at which a member starts to read a partition.

use quipu_model::{Baseline, Cursor, Offset, TimestampMs};
use quipu_proto::v1::GroupMember;

use crate::{
    Error, ErrorReason, Result, StartOffset,
    consumer::Lookup,
    groups::{
        admin::{GroupOffset, commit_offsets, fetch_offsets},
        config::{GroupConfig, TopicPartition},
        progress::Progress,
    },
    producer::now,
};

/// The place at which a member starts to read.
#[derive(Clone, Copy, Debug)]
pub(super) struct Start {
    pub(super) offset: Offset,
    pub(super) baseline: Baseline,
    /// Whether the group has read nothing, and wants the oldest record.
    pub(super) is_oldest: bool,
}

impl Start {
    fn at(cursor: Cursor, is_oldest: bool) -> Self {
        Self {
            offset: cursor.offset,
            baseline: cursor.baseline,
            is_oldest,
        }
    }
}

impl GroupOffset {
    /// Returns the place at which the group continues.
    pub fn cursor(&self) -> Cursor {
        Cursor::with_baseline(self.offset, Baseline::from_commit_metadata(&self.metadata))
    }

    /// Moves the offset to a cursor, and notes the cursor's baseline in the metadata.
    #[must_use]
    pub fn at_cursor(mut self, cursor: Cursor) -> Self {
        self.metadata = (cursor.baseline).to_commit_metadata(cursor.offset, &self.metadata);
        self.offset = cursor.offset;
        self
    }
}

/// Returns whether no repetition of a lookup can succeed.
pub(super) fn is_refusal(error: &Error) -> bool {
    error.is(ErrorReason::OffsetOutOfRange)
}

/// Returns the start that the listener chooses, or the committed offset, or the configured start.
///
/// A start that retention or new records can move is committed first. The next owner would
/// otherwise find a later one, and skip the records in between. `member` has the epoch in which the
/// lookup began, so the coordinator refuses the commit if the partition has moved since.
pub(super) async fn start_offset(
    progress: &Progress,
    member: GroupMember,
    name @ (topic, partition): &TopicPartition,
    config: &GroupConfig,
) -> Result<Start> {
    let began = now();
    let stored = progress.stable_offsets(&[(topic, *partition)]).await?;
    // The first start has committed the end of each partition that existed then.
    let start = match config.starts_at_end() {
        true => StartOffset::Earliest,
        false => config.start,
    };
    let cluster = progress.cluster();
    let lookup = Lookup::new(cluster, topic, *partition, config.consumer.isolation);
    let resolve = async |start| {
        let found = lookup.start(start, !config.consumer.skips_losses()).await;
        found.map_err(|error| error.with_advice(None))
    };
    if let Some(listener) = &config.listener {
        let failed = |error| Error::invalid(format_args!("the listener chose no start: {error}"));
        if let Some(chosen) = listener.choose_start(name).await.map_err(failed)? {
            let cursor = resolve(chosen).await?;
            if chosen.cursor().is_some() {
                check_chosen(progress, topic, lookup, cursor).await?;
            }
            return Ok(Start::at(
                renewed(lookup, cursor).await?,
                chosen.is_oldest(),
            ));
        }
    }
    if let Some(stored) = stored.first() {
        return Ok(Start::at(renewed(lookup, stored.cursor()).await?, false));
    }
    let mut cursor = match start.cursor() {
        Some(given) => renewed(lookup, given).await?,
        None => resolve(start).await?,
    };
    let mut is_oldest = start.is_oldest() && !config.starts_at_end();
    let can_have_lost = matches!(start, StartOffset::Earliest)
        && cursor.offset > Offset::ZERO
        && !config.consumer.skips_losses();
    if can_have_lost
        && (config.starts_at_end() || has_lost_unread(progress, topic, lookup, began).await?)
    {
        // The first fetch then reports the deleted records, as for any other offset.
        (cursor.offset, is_oldest) = (Offset::ZERO, false);
    }
    if start.cursor().is_none() {
        let (group, coordinator) = (progress.group(), progress.coordinator());
        progress.set_baseline(name, cursor.baseline);
        let offsets = [progress.group_offset(topic, *partition, cursor.offset)];
        commit_offsets(cluster, group, coordinator, Some(member), None, &offsets).await?;
    }
    Ok(Start::at(cursor, is_oldest))
}

/// Returns whether a partition can have lost a record since the group's commit in partition 0, if
/// that is older than this lookup.
async fn has_lost_unread(
    progress: &Progress,
    topic: &str,
    lookup: Lookup<'_>,
    began: TimestampMs,
) -> Result<bool> {
    let (cluster, group, first) = (progress.cluster(), progress.group(), [(topic, 0)]);
    let stored = fetch_offsets(cluster, group, progress.coordinator(), &first, false).await?;
    let time = stored.first().map(|it| it.committed_at);
    let Some(time) = time.filter(|it| it.get() > 0 && *it < began) else {
        return Ok(false);
    };
    match lookup.start(StartOffset::Timestamp(time), true).await {
        Err(error) if is_refusal(&error) => Ok(true),
        found => found.map(|_| false),
    }
}

/// Gives a reader at offset 0 the baseline that the broker will, so that its commits have it.
async fn renewed(lookup: Lookup<'_>, cursor: Cursor) -> Result<Cursor> {
    if cursor.offset > Offset::ZERO {
        return Ok(cursor);
    }
    let baseline = lookup.start(StartOffset::Earliest, false).await?.baseline;
    Ok(Cursor { baseline, ..cursor })
}

/// Refuses a position in another topic or after the end. It belongs to other records, and a reset
/// would return records that the application takes for processed ones.
async fn check_chosen(
    progress: &Progress,
    topic: &str,
    lookup: Lookup<'_>,
    chosen: Cursor,
) -> Result<()> {
    let checked = match progress.is_replaced(topic, chosen.topic_id) {
        true => Err(Error::refused(
            ErrorReason::OffsetOutOfRange,
            Error::topic_replaced(topic),
        )),
        false => lookup.check_not_past_end(chosen.offset).await,
    };
    checked.map_err(|error| error.context("the listener chose a start that does not exist"))
}
