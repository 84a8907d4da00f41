//! Selects the lists of a restore point, so that no position is ahead of the records.
//!
//! *Positions* are the committed offsets and the state of queues and streams. A position can depend
//! on any record of any partition that was written before it. The leaders upload the positions
//! first, and then the records up to the end of each log. An open transaction holds its partition
//! back. The point then has earlier positions, and the new ones wait in it for a later point.

use std::collections::HashMap;

use quipu_bucket::PointName;
use quipu_metadata::MetadataImage;
use quipu_model::{Offset, PartitionId, PartitionKey, TimestampMs, TopicName};
use quipu_proto::internal::v1::{NeededEnd, RestorePoint, TopicPoint, WaitingPositions};
use quipu_remote::RemoteLog;

use super::{report::Reports, topic_id};

/// The part of a restore point that comes from the leaders.
#[derive(Debug)]
pub(super) struct Cut {
    pub(super) topics: Vec<TopicPoint>,
    pub(super) partitions_behind: u32,
    /// The time of the oldest list. In a complete point, this is the time of the positions.
    pub(super) needs_since: TimestampMs,
    pub(super) waiting: Option<WaitingPositions>,
}

type Previous<'a> = Option<&'a (PointName, RestorePoint)>;

impl Cut {
    /// `complete` is the newest complete point, which is usually the `previous` one.
    pub(super) fn new(
        image: &MetadataImage,
        reports: &Reports,
        time: TimestampMs,
        previous: Previous<'_>,
        complete: Previous<'_>,
    ) -> Self {
        let before = previous.map_or(&[][..], |it| &it.1.topics);
        let (topics, partitions_behind, repeats) = topic_points(image, reports, before);
        let repeated = previous.filter(|_| repeats);
        let mut cut = Self {
            topics,
            partitions_behind,
            needs_since: repeated.map_or(time, |it| it.0.needs_since.min(time)),
            waiting: None,
        };
        if partitions_behind == 0 {
            cut.hold_positions(reports, previous, complete);
        }
        cut
    }

    /// Replaces the positions with the newest ones whose records are all in this cut.
    fn hold_positions(
        &mut self,
        reports: &Reports,
        previous: Previous<'_>,
        complete: Previous<'_>,
    ) {
        let positions = self.topics.iter().filter(|it| has_positions(it));
        let own = WaitingPositions {
            time_ms: self.needs_since.get(),
            topics: positions.cloned().collect(),
            needs: unreached_ends(reports),
        };
        let is_empty =
            |topic: &TopicPoint| topic.partitions.iter().all(|it| end(it) == Offset::ZERO);
        if own.needs.is_empty() || own.topics.iter().all(is_empty) {
            return;
        }
        let waiting = previous.and_then(|it| it.1.waiting.as_ref());
        if let Some(ready) = waiting.filter(|it| it.needs.iter().all(|it| is_met(it, reports))) {
            self.take_positions(&ready.topics, TimestampMs::new(ready.time_ms));
            self.waiting = Some(own);
            return;
        }
        match complete {
            Some((name, point)) => self.take_positions(&point.topics, name.needs_since),
            None => self.partitions_behind = own.needs.len() as u32,
        }
        // Newer positions would wait for newer transactions, and might never get their turn.
        let waiting = waiting.cloned().unwrap_or(own);
        self.needs_since = self.needs_since.min(TimestampMs::new(waiting.time_ms));
        self.waiting = Some(waiting);
    }

    fn take_positions(&mut self, earlier: &[TopicPoint], time: TimestampMs) {
        let earlier: HashMap<_, _> = earlier.iter().map(|it| (&it.topic_id[..], it)).collect();
        for topic in self.topics.iter_mut().filter(|it| has_positions(it)) {
            let source = earlier.get(&topic.topic_id[..]).copied();
            for (number, list) in topic.partitions.iter_mut().enumerate() {
                let older = source.and_then(|it| it.partitions.get(number)).cloned();
                *list = older.unwrap_or_else(|| RemoteLog::default().encode());
            }
        }
        self.needs_since = self.needs_since.min(time);
    }
}

fn has_positions(topic: &TopicPoint) -> bool {
    topic.name == MetadataImage::OFFSETS_TOPIC
        || TopicName::new(&topic.name).is_ok_and(|it| it.is_state_topic())
}

fn unreached_ends(reports: &Reports) -> Vec<NeededEnd> {
    let all = reports.partitions.values();
    let held = all.filter(|it| end(&it.list).get() < it.log_end);
    let need = held.map(|it| NeededEnd {
        topic_id: it.topic_id.clone(),
        partition: it.partition,
        offset: it.log_end,
    });
    need.collect()
}

/// Records that a deletion of their topic or a forced recovery has removed will never arrive.
fn is_met(need: &NeededEnd, reports: &Reports) -> bool {
    let key = PartitionKey {
        topic: topic_id(&need.topic_id),
        partition: PartitionId::new(need.partition),
    };
    let report = reports.partitions.get(&key);
    report.is_none_or(|it| end(&it.list).get() >= need.offset.min(it.log_end))
}

