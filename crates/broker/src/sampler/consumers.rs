//! Measures the lag of the consumer groups that this node coordinates.
//!
//! The coordinator sends the committed offsets to the leaders of their partitions.

use std::collections::HashMap;

use bytes::Bytes;
use futures::future::join_all;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use quipu_coordinator::queue::Outcomes;
use quipu_model::{NodeId, Offset, RedrivenOffsets, TimestampMs};
use quipu_proto::peer::v1::{Backlog, GroupPosition, MeasureBacklogsRequest};

use super::{backlog, peers};
use crate::{
    core::Core,
    groups::GroupCommit,
    queues::{QueueLength, QueueName},
    statistics::{GroupLag, Lags, PartitionProgress},
};

/// The maximum number of positions in one call. Its messages stay below gRPC's limit of 4 MiB.
const MAX_POSITIONS: usize = 20_000;

/// A committed offset, with the previous measurement of its partition.
struct Measured<'a> {
    commit: &'a GroupCommit,
    before: Option<&'a PartitionProgress>,
}

/// Returns the lags, with the outcomes since the previous measurement.
pub(super) async fn measure(core: &Core, previous: &Lags) -> Lags {
    let (commits, image) = (core.groups.commits().await, core.metadata.image());
    let (mut groups, mut all) = (Vec::new(), Vec::new());
    for commits in commits.chunk_by(|a, b| a.key.topic == b.key.topic && a.group == b.group) {
        let Some(topic) = image.topic_by_id(commits[0].key.topic) else {
            continue;
        };
        let (topic, group) = (topic.name.clone(), commits[0].group.clone());
        if group.as_str().strip_suffix(RedrivenOffsets::GROUP_SUFFIX) == Some(topic.as_str()) {
            continue;
        }
        let name = QueueName { topic, group };
        let known = previous
            .groups
            .get(&name)
            .map_or(&[][..], |it| &it.partitions);
        groups.push((name, all.len()..all.len() + commits.len()));
        all.extend(commits.iter().map(|commit| {
            let index = known.binary_search_by_key(&commit.key.partition, |it| it.partition);
            let before = index.ok().map(|index| &known[index]);
            Measured { commit, before }
        }));
    }
    let backlogs = ask_leaders(core, &all).await;
    let mut lags = Lags::default();
    for (name, range) in groups {
        let mut lag = GroupLag::default();
        let histogram = previous.end_to_end.get(&name.group).cloned();
        lags.end_to_end
            .extend(histogram.map(|it| (name.group.clone(), it)));
        for (measured, backlog) in all[range.clone()].iter().zip(&backlogs[range]) {
            let Some(backlog) = backlog else { continue };
            measured.add_to(&mut lag, backlog);
            if let Some(timestamp) = backlog.previous_timestamp_ms {
                let latency = measured
                    .commit
                    .committed_at
                    .since(TimestampMs::new(timestamp));
                let histogram = lags.end_to_end.entry(name.group.clone());
                // The buckets range from 10 ms to 11 minutes.
                let new = || Histogram::new(exponential_buckets(0.01, 4.0, 9));
                histogram.or_insert_with(new).observe(latency.as_secs_f64());
            }
        }
        if !lag.partitions.is_empty() {
            lags.groups.insert(name, lag);
        }
    }
    lags
}

/// Returns one backlog for each offset, or `None` if its leader did not respond.
async fn ask_leaders(core: &Core, all: &[Measured<'_>]) -> Vec<Option<Backlog>> {
    let mut leaders = HashMap::new();
    let mut by_leader = HashMap::<NodeId, Vec<usize>>::new();
    for (index, Measured { commit, .. }) in all.iter().enumerate() {
        let leader = leaders.entry(commit.key);
        if let Some(leader) = leader.or_insert_with(|| core.leader_of(commit.key)) {
            by_leader.entry(*leader).or_default().push(index);
        }
    }
    let mut calls = Vec::new();
    for (&leader, indexes) in &by_leader {
        for indexes in indexes.chunks(MAX_POSITIONS) {
            let positions = indexes.iter().map(|index| all[*index].position()).collect();
            let request = MeasureBacklogsRequest { positions };
            calls.push(async move {
                if leader == core.node {
                    return (indexes, backlog::measure_here(core, request).await);
                }
                let asking = peers::ask(core, leader, |mut client| async move {
                    client.measure_backlogs(request).await
                });
                (indexes, asking.await)
            });
        }
    }
    let mut backlogs = vec![None; all.len()];
    for (indexes, response) in join_all(calls).await {
        for (number, backlog) in response.backlogs {
            if let Some(index) = indexes.get(number as usize) {
                backlogs[*index] = Some(backlog);
            }
        }
    }
    backlogs
}

impl Measured<'_> {
    fn position(&self) -> GroupPosition {
        let GroupCommit { key, offset, .. } = *self.commit;
        let unchanged = self.before.filter(|it| it.committed == offset);
        GroupPosition {
            topic_id: Bytes::copy_from_slice(key.topic.as_bytes()),
            partition: key.partition.get(),
            offset: unchanged.map_or(offset, |it| it.unread.max(offset)).get(),
            timestamp_ms: unchanged
                .filter(|it| !it.is_provisional)
                .and_then(|it| it.oldest)
                .map(TimestampMs::get),
            has_advanced: self.before.is_some_and(|it| it.committed < offset),
        }
    }

    fn add_to(&self, lag: &mut GroupLag, backlog: &Backlog) {
        let progress = PartitionProgress {
            partition: self.commit.key.partition,
            committed: self.commit.offset,
            unread: Offset::new(backlog.offset),
            oldest: backlog.timestamp_ms.map(TimestampMs::new),
            is_provisional: backlog.provisional,
            high_watermark: Offset::new(backlog.high_watermark),
        };
        let outcomes = self.before.map(|before| Outcomes {
            accepted: progress.committed.min(progress.unread).since(before.unread),
            lost: Offset::new(backlog.log_start_offset)
                .since(before.unread.max(progress.committed)),
            ..Outcomes::default()
        });
        lag.add(&GroupLag {
            length: QueueLength {
                waiting: progress.high_watermark.since(progress.unread),
                oldest: progress.oldest,
                ..QueueLength::default()
            },
            retention_ratio: backlog.retention_ratio,
            outcomes: outcomes.unwrap_or_default(),
            ..GroupLag::default()
        });
        lag.partitions.push(progress);
    }
}
