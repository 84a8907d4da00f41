//! Each flush chooses the batches that it syncs in their segments, and any choice is durable.

use std::{io, sync::Arc};

use parking_lot::Mutex;
use quipu_model::TopicConfig;
use quipu_storage::{
    Store, UnrecoveredStore,
    io::{FaultyDisk, ManualClock, Schedule, Threads, Worker, WorkerHandle, Workers},
};

use super::{
    references::{assert_survive_power_loss, is_in_wal},
    support::*,
};

/// Stops the writer of the write-ahead log between two steps while it is locked.
#[derive(Clone, Debug, Default)]
struct Gate(Arc<Mutex<()>>);

struct Gated(Gate, Box<dyn Worker>);

impl Worker for Gated {
    fn step(&mut self, timed_out: bool) -> Schedule {
        let _open = self.0.0.lock();
        self.1.step(timed_out)
    }
}

impl Workers for Gate {
    fn start(
        &self,
        name: &'static str,
        worker: Box<dyn Worker>,
    ) -> io::Result<Arc<dyn WorkerHandle>> {
        match name {
            "wal-writer" => Threads.start(name, Box::new(Gated(self.clone(), worker))),
            _ => Threads.start(name, worker),
        }
    }
}

/// An append: the partition and the value.
type Append = (u32, Vec<u8>);

struct Fixture {
    disk: FaultyDisk,
    gate: Gate,
    store: Store,
}

impl Fixture {
    fn new() -> Self {
        let (disk, gate) = (FaultyDisk::new(1), Gate::default());
        let clock = Arc::new(ManualClock::new(NOW));
        let store = UnrecoveredStore::open(Arc::new(disk.clone()), clock, small_store()).unwrap();
        let store = store.with_workers(Arc::new(gate.clone()));
        let (store, _) = store.recover().unwrap();
        for partition in 0..PARTITIONS {
            let log = store.create_partition(key(partition), TopicConfig::default());
            flush(&log.unwrap());
        }
        Self { disk, gate, store }
    }

    /// Makes the appends wait for the same flush. Returns how many are acknowledged.
    fn flush_together(&self, appends: &[Append]) -> usize {
        let closed = self.gate.0.lock();
        let submit = |(partition, value): &Append| {
            let log = self.store.partition(key(*partition)).unwrap();
            submit(&log, 1, vec![batch(value)]).ok()
        };
        let done: Vec<_> = appends.iter().map_while(submit).collect();
        drop(closed);
        done.iter().filter(|it| it.recv().unwrap().is_ok()).count()
    }

    fn logged(&self, appends: &[Append]) -> Vec<bool> {
        let logged = |(_, value): &Append| is_in_wal(&self.disk, value);
        appends.iter().map(logged).collect()
    }

    /// Checks that each partition has a prefix of its appends, with the first `acknowledged` ones.
    fn assert_durable(&self, appends: &[Append], acknowledged: usize) {
        for seed in 0..20 {
            let crashed = self.disk.fork(seed);
            crashed.crash();
            let store = open(&crashed);
            for partition in 0..PARTITIONS {
                let own = |appends: &[Append]| -> Vec<Vec<u8>> {
                    let own = appends.iter().filter(|it| it.0 == partition);
                    own.map(|it| it.1.clone()).collect()
                };
                let found = values(&store.partition(key(partition)).unwrap()).unwrap();
                assert!(own(appends).starts_with(&found), "seed {seed}");
                let needed = own(&appends[..acknowledged]);
                assert!(found.starts_with(&needed), "seed {seed}");
            }
        }
    }
}

const PARTITIONS: u32 = 3;

/// Returns appends of 170 bytes each. A segment needs two of them, and a flush eight.
fn appends(first_number: u64, partitions: &[u32]) -> Vec<Append> {
    let numbered = (first_number..).zip(partitions);
    numbered.map(|(n, at)| (*at, value(n, 100))).collect()
}

const BACKLOG: [u32; 9] = [0, 1, 0, 1, 2, 0, 1, 0, 1];

#[test]
fn backlog_is_written_once_for_busy_partitions_only() {
    let fixture = Fixture::new();
    let mut all = appends(0, &BACKLOG);
    fixture.flush_together(&all);
    assert_eq!(fixture.logged(&all), BACKLOG.map(|at| at == 2));
    fixture.assert_durable(&all, all.len());

    let few = appends(100, &BACKLOG[..7]);
    fixture.flush_together(&few);
    assert_eq!(fixture.logged(&few), [true; 7]);
    all.extend(few);
    fixture.assert_durable(&all, all.len());
}

#[test]
fn name_of_a_segment_is_synced_although_its_first_batch_was_logged() {
    let fixture = Fixture::new();
    let all = [(0, value(0, 100)), (0, value(1, MIN_REFERENCED_BYTES))];
    fixture.flush_together(&all[..1]);
    fixture.flush_together(&all[1..]);
    assert_eq!(fixture.logged(&all), [true, false]);
    assert_survive_power_loss(&fixture.disk, &all.map(|it| it.1));
}

#[test]
fn failure_of_any_sync_of_a_flush_damages_nothing() {
    // A flush syncs two segments, their directories and the log.
    for failing in 1..=5 {
        let fixture = Fixture::new();
        let mut all = appends(0, &[0, 1, 2]);
        fixture.flush_together(&all);
        all.extend(appends(100, &BACKLOG));
        fixture.disk.fail_sync_at(failing);
        // The failure can also hit the preparation of the next file of the log.
        let acknowledged = fixture.flush_together(&all[3..]);
        fixture.assert_durable(&all, 3 + acknowledged);
    }
}
