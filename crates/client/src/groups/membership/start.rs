//! Finds the offset at which a member starts to read a partition.

use quipu_model::{Offset, TimestampMs};
use quipu_proto::v1::GroupMember;

use crate::{
    Result, StartOffset,
    admin::Freshness,
    consumer::resolve_start,
    groups::{
        admin::{GroupOffset, commit_offsets, fetch_offsets},
        config::{GroupConfig, TopicPartition},
        progress::Progress,
    },
    producer::now,
};

/// Returns the committed offset of a partition, or else the configured start.
///
/// A start that depends on the end of the partition is committed first. The next owner would
/// otherwise find a later one, and skip the records in between. `member` has the epoch in which the
/// lookup began, so the coordinator refuses the commit if the partition has moved since.
pub(super) async fn start_offset(
    progress: &Progress,
    member: GroupMember,
    (topic, partition): &TopicPartition,
    config: &GroupConfig,
) -> Result<Offset> {
    let began = now();
    let stored = progress.stable_offsets(&[(topic, *partition)]).await?;
    if let Some(stored) = stored.first() {
        return Ok(stored.offset);
    }
    let (cluster, start, isolation) = (progress.cluster(), config.start, config.consumer.isolation);
    let freshness = Freshness::Confirmed;
    let resolve = |start| resolve_start(cluster, topic, *partition, start, isolation, freshness);
    let mut offset = resolve(start).await?;
    // The topic can have got this partition, and records in it, while the group was stopped.
    if matches!(start, StartOffset::Latest | StartOffset::FromEnd(_))
        && let Some(time) = commit_time(progress, topic).await?.filter(|it| *it < began)
    {
        offset = offset.min(resolve(StartOffset::Timestamp(time)).await?);
    }
    match start {
        StartOffset::Earliest | StartOffset::Offset(_) => {}
        StartOffset::Latest | StartOffset::FromEnd(_) | StartOffset::Timestamp(_) => {
            let (group, coordinator) = (progress.group(), progress.coordinator());
            let offsets = [GroupOffset::new(topic.as_ref(), *partition, offset)];
            commit_offsets(cluster, group, coordinator, Some(member), None, &offsets).await?;
        }
    }
    Ok(offset)
}

/// Returns a time at which the group was reading a topic: that of its commit in partition 0.
async fn commit_time(progress: &Progress, topic: &str) -> Result<Option<TimestampMs>> {
    let (cluster, group, first) = (progress.cluster(), progress.group(), [(topic, 0)]);
    let stored = fetch_offsets(cluster, group, progress.coordinator(), &first, false).await?;
    let time = stored.first().map(|it| it.committed_at);
    Ok(time.filter(|it| it.get() > 0))
}
