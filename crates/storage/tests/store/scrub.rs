//! The scrub covers all segments in its interval, whatever their size and however often the node
//! starts.

use std::{io, sync::Arc, time::Duration};

use parking_lot::Mutex;
use quipu_storage::{
    Store, StoreConfig, UnrecoveredStore,
    io::{FaultyDisk, ManualClock, Schedule, Threads, Worker, WorkerHandle, Workers},
};

use super::support::*;

const PARTITIONS: u32 = 10;
const INTERVAL: Duration = Duration::from_secs(1000);

/// Runs all workers on threads, except the one that scrubs.
#[derive(Clone, Default)]
struct ManualKeeper(Arc<Mutex<Option<Box<dyn Worker>>>>);

impl std::fmt::Debug for ManualKeeper {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ManualKeeper")
    }
}

impl Workers for ManualKeeper {
    fn start(&self, name: &'static str, it: Box<dyn Worker>) -> io::Result<Arc<dyn WorkerHandle>> {
        if name != "quipu-keeper" {
            return Threads.start(name, it);
        }
        *self.0.lock() = Some(it);
        Ok(Arc::new(self.clone()))
    }
}

impl WorkerHandle for ManualKeeper {
    fn wake(&self) {}
    fn join(&self) {
        drop(self.0.lock().take());
    }
}

/// Returns a stopped store whose last partition has a corrupt sealed segment.
fn corrupt_at_the_end() -> FaultyDisk {
    let disk = FaultyDisk::new(1);
    let store = open(&disk);
    for partition in 0..PARTITIONS {
        let log = store.create_partition(key(partition), small_segments());
        let log = log.unwrap();
        (0..6).for_each(|number| append(&log, 1, &value(number, 3000)));
    }
    store.close().unwrap();
    disk.flip_bit(format!("{}/{:020}-1.log", dir(PARTITIONS - 1), 4), 500, 1);
    disk
}

/// Starts the store, and returns whether it finds the corruption within `time`.
fn finds_it_within(disk: &FaultyDisk, time: Duration) -> bool {
    let config = StoreConfig {
        scrub_interval: INTERVAL,
        // At this rate, a round would take 180 intervals.
        scrub_bytes_per_second: 1,
        ..small_store()
    };
    let (clock, keeper) = (Arc::new(ManualClock::new(NOW)), ManualKeeper::default());
    let unrecovered = UnrecoveredStore::open(Arc::new(disk.clone()), clock.clone(), config);
    let unrecovered = unrecovered.unwrap().with_workers(Arc::new(keeper.clone()));
    let store: Store = unrecovered.recover().unwrap().0;
    let mut elapsed = Duration::ZERO;
    while elapsed <= time {
        if let Schedule::After(delay) = keeper.0.lock().as_mut().unwrap().step(false) {
            clock.advance(delay);
            elapsed += delay;
        }
    }
    let last = store.partition(key(PARTITIONS - 1)).unwrap();
    last.damage().is_some()
}

#[test]
fn a_round_takes_the_interval_if_the_minimum_rate_is_too_low() {
    assert!(!finds_it_within(&corrupt_at_the_end(), INTERVAL / 2));
    assert!(finds_it_within(&corrupt_at_the_end(), INTERVAL));
}

#[test]
fn a_start_continues_the_round() {
    let disk = corrupt_at_the_end();
    let found = [0, 1, 2].map(|_| finds_it_within(&disk, INTERVAL * 36 / 100));
    assert_eq!(found, [false, false, true]);
}

#[test]
fn a_round_with_an_unreadable_place_begins_at_the_first_segment() {
    let disk = corrupt_at_the_end();
    assert!(!finds_it_within(&disk, INTERVAL / 2));
    disk.flip_bit("scrub", 0, 7);
    assert!(finds_it_within(&disk, INTERVAL));
}
