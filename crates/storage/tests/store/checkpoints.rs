//! Checkpoints of many partitions, with and without a sync of the whole file system.

use std::sync::Arc;

use quipu_storage::{
    RecoveryReport, Store, UnrecoveredStore,
    io::{Disk, FaultyDisk, ManualClock, RealDisk},
};

use super::support::*;

/// More files than a checkpoint syncs one by one if it has the choice.
const PARTITIONS: u32 = 12;
/// Five of these records fill more than one segment.
const VALUE_BYTES: usize = 900;

fn records(partition: u32) -> Vec<Vec<u8>> {
    let first = u64::from(partition) * 10;
    let numbers = first..=first + u64::from(partition % 6);
    numbers.map(|number| value(number, VALUE_BYTES)).collect()
}

fn fill(store: &Store) {
    for partition in 0..PARTITIONS {
        let log = store.create_partition(key(partition), small_segments());
        let log = log.unwrap();
        for record in records(partition) {
            append(&log, 1, &record);
        }
    }
}

fn assert_whole(store: &Store) {
    for partition in 0..PARTITIONS {
        let found = values(&store.partition(key(partition)).unwrap()).unwrap();
        assert!(found == records(partition), "partition {partition}");
    }
}

/// The write-ahead log ends with the mark of its last sync, which is smaller than any batch.
fn assert_no_batch_replayed(report: &RecoveryReport) {
    assert!(report.bytes_replayed < VALUE_BYTES as u64, "{report:?}");
}

/// Returns a disk that can sync all files at once, and one that cannot.
fn disks() -> [FaultyDisk; 2] {
    let portable = FaultyDisk::new(1);
    portable.disable_sync_all();
    [FaultyDisk::new(1), portable]
}

fn crashed(disk: &FaultyDisk, seed: u64) -> FaultyDisk {
    let fork = disk.fork(seed);
    fork.crash();
    fork
}

#[test]
fn checkpointed_records_survive_a_crash_without_replay() {
    for disk in disks() {
        let store = open(&disk);
        fill(&store);
        store.checkpoint().unwrap();
        for seed in 0..8 {
            let (recovered, report) = try_open(&crashed(&disk, seed)).unwrap();
            assert_no_batch_replayed(&report);
            assert_whole(&recovered);
        }
    }
}

#[test]
fn failure_of_any_sync_of_a_portable_checkpoint_loses_nothing() {
    /// More syncs than the checkpoint needs.
    const MAX_SYNCS: u64 = 60;
    let succeeds_despite = |failing| {
        let disk = FaultyDisk::new(failing);
        disk.disable_sync_all();
        let store = open(&disk);
        fill(&store);
        disk.fail_sync_at(failing);
        let outcome = store.checkpoint();
        assert_whole(&open(&crashed(&disk, failing)));
        outcome.is_ok()
    };
    let outcomes: Vec<bool> = (1..=MAX_SYNCS).map(succeeds_despite).collect();
    assert!(outcomes.contains(&false));
    assert_eq!(outcomes.last(), Some(&true));
}

#[test]
fn real_disk_keeps_records_with_and_without_the_calls_of_linux() {
    for new in [RealDisk::new, RealDisk::portable] {
        let dir = tempfile::tempdir().unwrap();
        let start = || {
            let disk: Arc<dyn Disk> = Arc::new(new(dir.path()).unwrap());
            let clock = Arc::new(ManualClock::new(NOW));
            let store = UnrecoveredStore::open(disk, clock, small_store()).unwrap();
            store.recover().unwrap()
        };
        let (store, _) = start();
        fill(&store);
        store.checkpoint().unwrap();
        assert_whole(&store);
        drop(store);

        let (store, report) = start();
        assert_no_batch_replayed(&report);
        assert_whole(&store);
    }
}
