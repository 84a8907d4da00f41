//! Checkpoints of many partitions, with and without a sync of the whole file system.

use std::sync::{Arc, mpsc};

use quipu_model::{
    ProducerEpoch, ProducerId, Sequence,
    batch::{BatchBuilder, Compression},
};
use quipu_storage::{
    Control, ControlKind, LogEntry, PartitionLog, Payload, RecoveryReport, Store, StoreConfig,
    UnrecoveredStore,
    io::{Disk, FaultyDisk, ManualClock, RealDisk, write_file},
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
fn requests_that_arrive_during_a_checkpoint_share_the_next_one() {
    let disk = FaultyDisk::new(1);
    let store = open(&disk);
    let mut registry = prometheus_client::registry::Registry::default();
    store.register_metrics(&mut registry);
    let (sender, results) = mpsc::channel();
    let (resume, resumed) = mpsc::channel();
    let first = sender.clone();
    store.share_checkpoint(Box::new(move |result| {
        first.send(result).unwrap();
        resumed.recv().unwrap()
    }));
    results.recv().unwrap().unwrap();
    fill(&store);
    for sender in std::iter::repeat_n(sender, 20) {
        store.share_checkpoint(Box::new(move |result| sender.send(result).unwrap()));
    }
    resume.send(()).unwrap();
    assert_eq!(results.iter().filter(Result::is_ok).count(), 20);

    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    assert!(text.contains("checkpoints_total 2\n"), "{text}");
    let (recovered, report) = try_open(&crashed(&disk, 1)).unwrap();
    assert_no_batch_replayed(&report);
    assert_whole(&recovered);
}

const CHANGES: &str = "raft-state.changes";

/// Returns a store whose next checkpoint writes only its changes.
fn store_with_base(disk: &FaultyDisk, partitions: u32) -> Store {
    let config = StoreConfig {
        min_split_state_bytes: 0,
        ..small_store()
    };
    let clock = Arc::new(ManualClock::new(NOW));
    let unrecovered = UnrecoveredStore::open(Arc::new(disk.clone()), clock, config).unwrap();
    let (store, _) = unrecovered.recover().unwrap();
    fill(&store);
    let empty = (PARTITIONS..partitions).map(|it| (key(it), small_segments()));
    store.create_partitions(&Vec::from_iter(empty)).unwrap();
    store.checkpoint().unwrap();
    store
}

fn append_to_new(store: &Store, partition: u32) {
    let log = store.create_partition(key(partition), small_segments());
    append(&log.unwrap(), 1, &value(0, VALUE_BYTES));
}

#[test]
fn a_checkpoint_writes_the_same_beside_ten_times_the_partitions() {
    let [few, many] = [20, 200].map(|partitions| {
        let disk = FaultyDisk::new(1);
        let store = store_with_base(&disk, partitions);
        let base = disk.file_bytes("raft-state");
        for partition in [PARTITIONS, partitions] {
            append_to_new(&store, partition);
            store.checkpoint().unwrap();
        }
        assert!(disk.file_bytes("raft-state") == base);
        let (recovered, report) = try_open(&crashed(&disk, 1)).unwrap();
        assert_no_batch_replayed(&report);
        assert_whole(&recovered);
        for partition in [PARTITIONS, partitions] {
            let found = values(&recovered.partition(key(partition)).unwrap());
            assert!(found.unwrap() == [value(0, VALUE_BYTES)]);
        }
        disk.file_bytes(CHANGES).unwrap().len()
    });
    assert_eq!(few, many);
}

/// Gives a partition `count` departed producers, and as many control entries.
fn add_history(log: &PartitionLog, count: u32) {
    let of_producer = |id: u32| {
        let mut builder = BatchBuilder::new(Compression::None);
        builder.append(NOW, None, Some(b"value"), &[]);
        builder.set_producer(
            ProducerId::new(id.into()),
            ProducerEpoch::new(0),
            Sequence::new(0),
        );
        builder.build().unwrap()
    };
    let done = submit(log, 1, (0..count).map(of_producer).collect());
    done.unwrap().recv().unwrap().unwrap();
    log.trim(log.state().end_offset).unwrap();
    for number in 0..count {
        let (kind, bytes) = (ControlKind::Blank, value(number.into(), 80).into());
        let (id, payload) = (next_id(log, 1), Payload::Control(Control { kind, bytes }));
        log.append(vec![LogEntry { id, payload }], Box::new(drop))
            .unwrap();
    }
}

#[test]
fn a_checkpoint_writes_the_same_after_ten_times_the_history() {
    let [young, old] = [300, 3000].map(|count| {
        let disk = FaultyDisk::new(1);
        let store = store_with_base(&disk, PARTITIONS);
        let log = store
            .create_partition(key(PARTITIONS), small_segments())
            .unwrap();
        add_history(&log, count);
        store.checkpoint().unwrap();
        let base = disk.file_bytes("raft-state");
        append(&log, 1, &value(0, VALUE_BYTES));
        store.remove_partition(key(0)).unwrap();
        store.checkpoint().unwrap();
        assert!(disk.file_bytes("raft-state") == base);

        let (recovered, report) = try_open(&crashed(&disk, 1)).unwrap();
        assert_no_batch_replayed(&report);
        assert!(recovered.partition(key(0)).is_none());
        let found = recovered.partition(key(PARTITIONS)).unwrap();
        assert_eq!(found.state(), log.state());
        assert_eq!(found.producers().len(), count as usize);
        disk.file_bytes(CHANGES).unwrap().len()
    });
    assert!(
        old < 600 && old <= young * 12 / 10,
        "{young} and {old} bytes"
    );
}

#[test]
fn changes_with_whole_states_are_read() {
    let disk = FaultyDisk::new(1);
    let store = store_with_base(&disk, PARTITIONS);
    let base = disk.file_bytes("raft-state").unwrap();
    append_to_new(&store, PARTITIONS);
    store.close().unwrap();
    // Release 0.5 has the states of format 5 after the LSN and the CRC of their base.
    let whole = disk.file_bytes("raft-state").unwrap();
    let (base_id, end) = (
        [&base[12..20], &base[base.len() - 4..]].concat(),
        whole.len() - 4,
    );
    let mut changes = [b"QUIPUCHG", &whole[8..20], &base_id, &whole[20..end]].concat();
    changes.extend(crc32fast::hash(&changes).to_le_bytes());
    write_file(&disk, "raft-state".as_ref(), &base).unwrap();
    write_file(&disk, CHANGES.as_ref(), &changes).unwrap();

    let (recovered, report) = try_open(&disk).unwrap();
    assert_no_batch_replayed(&report);
    assert_whole(&recovered);
    let found = values(&recovered.partition(key(PARTITIONS)).unwrap());
    assert!(found.unwrap() == [value(0, VALUE_BYTES)]);
}

#[test]
fn failure_of_any_sync_between_changes_and_bases_loses_nothing() {
    const REMOVED: u32 = PARTITIONS + 1;
    let succeeds_despite = |failing| {
        let disk = FaultyDisk::new(failing);
        let store = store_with_base(&disk, 20);
        append_to_new(&store, PARTITIONS);
        append_to_new(&store, REMOVED);
        store.checkpoint().unwrap();
        store.remove_partition(key(REMOVED)).unwrap();
        disk.fail_sync_at(failing);
        let outcomes = [store.checkpoint(), store.checkpoint(), store.close()];
        let recovered = open(&crashed(&disk, failing));
        assert_whole(&recovered);
        let found = values(&recovered.partition(key(PARTITIONS)).unwrap());
        assert_eq!(found.unwrap().len(), 1);
        assert!(recovered.partition(key(REMOVED)).is_none());
        outcomes.iter().all(Result::is_ok)
    };
    let outcomes: Vec<bool> = (1..=25).map(succeeds_despite).collect();
    assert!(outcomes.contains(&false));
    assert_eq!(outcomes.last(), Some(&true));
}

#[test]
fn a_base_needs_its_changes_and_a_closed_store_has_neither() {
    let disk = FaultyDisk::new(1);
    let store = store_with_base(&disk, PARTITIONS);
    let lacking = crashed(&disk, 1);
    lacking.remove_file(CHANGES.as_ref()).unwrap();
    let error = try_open(&lacking).unwrap_err().to_string();
    assert!(error.starts_with(CHANGES), "{error}");

    store.close().unwrap();
    assert_eq!(disk.file_bytes(CHANGES), None);
    assert_eq!(
        disk.file_bytes("raft-state").unwrap()[8..12],
        5u32.to_le_bytes()
    );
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
