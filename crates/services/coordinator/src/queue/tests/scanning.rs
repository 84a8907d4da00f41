//! Groups that scan: delays, priorities, keys, duplicates and dead letters.

use std::time::Duration;

use quipu_model::{Offset, PartitionId, ProducerEpoch, ProducerId, TimestampMs};

use super::harness::{Harness, group, member};
use crate::queue::{
    Acquire, AcquireMode, Attributes, Forwarding, GroupSettings, KeyHash, MessageId, QueueError,
    QueueLimits, ReadRange, ScannedRecord, SettleAction, Settlement,
};

const SECOND: Duration = Duration::from_secs(1);
const MILLISECOND: Duration = Duration::from_millis(1);

pub(super) fn settings() -> GroupSettings {
    GroupSettings {
        scans: true,
        has_dead_letters: true,
        max_failures: Some(3),
        dedup_window: 10 * SECOND,
        ..GroupSettings::default()
    }
}

pub(super) fn retry(delay: Option<Duration>) -> SettleAction {
    SettleAction::Retry {
        delay,
        cause: "broken".to_owned(),
    }
}

/// A group with the log that it reads.
pub(super) struct Queue {
    pub(super) harness: Harness,
    pub(super) log: Vec<ScannedRecord>,
}

impl Queue {
    pub(super) fn new(settings: GroupSettings) -> Self {
        Self {
            harness: Harness::with_group(settings),
            log: Vec::new(),
        }
    }

    pub(super) fn after(&self, delay: Duration) -> Option<TimestampMs> {
        Some(self.harness.now().wall.plus(delay))
    }

    /// Appends a record. Key 0 means none.
    pub(super) fn append(&mut self, key: u64, priority: u8) -> &mut ScannedRecord {
        let attributes = Attributes {
            key: KeyHash::new(key),
            priority,
            expires_at: None,
        };
        self.log.push(ScannedRecord {
            offset: Offset::new(self.log.len() as u64),
            attributes,
            ..ScannedRecord::default()
        });
        self.log.last_mut().unwrap()
    }

    pub(super) fn take(&mut self, max_records: u32) -> Vec<u64> {
        self.take_in(max_records, AcquireMode::Strict)
            .into_iter()
            .map(|(offset, _)| offset)
            .collect()
    }

    pub(super) fn free_memory(&mut self) {
        let end = Offset::new(self.log.len() as u64);
        self.harness
            .event(|it, now, fx| it.free_memory(now, |_| end, fx));
    }

    pub(super) fn scan(&mut self, max_scans: usize) {
        let (group, log) = (&group(), &self.log);
        let end = Offset::new(log.len() as u64);
        for _ in 0..max_scans {
            let planned = self
                .harness
                .event(|it, now, fx| it.plan_scan(now, group, end, fx));
            let Some(plan) = planned.unwrap() else { break };
            let offsets = plan.ranges.iter().flat_map(|it| it.offsets());
            let records: Vec<_> = offsets.map(|it| log[it.get() as usize].clone()).collect();
            self.harness
                .event(|it, now, fx| it.scan(now, group, &plan, &records, fx))
                .unwrap();
        }
    }

    /// Scans and acquires as a broker does. Returns the offsets with their deliveries.
    pub(super) fn take_in(&mut self, max_records: u32, mode: AcquireMode) -> Vec<(u64, u16)> {
        self.scan(32);
        let (group, member) = (&group(), &member("a"));
        let end = Offset::new(self.log.len() as u64);
        let request = Acquire {
            retries: crate::queue::Retries::Separated,
            member,
            max_records,
            mode,
            lock_duration: None,
            read: &[],
        };
        let wanted = loop {
            if let Some(wanted) = self
                .harness
                .event(|it, now, fx| it.deliverable(now, group, &request, end, fx))
                .unwrap()
            {
                break wanted;
            }
        };
        let read: Vec<_> = wanted
            .into_iter()
            .map(|range| ReadRange {
                range,
                batches: vec![range],
            })
            .collect();
        let acquired = self
            .harness
            .acquire_read(member, max_records, mode, &read)
            .into_iter();
        acquired
            .flat_map(|(first, end, delivery)| (first..end).map(move |offset| (offset, delivery)))
            .collect()
    }

