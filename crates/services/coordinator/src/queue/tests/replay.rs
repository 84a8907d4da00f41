//! Random events for a group that scans, with crashes while snapshots are in progress.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use quipu_model::Offset;
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{
    harness::{Harness, group},
    scanning::{Queue, retry, settings},
};
use crate::{
    StoredRecord,
    queue::{
        AcquireMode, MessageId, OffsetRange, QueueCoordinator, QueueLimits, QueueRecord,
        SettleAction,
    },
};

struct Driver {
    queue: Queue,
    random: SmallRng,
    /// The last delivery of each unfinished record.
    deliveries: BTreeMap<u64, u16>,
    finished: BTreeSet<u64>,
}

impl Driver {
    fn time(&mut self, max_seconds: u64) -> Duration {
        Duration::from_millis(self.random.random_range(0..1000 * max_seconds))
    }

    fn step(&mut self) {
        match self.random.random_range(0..12) {
            0..3 => self.append(),
            3..5 => self.take(),
            5..9 => self.settle(),
            9 => {
                let time = self.time(10);
                self.queue.harness.advance(time);
                self.queue.free_memory();
            }
            10 => self.forward(),
            _ => {
                let before = self.state();
                self.queue.harness.restart();
                assert_eq!(self.state(), before);
            }
        }
    }

    /// Returns the stored state and the delivery order, independently of how runs are split.
    fn state(&self) -> String {
        let queues = &self.queue.harness.queues;
        let (known, all) = (queues.find(&group()).unwrap(), OffsetRange::ALL);
        let records = OffsetRange::new(known.start(), known.next).offsets();
        let records: Vec<_> = records
            .map(|it| {
                (
                    known.counts(it),
                    known.delays.get(it),
                    known.first_failures.get(it),
                    known.is_scheduled(it),
                    known.parked.within(it.into()).next(),
                )
            })
            .collect();
        let attributes: Vec<_> = known.order.attributes(all).collect();
        let ids: Vec<_> = known.ids.within(all).collect();
        let state = (
            self.queue.harness.view(),
            known.order.eligible_in(all),
            queues.outbox(&group()),
            &known.forwarding,
            records,
            attributes,
            ids,
        );
        format!("{state:?}")
    }

    fn append(&mut self) {
        let (delay, timestamp) = (self.time(300), self.queue.harness.now().wall);
        let later = self.queue.after(delay);
        let record = self.queue.append(
            self.random.random_range(0..5),
            self.random.random_range(0..3),
        );
        match self.random.random_range(0..6) {
            0 => record.deliver_at = later,
            1 => record.attributes.expires_at = later,
            _ => {
                record.id = Some(MessageId {
                    hash: self.random.random(),
                    timestamp,
                })
            }
        }
    }

    fn take(&mut self) {
        for (offset, delivery) in self
            .queue
            .take_in(self.random.random_range(1..6), AcquireMode::Strict)
        {
            let record = self.queue.log[offset as usize].clone();
            assert!(!self.finished.contains(&offset));
            assert_eq!(
                self.deliveries.insert(offset, delivery).unwrap_or(0) + 1,
                delivery
            );
            assert!(record.deliver_at <= Some(self.queue.harness.now().wall));
            let known = self.queue.harness.queues.find(&group()).unwrap();
            let mut earlier = self.queue.log[..offset as usize]
                .iter()
                .filter(|it| it.attributes.key == record.attributes.key);
            assert!(
                record.attributes.key.is_none()
                    || earlier.all(|it| {
                        let is_parked = known.parked.contains(it.offset) && it.deliver_at.is_none();
                        known.counts(it.offset).is_none() && !is_parked
                    })
            );
        }
    }

    fn settle(&mut self) {
        let index = self.random.random_range(0..=self.deliveries.len());
        let Some((&offset, &delivery)) = self.deliveries.iter().nth(index) else {
            return;
        };
        let action = match self.random.random_range(0..6) {
            0 => retry(Some(self.time(20))),
            1 => SettleAction::Requeue,
            2 => SettleAction::Reject {
                cause: String::new(),
            },
            _ => SettleAction::Accept,
        };
        if self.queue.settle(offset, delivery, action.clone()).is_ok()
            && action == SettleAction::Accept
        {
            self.finish(offset);
        }
    }

    fn forward(&mut self) {
        for offset in self.queue.forward() {
            self.finish(offset);
        }
    }

    fn finish(&mut self, offset: u64) {
        self.deliveries.remove(&offset);
        assert!(self.finished.insert(offset), "offset {offset} ended twice");
    }
}

fn snapshot_often(queues: &mut QueueCoordinator) {
    queues.snapshots.min_changed_bytes = 300;
    queues.snapshots.max_chunk_runs = 4;
}

#[test]
fn each_record_ends_once_despite_crashes() {
    for seed in 0..40 {
        println!("seed {seed}");
        let adjust: [fn(&mut QueueCoordinator); 2] = [snapshot_often, |queues| {
            snapshot_often(queues);
            queues.limits = QueueLimits::new(8 << 10);
        }];
        let mut harness = Harness::adjusted(settings(), adjust[seed as usize % 2]);
        harness.create(&group(), 0);
        let mut driver = Driver {
            queue: Queue {
                harness,
                log: Vec::new(),
            },
            random: SmallRng::seed_from_u64(seed),
            deliveries: BTreeMap::new(),
            finished: BTreeSet::new(),
        };
        (0..500).for_each(|_| driver.step());
        for _ in 0..1000 {
            driver.queue.harness.advance(Duration::from_secs(1));
            driver.take();
            driver.settle();
            driver.forward();
        }
        assert_eq!(driver.finished.len(), driver.queue.log.len());
        assert_eq!(
            driver.queue.harness.queues.memory_bytes(),
            Harness::with_group(settings()).queues.memory_bytes()
        );
    }
}

#[test]
fn snapshots_of_the_first_version_stay_readable() {
    // Offsets 0 to 100, next offset 9, no members, and offsets 3 to 5 after one failed delivery.
    let value = [1, 7, 0, 100, 9, 0, 1, 3, 2, 1, 1, 0];
    assert!(QueueRecord::decode(Some(b"orders"), Some(&value)).is_ok());
    let mut harness = Harness::new(settings());
    harness.log.push((b"orders".to_vec(), Some(value.to_vec())));
    harness.restart();
    let view = harness.view();
    assert_eq!(
        (view.start, view.next, view.waiting),
        (Offset::new(3), Offset::new(9), 2)
    );
}