fn end(list: &[u8]) -> Offset {
    RemoteLog::decode(list)
        .map(|it| it.end())
        .unwrap_or_default()
}

/// Returns the topics, the number of partitions that have only older records, and whether a list
/// comes from the previous point.
fn topic_points(
    image: &MetadataImage,
    reports: &Reports,
    previous: &[TopicPoint],
) -> (Vec<TopicPoint>, u32, bool) {
    let before: HashMap<_, _> = previous
        .iter()
        .map(|it| (topic_id(&it.topic_id), it))
        .collect();
    let restoring: Vec<_> = reports.restoring(image).map(|it| it.topic).collect();
    let mut topics: Vec<_> = image
        .topics()
        .filter(|it| {
            !it.is_cluster_metadata()
                && it.id != MetadataImage::TRANSACTIONS_TOPIC_ID
                && !restoring.contains(&it.id)
        })
        .collect();
    topics.sort_unstable_by_key(|it| (it.is_state_topic(), &it.name));
    let (mut behind, mut repeats) = (restoring.len() as u32, false);
    let points = topics.into_iter().map(|topic| {
        let lists = (0..topic.assignments.len()).map(|number| {
            let key = PartitionKey {
                topic: topic.id,
                partition: PartitionId::new(number as u32),
            };
            let report = reports.partitions.get(&key);
            behind += u32::from(report.is_none_or(|it| it.is_behind));
            // An incomplete upload of a coordinator's log can lack the state that replaces the
            // deleted records. A new leader can have an older list than the previous point.
            let older = before
                .get(&topic.id)
                .and_then(|it| it.partitions.get(number));
            let is_newer = |list: &[u8]| {
                !topic.name.is_internal() && older.is_none_or(|it| end(it) <= end(list))
            };
            let usable = report.filter(|it| !it.is_behind || is_newer(&it.list));
            repeats |= usable.is_none() && older.is_some();
            usable
                .map(|it| &it.list)
                .or(older)
                .cloned()
                .unwrap_or_else(|| RemoteLog::default().encode())
        });
        TopicPoint {
            name: topic.name.to_string(),
            topic_id: topic.id.as_bytes().to_vec().into(),
            settings: HashMap::clone(&topic.settings),
            replication_factor: topic
                .assignments
                .first()
                .map_or(1, |it| it.replication_factor as u32),
            partitions: lists.collect(),
        }
    });
    (points.collect(), behind, repeats)
}

#[cfg(test)]
mod tests {
    use quipu_proto::peer::v1::PartitionTiers;

    use super::*;

    fn list(end: u64) -> bytes::Bytes {
        RemoteLog::starting_at(Offset::new(end)).encode()
    }

    /// Takes a point whose offsets end at `time`. Its output is uploaded up to `stable`, and also
    /// ends at `time`.
    fn take(time: u64, stable: u64, previous: Previous<'_>) -> (PointName, RestorePoint) {
        let output = PartitionTiers {
            topic_id: vec![7; 16].into(),
            list: list(stable),
            log_end: time,
            ..PartitionTiers::default()
        };
        let key = PartitionKey {
            topic: topic_id(&output.topic_id),
            partition: PartitionId::new(0),
        };
        let mut reports = Reports::default();
        reports.partitions.insert(key, output);
        let offsets = TopicPoint {
            name: MetadataImage::OFFSETS_TOPIC.to_owned(),
            partitions: vec![list(time)],
            ..TopicPoint::default()
        };
        let time = TimestampMs::new(time as i64);
        let mut cut = Cut {
            topics: vec![offsets],
            partitions_behind: 0,
            needs_since: time,
            waiting: None,
        };
        let complete = previous.filter(|it| it.0.partitions_behind == 0);
        cut.hold_positions(&reports, previous, complete);
        let name = PointName {
            time,
            partitions_behind: cut.partitions_behind,
            cluster: uuid::Uuid::nil(),
            needs_since: cut.needs_since,
        };
        let point = RestorePoint {
            topics: cut.topics,
            waiting: cut.waiting,
            ..RestorePoint::default()
        };
        (name, point)
    }

    #[test]
    fn positions_advance_behind_the_records_although_a_transaction_is_always_open() {
        let mut previous = None;
        for (time, stable, positions) in [
            (10, 5, None),
            (20, 5, None),
            (30, 15, Some(10)),
            (40, 25, Some(10)),
            (50, 35, Some(30)),
            (60, 60, Some(60)),
            (70, 65, Some(60)),
            (80, 75, Some(70)),
        ] {
            let (name, point) = take(time, stable, previous.as_ref());
            let offsets = end(&point.topics[0].partitions[0]).get();
            assert_eq!((name.partitions_behind == 0).then_some(offsets), positions);
            assert_eq!(name.needs_since.get() as u64, positions.unwrap_or(10));
            previous = Some((name, point));
        }
    }
}
