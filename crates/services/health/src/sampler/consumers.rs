//! Measures the lag of the consumer groups that this node coordinates.
//!
//! The coordinator sends the committed offsets to the leaders of their partitions. Without a
//! commit, the leader looks up where the owner of the partition began to read. Without an
//! owner, the last such position counts, or else the start of the log.

use std::{cmp::Reverse, collections::HashMap, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use quipu_coordinator::queue::Outcomes;
use quipu_model::{NodeId, Offset, OffsetGaps, RedrivenOffsets, TimestampMs};
use quipu_node::{GroupPartitionPosition, Position};
use quipu_proto::peer::v1::{Backlog, GroupPosition, MeasureBacklogsRequest, Reader};
use quipu_queues::{QueueLength, QueueName};
use tokio::time::Instant;

use super::{Sampler, backlog};
use crate::statistics::{GroupKind, GroupLag, Lags, PartitionProgress};

const MAX_CLIENT_ID_BYTES: usize = 255;
/// The time for which a partition keeps its last age without a mark.
const MAX_ASSUMED_AGE: Duration = Duration::from_secs(60);

/// A position, with the previous measurement of its partition.
struct Measured<'a> {
    commit: &'a GroupPartitionPosition,
    /// The start of the previous measurement.
    previous_at: Instant,
    /// A time shortly before the group asked for its offset.
    looked_up_after: Option<Instant>,
    before: Option<&'a PartitionProgress>,
    /// The leaders read the timestamps of rank 0 for all groups first.
    rank: usize,
}

/// Returns the lags, with the outcomes since the previous measurement.
pub(super) async fn measure(sampler: &Sampler, previous: &Lags) -> Lags {
    let (lookups, listed_at) = (&sampler.statistics.offset_lookups, Instant::now());
    let (commits, image) = (
        sampler.groups.positions().await,
        sampler.node.metadata.image(),
    );
    lookups.retain(&commits, listed_at);
    let previous_at = previous.started.unwrap_or(sampler.groups.started);
    let (mut groups, mut all) = (Vec::new(), Vec::new());
    for commits in commits.chunk_by(|a, b| a.key.topic == b.key.topic && a.group == b.group) {
        let Some(topic) = image.topic_by_id(commits[0].key.topic) else {
            continue;
        };
        let group = commits[0].group.clone();
        let is_namesake = image.group_configs.is_queue(topic.id, &group)
            || topic.enables_stream() && group.as_str().starts_with(&format!("{}.", topic.name));
        let topic = topic.name.clone();
        if RedrivenOffsets::topic_of(group.as_str()) == Some(topic.as_str()) {
            continue;
        }
        let name = (QueueName { topic, group }, GroupKind::Consumers);
        let known = previous
            .groups
            .get(&name)
            .map_or(&[][..], |it| &it.partitions);
        let first = all.len();
        groups.push((name, first..first + commits.len(), is_namesake));
        all.extend(commits.iter().map(|commit| {
            let index = known.binary_search_by_key(&commit.key.partition, |it| it.partition);
            let before = index.ok().map(|index| &known[index]);
            Measured {
                commit,
                previous_at,
                looked_up_after: lookups.before(commit),
                before,
                rank: 0,
            }
        }));
        let mut unread: Vec<_> = all[first..]
            .iter_mut()
            .filter(|it| it.needs_read())
            .collect();
        unread.sort_by_key(|it| it.urgency());
        for (rank, measured) in unread.into_iter().enumerate() {
            measured.rank = rank;
        }
    }
    let backlogs = ask_leaders(sampler, &all).await;
    let mut lags = Lags::default();
    for (key, range, is_namesake) in groups {
        let name = &key.0;
        let mut lag = GroupLag {
            is_namesake,
            ..GroupLag::default()
        };
        let histogram = previous.end_to_end.get(&name.group).cloned();
        lags.end_to_end
            .extend(histogram.map(|it| (name.group.clone(), it)));
        for (measured, backlog) in all[range.clone()].iter().zip(&backlogs[range]) {
            let Some(backlog) = backlog else {
                lag.unmeasured_partitions += 1;
                continue;
            };
            let assignment = image.assignment(measured.commit.key);
            let gaps = assignment.map(|it| it.gaps.clone()).unwrap_or_default();
            measured.add_to(&mut lag, backlog, &gaps);
            if let Some(timestamp) = backlog.previous_timestamp_ms
                && let Position::Committed(_, committed_at) = measured.commit.position
            {
                let latency = committed_at.since(TimestampMs::new(timestamp));
                let histogram = lags.end_to_end.entry(name.group.clone());
                // The buckets range from 10 ms to 11 minutes.
                let new = || Histogram::new(exponential_buckets(0.01, 4.0, 9));
                histogram.or_insert_with(new).observe(latency.as_secs_f64());
            }
        }
        lags.groups.insert(key, lag);
    }
    lags
}

