//! Finds the offset at which a member starts to read a partition.
//!
//! A start at the end applies only to the partitions that a topic has when the group begins to read
//! it. The commits of partition 0 carry their number, so that every later member knows which
//! partitions were added.

use quipu_model::{Isolation, Offset};
use quipu_proto::v1::GroupMember;

use crate::{
    Error, ErrorReason, Result, StartOffset,
    admin::Freshness,
    consumer::resolve_start,
    groups::{
        admin::{GroupOffset, commit_offsets, fetch_offsets},
        config::{GroupConfig, TopicPartition},
        progress::Progress,
    },
    producer::now,
};

/// Precedes the number of partitions in the metadata of a commit.
const FIRST_PARTITIONS: &str = "quipu.partitions=";

/// The result of a lookup that needs no repetition.
pub(super) enum Start {
    At(Offset),
    Refused(Error),
}

/// Returns the start that the listener chooses, or the committed offset, or the configured start.
///
/// A start that depends on the end of the partition is committed first. The next owner would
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
    let (cluster, start, isolation) = (progress.cluster(), config.start, config.consumer.isolation);
    let freshness = Freshness::Confirmed;
    let resolve = |start| resolve_start(cluster, topic, *partition, start, isolation, freshness);
    if let Some(listener) = &config.listener {
        let failed = |error| Error::invalid(format_args!("the listener chose no start: {error}"));
        match listener.choose_start(name).await.map_err(failed)? {
            Some(StartOffset::Offset(chosen)) => return check_chosen(progress, name, chosen).await,
            Some(chosen) => return resolve(chosen).await.map(Start::At),
            None => {}
        }
    }
    if let Some(stored) = stored.first() {
        return Ok(Start::At(stored.offset));
    }
    let mut offset = resolve(start).await?;
    if is_recreated {
        offset = resolve(StartOffset::Earliest).await?;
    } else if is_relative && let Some(first) = commit_of_first(progress, topic).await? {
        let time = first.committed_at;
        if first_partitions(&first).is_some_and(|count| *partition >= count) {
            offset = resolve(StartOffset::Earliest).await?;
        } else if time.get() > 0 && time < began {
            // Another client has made the commit, or the group stopped during its first start.
            offset = offset.min(resolve(StartOffset::Timestamp(time)).await?);
        }
    }
    match start {
        StartOffset::Earliest | StartOffset::Offset(_) => {}
        StartOffset::Latest | StartOffset::FromEnd(_) | StartOffset::Timestamp(_) => {
            let (group, coordinator) = (progress.group(), progress.coordinator());
            let offsets = [progress.group_offset(topic, *partition, offset)];
            commit_offsets(cluster, group, coordinator, Some(member), None, &offsets).await?;
        }
    }
    Ok(Start::At(offset))
}

/// Refuses an offset after the end. It belongs to other records, and a reset would return records
/// that the application takes for processed ones.
async fn check_chosen(
    progress: &Progress,
    (topic, partition): &TopicPartition,
    chosen: Offset,
) -> Result<Start> {
    let (cluster, latest) = (progress.cluster(), StartOffset::Latest);
    let (all, freshness) = (Isolation::ReadUncommitted, Freshness::Confirmed);
    let end = resolve_start(cluster, topic, *partition, latest, all, freshness).await?;
    Ok(match chosen <= end {
        true => Start::At(chosen),
        false => Start::Refused(Error::refused(
            ErrorReason::OffsetOutOfRange,
            format_args!(
                "the listener chose offset {chosen} of {topic}/{partition}, which ends at {end}: if the topic was created again or restored, correct the stored offset"
            ),
        )),
    })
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
    commit.metadata.strip_prefix(FIRST_PARTITIONS)?.parse().ok()
}

/// Returns the group's commit in partition 0 of a topic.
async fn commit_of_first(progress: &Progress, topic: &str) -> Result<Option<GroupOffset>> {
    let (cluster, group, first) = (progress.cluster(), progress.group(), [(topic, 0)]);
    let stored = fetch_offsets(cluster, group, progress.coordinator(), &first, false).await?;
    Ok(stored.into_iter().next())
}