    pub(super) fn settle(
        &mut self,
        offset: u64,
        delivery: u16,
        action: SettleAction,
    ) -> Result<(), QueueError> {
        let requests = [Settlement {
            receipt: crate::queue::Receipt {
                partition: quipu_model::PartitionId::default(),
                offset: Offset::new(offset),
                delivery,
                stamp: crate::queue::Stamp::new(1),
            },
            action,
        }];
        self.harness
            .event(|it, now, fx| it.settle(now, &group(), &member("a"), &requests, fx))?
            .remove(0)
    }

    /// Performs the next step of forwarding. Returns the offsets that are finished by it.
    pub(super) fn forward(&mut self) -> Vec<u64> {
        let Some(outbox) = self.harness.queues.outbox(&group()) else {
            return Vec::new();
        };
        if let Some(batch) = outbox.last.clone().filter(|last| !last.ranges.is_empty()) {
            self.harness
                .event(|it, now, fx| it.end_forwarding(now, &group(), batch, &[], fx))
                .unwrap();
            return outbox.records.iter().map(|it| it.offset.get()).collect();
        }
        let next = Forwarding {
            producer: ProducerId::new(7),
            epoch: ProducerEpoch::new(outbox.last.as_ref().map_or(0, |last| last.epoch.get() + 1)),
            partition: PartitionId::new(0),
            ranges: outbox.records.iter().map(|it| it.offset.into()).collect(),
        };
        self.harness
            .event(|it, now, fx| it.begin_forwarding(now, &group(), outbox.last.as_ref(), next, fx))
            .unwrap();
        Vec::new()
    }
}

#[test]
fn scheduled_records_are_delivered_on_time_after_any_delay() {
    let mut queue = Queue::new(settings());
    let start = queue.harness.elapsed;
    let delays = [
        1_500,
        100_003,
        3_600_007,
        30 * 86_400_000 + 11,
        400 * 86_400_000 + 13,
    ]
    .map(Duration::from_millis);
    for delay in delays {
        queue.append(0, 0).deliver_at = queue.after(delay);
    }
    assert_eq!(queue.take(10), []);
    for (offset, delay) in (0..).zip(delays) {
        queue.harness.restart();
        queue
            .harness
            .advance(start + delay - MILLISECOND - queue.harness.elapsed);
        assert_eq!(queue.take(10), []);
        queue.harness.woke();
        queue.harness.advance(MILLISECOND);
        assert!(queue.harness.woke());
        assert_eq!(queue.take(10), [offset]);
        queue.settle(offset, 1, SettleAction::Accept).unwrap();
    }
}

#[test]
fn a_scheduled_record_takes_less_than_three_bytes() {
    let mut queue = Queue::new(settings());
    for number in 0..100_000_u32 {
        queue.append(0, 0).deliver_at =
            queue.after(1000 * SECOND + number * 7919 % 2_592_000 * SECOND);
    }
    assert_eq!(queue.take(1), []);
    assert_eq!(queue.harness.view().delayed, 100_000);
    assert!(queue.harness.queues.memory_bytes() < 300_000);
}

#[test]
fn a_retry_holds_back_only_its_own_key() {
    let mut queue = Queue::new(GroupSettings {
        backoff: [5 * SECOND].into(),
        ..settings()
    });
    for key in [1, 1, 2, 2] {
        queue.append(key, 0);
    }
    assert_eq!(queue.take(10), [0, 2]);
    queue.settle(0, 1, retry(None)).unwrap();
    queue.harness.woke();
    queue.settle(2, 1, SettleAction::Accept).unwrap();
    assert!(queue.harness.woke());
    queue.harness.restart();
    queue.harness.advance(5 * SECOND - MILLISECOND);
    assert_eq!(queue.take(10), [3]);
    queue.harness.advance(2 * SECOND);
    assert_eq!(queue.take_in(10, AcquireMode::KeyBatches), [(0, 2), (1, 1)]);
}