/// Returns one backlog for each offset, or `None` if its leader did not respond or cannot tell.
async fn ask_leaders(sampler: &Sampler, all: &[Measured<'_>]) -> Vec<Option<Backlog>> {
    let mut leaders = HashMap::new();
    let mut by_leader = HashMap::<NodeId, Vec<usize>>::new();
    for (index, Measured { commit, .. }) in all.iter().enumerate() {
        let leader = leaders.entry(commit.key);
        if let Some(leader) = leader.or_insert_with(|| sampler.node.leader_of(commit.key)) {
            by_leader.entry(*leader).or_default().push(index);
        }
    }
    let mut calls = Vec::new();
    for (leader, mut indexes) in by_leader {
        indexes.sort_by_key(|index| all[*index].rank);
        // The calls run at the same time, so each begins with its part of the first rank.
        let count = indexes.len().div_ceil(backlog::MAX_POSITIONS);
        for call in 0..count {
            let indexes: Vec<_> = indexes[call..].iter().copied().step_by(count).collect();
            let positions = indexes.iter().map(|index| all[*index].position()).collect();
            let request = MeasureBacklogsRequest { positions };
            calls.push(
                async move { (indexes, backlog::measure_on(sampler, leader, request).await) },
            );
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
    /// Returns the previous measurement, unless its position was only assumed.
    fn known_before(&self) -> Option<&PartitionProgress> {
        self.before.filter(|it| it.assumed_since.is_none())
    }

    fn needs_read(&self) -> bool {
        self.before.is_none_or(|it| {
            it.oldest.is_none() || it.is_provisional || self.offset() != Some(it.committed)
        })
    }

    /// Sorts the timestamp that is unread for the longest time first, and then the largest lag.
    fn urgency(&self) -> (bool, Instant, Reverse<u64>) {
        let Some(before) = self.before else {
            return (false, self.previous_at, Reverse(0));
        };
        let is_known = before.oldest.is_some() || before.unread_since.is_none();
        (
            is_known,
            before.unread_since.unwrap_or(self.previous_at),
            Reverse(before.lag),
        )
    }

    /// Returns the last known timestamp, moved so that the age stays while the group advances.
    fn assumed_oldest(&self) -> Option<TimestampMs> {
        let before = self.before?;
        match self.offset() > Some(before.committed) {
            true => Some(before.oldest?.plus(self.previous_at.elapsed())),
            false => before.oldest,
        }
    }

    /// Returns the offset from which the lag counts, if it is known.
    fn offset(&self) -> Option<Offset> {
        match self.commit.position {
            Position::Committed(offset, _) => Some(offset),
            Position::OwnedBy(_) => Some(self.known_before()?.committed),
            Position::Unowned => None,
        }
    }

    /// Returns a time before which the owner did not read the partition.
    fn assigned_after(&self) -> Instant {
        let earlier = self.before.and_then(|it| it.assumed_since);
        self.looked_up_after
            .or(earlier)
            .filter(|_| !self.is_unowned())
            .unwrap_or(self.previous_at)
    }

    fn is_unowned(&self) -> bool {
        matches!(self.commit.position, Position::Unowned)
    }

    fn reader(&self) -> Option<Reader> {
        let Position::OwnedBy(client_id) = &self.commit.position else {
            return None;
        };
        let is_needed = self.offset().is_none() && client_id.len() <= MAX_CLIENT_ID_BYTES;
        is_needed.then(|| Reader {
            client_id: client_id.as_ref().to_owned(),
            max_age_ms: self.assigned_after().elapsed().as_millis() as u64 + 1,
        })
    }

    fn position(&self) -> GroupPosition {
        let abandoned = self.before.filter(|it| self.is_unowned() && !it.has_commit);
        let offset = self.offset().or(abandoned.map(|it| it.committed));
        let (key, offset) = (self.commit.key, offset.unwrap_or_default());
        let unchanged = self
            .known_before()
            .or(abandoned)
            .filter(|it| it.committed == offset);
        GroupPosition {
            topic_id: Bytes::copy_from_slice(key.topic.as_bytes()),
            partition: key.partition.get(),
            offset: unchanged.map_or(offset, |it| it.unread.max(offset)).get(),
            timestamp_ms: unchanged
                .filter(|it| !it.is_provisional)
                .and_then(|it| it.oldest)
                .map(TimestampMs::get),
            has_advanced: self.before.is_some_and(|it| it.committed < offset),
            reader: self.reader(),
        }
    }

    fn add_to(&self, lag: &mut GroupLag, backlog: &Backlog, gaps: &OffsetGaps) {
        let known = self.offset().or(backlog.reader_start.map(Offset::new));
        let mut progress = PartitionProgress {
            partition: self.commit.key.partition,
            committed: known.unwrap_or(Offset::new(backlog.offset)),
            has_commit: matches!(self.commit.position, Position::Committed(..)),
            assumed_since: known.is_none().then(|| self.assigned_after()),
            unread: Offset::new(backlog.offset),
            oldest: backlog.timestamp_ms.map(TimestampMs::new),
            unread_since: None,
            retention_ratio: backlog.retention_ratio as f32,
            is_provisional: backlog.provisional || backlog.timestamp_unread,
            lag: gaps.count(
                Offset::new(backlog.offset),
                Offset::new(backlog.high_watermark),
            ),
            high_watermark: Offset::new(backlog.high_watermark),
        };
        let (mut retention_ratio, mut is_outdated) = (backlog.retention_ratio, false);
        if backlog.timestamp_unread {
            let since = self.before.and_then(|it| it.unread_since);
            let since = since.unwrap_or(self.previous_at);
            (progress.oldest, progress.unread_since) = (self.assumed_oldest(), Some(since));
            let last_ratio = self.before.map_or(0.0, |it| it.retention_ratio);
            progress.retention_ratio = progress.retention_ratio.max(last_ratio);
            retention_ratio = progress.retention_ratio.into();
            is_outdated = progress.oldest.is_none() || since.elapsed() > MAX_ASSUMED_AGE;
        }
        let outcomes = self.known_before().map(|before| Outcomes {
            accepted: gaps.count(before.unread, progress.committed.min(progress.unread)),
            lost: gaps.count(
                before.unread.max(progress.committed),
                Offset::new(backlog.log_start_offset),
            ),
            ..Outcomes::default()
        });
        lag.add(&GroupLag {
            length: QueueLength {
                waiting: progress.lag,
                oldest: progress.oldest,
                ..QueueLength::default()
            },
            retention_ratio,
            is_measured: true,
            unmeasured_partitions: is_outdated.into(),
            outcomes: outcomes.unwrap_or_default(),
            ..GroupLag::default()
        });
        lag.partitions.push(progress);
    }
}
