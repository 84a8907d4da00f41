//! Finds the offset at which a member starts to read a partition.
//!
//! A start at the end applies only to the partitions that a topic has when the group begins to read
//! it. The commits of partition 0 carry their number, so that every later member knows which
//! partitions were added.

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

/// Precedes the number of partitions in the metadata of a commit.
const FIRST_PARTITIONS: &str = "quipu.partitions=";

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
    let is_relative = starts_at_end(config);
    let is_recreated = is_relative && progress.starts_recreated(topic);
    if is_relative && *partition == 0 {
        let count = match stored.first().and_then(first_partitions) {
            Some(count) => count,
            None if is_recreated => 0,
            None => progress.cluster().topic_summary(topic).await?.partitions,
        };
        progress.set_metadata(topic, format!("{FIRST_PARTITIONS}{count}"));
    }
    let (cluster, start) = (progress.cluster(), config.start);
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
    let mut is_oldest = start.is_oldest();
    let can_have_lost = matches!(start, StartOffset::Earliest) && cursor.offset > Offset::ZERO;
    if is_recreated {
        cursor = resolve(StartOffset::Earliest).await?;
    } else if (is_relative || can_have_lost)
        && let Some(first) = commit_of_first(progress, topic).await?
    {
        let time = first.committed_at;
        let is_older = time.get() > 0 && time < began;
        let is_added = match is_relative {
            true => first_partitions(&first).is_some_and(|count| *partition >= count),
            false => is_older && has_lost_since(lookup, time).await?,
        };
        if is_added {
            cursor = resolve(StartOffset::Earliest).await?;
            if !config.consumer.skips_losses() && cursor.offset > Offset::ZERO {
                // The first fetch then reports the deleted records, as for any other offset.
                (cursor.offset, is_oldest) = (Offset::ZERO, false);
            }
        } else if is_relative && is_older {
            // Another client has made the commit, or the group stopped during its first start.
            let since = lookup.start(StartOffset::Timestamp(time), false).await?;
            cursor.offset = cursor.offset.min(since.offset);
        }
    }
    if start.cursor().is_none() {
        let (group, coordinator) = (progress.group(), progress.coordinator());
        progress.set_baseline(name, cursor.baseline);
        let offsets = [progress.group_offset(topic, *partition, cursor.offset)];
        commit_offsets(cluster, group, coordinator, Some(member), None, &offsets).await?;
    }
    Ok(Start::at(cursor, is_oldest))
}

/// Returns whether a partition can have lost a record from `time` on.
async fn has_lost_since(lookup: Lookup<'_>, time: TimestampMs) -> Result<bool> {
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

/// Notes the ids of the topics before a member joins. An assignment has them only for a member with
/// partitions, and the others must also recognize a topic that is created again.
pub(super) async fn note_topics(progress: &Progress, config: &GroupConfig) {
    if !starts_at_end(config) {
        return;
    }
    for topic in &config.topics {
        // After an error, the next join or the first assignment gives the id.
        if !progress.has_first_id(topic)
            && let Ok(summary) = progress.cluster().topic_summary(topic).await
            && let Some(id) = summary.id
        {
            progress.first_id_or(topic, id);
        }
    }
}

fn starts_at_end(config: &GroupConfig) -> bool {
    matches!(config.start, StartOffset::Latest | StartOffset::FromEnd(_))
}

fn first_partitions(commit: &GroupOffset) -> Option<u32> {
    let mut words = commit.metadata.split(' ');
    words.find_map(|it| it.strip_prefix(FIRST_PARTITIONS)?.parse().ok())
}

/// Returns the group's commit in partition 0 of a topic.
async fn commit_of_first(progress: &Progress, topic: &str) -> Result<Option<GroupOffset>> {
    let (cluster, group, first) = (progress.cluster(), progress.group(), [(topic, 0)]);
    let stored = fetch_offsets(cluster, group, progress.coordinator(), &first, false).await?;
    Ok(stored.into_iter().next())
}