#[test]
fn priorities_come_first_and_starve_nothing() {
    let mut queue = Queue::new(settings());
    for priority in [0, 0, 5, 9, 9, 9, 9, 9, 9, 9, 9] {
        queue.append(0, priority);
    }
    let order: Vec<_> = (0..11).flat_map(|_| queue.take(1)).collect();
    assert_eq!(order, [3, 4, 5, 6, 7, 8, 9, 0, 10, 2, 1]);
}

#[test]
fn an_id_is_a_duplicate_only_within_the_window() {
    let mut queue = Queue::new(settings());
    for (pause, expected) in [(0, vec![0]), (9, vec![]), (2, vec![4])] {
        queue.harness.advance(pause * SECOND);
        queue.harness.restart();
        for _ in 0..2 {
            queue.append(0, 0).id = Some(MessageId {
                hash: [1; 16],
                timestamp: queue.harness.now().wall,
            });
        }
        assert_eq!(queue.take(10), expected);
    }
}

#[test]
fn a_new_leader_forwards_the_same_batch_again() {
    let mut queue = Queue::new(settings());
    queue.append(0, 0).attributes.expires_at = queue.after(Duration::ZERO);
    queue.append(0, 0);
    assert_eq!(queue.take(10), [1]);
    queue.forward();
    let in_flight = queue.harness.queues.outbox(&group());
    for delivery in 1..=3 {
        queue.settle(1, delivery, retry(None)).unwrap();
        queue.take(10);
    }
    queue.harness.restart();
    assert_eq!(queue.harness.queues.outbox(&group()), in_flight);
    let deleted = queue
        .harness
        .event(|it, now, fx| it.delete(now, &group(), fx));
    assert_eq!(deleted, Err(QueueError::DeadLettersPending(group())));
    assert_eq!(queue.forward(), [0]);
    let letter = queue
        .harness
        .queues
        .outbox(&group())
        .unwrap()
        .records
        .remove(0);
    assert_eq!(
        (letter.offset.get(), letter.failures, &*letter.cause),
        (1, 3, "broken")
    );
}

#[test]
fn a_receipt_is_valid_until_the_next_delivery() {
    let mut queue = Queue::new(settings());
    queue.append(0, 0);
    queue.append(0, 0);
    assert_eq!(queue.take(2), [0, 1]);
    queue.harness.advance(30 * SECOND);
    assert_eq!(queue.take(1), [0]);
    assert!(queue.settle(0, 1, SettleAction::Accept).is_err());
    assert!(queue.settle(1, 1, SettleAction::Extend(None)).is_err());
    for _ in 0..2 {
        queue.settle(1, 1, SettleAction::Accept).unwrap();
    }
    for never_delivered in [2, u64::MAX] {
        assert!(
            queue
                .settle(never_delivered, 1, SettleAction::Accept)
                .is_err()
        );
    }
}

#[test]
fn many_distinct_keys_stay_within_the_memory_limit() {
    let harness = Harness::adjusted(settings(), |queues| {
        queues.limits = QueueLimits::new(2 << 20)
    });
    let mut queue = Queue {
        harness,
        log: Vec::new(),
    };
    queue.harness.create(&group(), 0);
    for key in 1..=30_000 {
        queue.append(key, 0);
    }
    while queue.harness.start() < 30_000 {
        let taken = queue.take(1000);
        assert!(!taken.is_empty() && queue.harness.queues.memory_bytes() < 2 << 20);
        for offset in taken {
            queue.settle(offset, 1, SettleAction::Accept).unwrap();
        }
    }
}

#[test]
fn a_record_with_an_old_timestamp_is_deduplicated() {
    let mut queue = Queue::new(settings());
    for expected in [vec![0], vec![]] {
        queue.append(0, 0).id = Some(MessageId {
            hash: [1; 16],
            timestamp: TimestampMs::new(1),
        });
        assert_eq!(queue.take(10), expected);
    }
}
