//! A large append is written only to its segment, and is as durable as a small one.

use std::sync::Arc;

use quipu_model::{LogId, TimestampMs, TopicConfig};
use quipu_storage::{
    PartitionLog, Store,
    inspect::verify,
    io::{Disk, FaultyDisk},
};

use super::{
    repair::{donor, file, repair},
    support::*,
};

const LARGE: usize = MIN_REFERENCED_BYTES;

/// Returns a log that no checkpoint knows.
fn start(disk: &FaultyDisk, config: TopicConfig) -> (Store, Arc<PartitionLog>) {
    let store = open(disk);
    let log = store.create_partition(key(0), config).unwrap();
    (store, log)
}

pub(crate) fn is_in_wal(disk: &FaultyDisk, value: &[u8]) -> bool {
    let names = disk.list("wal".as_ref()).unwrap();
    let mut files = names
        .iter()
        .filter_map(|name| disk.file_bytes(format!("wal/{name}")));
    files.any(|bytes| bytes.windows(value.len()).any(|found| found == value))
}

pub(crate) fn assert_survive_power_loss(disk: &FaultyDisk, expected: &[Vec<u8>]) {
    for seed in 0..20 {
        let crashed = disk.fork(seed);
        crashed.crash();
        let report = verify(&(Arc::new(crashed.clone()) as _)).unwrap();
        assert_eq!(report.problems, [], "seed {seed}");
        let store = open(&crashed);
        // This seals the segments, and the read checks the seals.
        store.checkpoint().unwrap();
        let found = values(&store.partition(key(0)).unwrap()).unwrap();
        assert!(found == expected, "seed {seed}");
    }
}

#[test]
fn large_appends_are_written_once_and_survive_a_power_loss() {
    let disk = FaultyDisk::new(1);
    let (_store, log) = start(&disk, small_segments());
    let mut written = Vec::new();
    for n in 0..12 {
        let len = if n % 3 == 1 { 300 } else { LARGE };
        let value = value(n, len);
        append(&log, 1, &value);
        assert_eq!(is_in_wal(&disk, &value), len < LARGE);
        written.push(value);
        assert_survive_power_loss(&disk, &written);
    }
    assert!(log.state().segments > 2);
}

#[test]
fn small_batches_of_a_large_append_can_span_segments() {
    let disk = FaultyDisk::new(1);
    let (_store, log) = start(&disk, small_segments());
    let written: Vec<_> = (0..30).map(|n| value(n, 300)).collect();
    let batches = written.iter().map(|value| batch(value)).collect();
    submit(&log, 1, batches).unwrap().recv().unwrap().unwrap();
    assert!(!written.iter().any(|value| is_in_wal(&disk, value)));
    assert_survive_power_loss(&disk, &written);
}

/// Raft can truncate an entry and append it again later. Its segment then gets the same name.
#[test]
fn truncated_batches_do_not_overwrite_their_successors() {
    let disk = FaultyDisk::new(1);
    let (store, log) = start(&disk, TopicConfig::default());
    let mut written = vec![value(0, 100), value(1, 100)];
    written.iter().for_each(|value| append(&log, 1, value));
    append(&log, 1, &value(99, 100));
    log.truncate_after(Some(LogId::new(1, 0))).unwrap();
    append(&log, 1, &written[1]);
    written.push(value(2, LARGE));
    append(&log, 2, &written[2]);
    assert_survive_power_loss(&disk, &written);

    store.checkpoint().unwrap();
    written.push(value(3, LARGE));
    append(&log, 2, &written[3]);
    assert!(!is_in_wal(&disk, &written[3]));
    assert_survive_power_loss(&disk, &written);
}

#[test]
fn batches_of_a_removed_partition_do_not_overwrite_those_of_its_successor() {
    for (has_directory, restarts) in [(true, false), (false, false), (false, true)] {
        let disk = FaultyDisk::new(1);
        let (mut store, log) = start(&disk, TopicConfig::default());
        append(&log, 1, &value(99, 100));
        if !has_directory {
            disk.remove_dir_all(dir(0).as_ref()).unwrap();
        }
        store.remove_partition(key(0)).unwrap();
        if restarts {
            drop((store, log));
            store = open(&disk);
        }
        let log = store.create_partition(key(0), TopicConfig::default());
        let (log, written) = (log.unwrap(), [value(0, LARGE), value(1, LARGE)]);
        append(&log, 1, &written[0]);
        assert_survive_power_loss(&disk, &written[..1]);

        store.checkpoint().unwrap();
        append(&log, 1, &written[1]);
        assert!(!is_in_wal(&disk, &written[1]));
        assert_survive_power_loss(&disk, &written);
    }
}

#[test]
fn truncations_are_replayed_although_a_later_segment_has_taken_the_name() {
    for kept in [0, 1] {
        let disk = FaultyDisk::new(1);
        let (_store, log) = start(&disk, TopicConfig::default());
        let mut written: Vec<_> = (0..4).map(|n| value(n, LARGE)).collect();
        written.iter().for_each(|value| append(&log, 1, value));
        log.truncate_after(Some(LogId::new(1, 2))).unwrap();
        let last = (kept > 0).then_some(LogId::new(1, 0));
        log.truncate_after(last).unwrap();
        flush(&log);
        append(&log, 1, &written[kept]);
        written.truncate(kept + 1);
        assert_survive_power_loss(&disk, &written);
    }
}

#[test]
fn segment_that_is_unavailable_during_one_start_loses_nothing() {
    for closes in [false, true] {
        let disk = FaultyDisk::new(1);
        let (store, log) = start(&disk, TopicConfig::default());
        let lens = [100, 100, 9 * LARGE, 100, 9 * LARGE, 100];
        let written: Vec<_> = (0..).zip(lens).map(|(n, len)| value(n, len)).collect();
        append(&log, 1, &written[0]);
        store.checkpoint().unwrap();
        written[1..].iter().for_each(|value| append(&log, 1, value));
        let crashed = disk.fork(2);
        let path = file(&crashed, 0, "log");
        crashed.rename(path.as_ref(), "away".as_ref()).unwrap();
        let (store, report) = try_open(&crashed).unwrap();
        assert_eq!(report.damaged.len(), 1);
        if closes {
            store.close().unwrap();
        }
        drop(store);
        crashed.rename("away".as_ref(), path.as_ref()).unwrap();
        let (store, _) = try_open(&crashed).unwrap();
        let log = store.partition(key(0)).unwrap();
        if log.damage().is_some() {
            repair(&log, &[]).unwrap();
        }
        assert!(values(&log).unwrap() == written);
    }
}

#[test]
fn corrupt_or_missing_batch_is_reported_and_repaired() {
    let disk = FaultyDisk::new(1);
    let (_store, log) = start(&disk, small_segments());
    let written: Vec<_> = (0..5).map(|n| value(n, LARGE)).collect();
    written.iter().for_each(|value| append(&log, 1, value));
    let (_donor_store, donor) = donor(&disk);
    let faults: [fn(&FaultyDisk, String); 3] = [
        |disk, path| disk.flip_bit(path, 7, 0),
        |disk, path| disk.flip_bit(path, 1500, 0),
        |disk, path| disk.remove_file(path.as_ref()).unwrap(),
    ];
    for (fault, segment) in faults.iter().flat_map(|fault| [(fault, 0), (fault, 1)]) {
        let faulty = disk.fork(3);
        fault(&faulty, file(&faulty, segment, "log"));
        let report = verify(&(Arc::new(faulty.clone()) as _)).unwrap();
        assert_eq!(report.problems.len(), 1);
        let (store, report) = try_open(&faulty).unwrap();
        assert_eq!(report.damaged.len(), 1);
        let log = store.partition(key(0)).unwrap();
        repair(&log, &[&donor]).unwrap();
        assert!(values(&log).unwrap() == written);
    }
}

#[test]
fn missing_segment_that_starts_with_a_small_batch_is_repaired() {
    let disk = FaultyDisk::new(1);
    let (_store, log) = start(&disk, TopicConfig::default());
    let written = [value(0, 100), value(1, 100), value(2, LARGE)];
    append(&log, 1, &written[0]);
    log.roll_if_due(TimestampMs::new(i64::MAX)).unwrap();
    written[1..].iter().for_each(|value| append(&log, 1, value));
    let (_donor_store, donor) = donor(&disk);
    let faulty = disk.fork(3);
    faulty
        .remove_file(file(&faulty, 1, "log").as_ref())
        .unwrap();
    let (store, _) = try_open(&faulty).unwrap();
    let log = store.partition(key(0)).unwrap();
    repair(&log, &[&donor]).unwrap();
    assert!(values(&log).unwrap() == written);
}

#[test]
fn batches_before_a_reference_stay_in_its_segment() {
    let disk = FaultyDisk::new(1);
    let (_store, log) = start(&disk, TopicConfig::default());
    let lens = [100, 100, 100, 100, 9 * LARGE];
    let written: Vec<_> = (0..).zip(lens).map(|(n, len)| value(n, len)).collect();
    written.iter().for_each(|value| append(&log, 1, value));
    log.truncate_after(Some(LogId::new(1, 2))).unwrap();
    log.truncate_after(Some(LogId::new(1, 0))).unwrap();
    flush(&log);
    // The file of this batch exists when the replay reaches the first copy of the batch.
    append(&log, 1, &written[1]);
    assert_survive_power_loss(&disk, &written[..2]);
}

#[test]
fn referenced_bytes_cause_checkpoints() {
    let disk = FaultyDisk::new(1);
    let (_store, log) = start(&disk, small_segments());
    for n in 0..=small_store().checkpoint_bytes / 100_000 + 1 {
        append(&log, 1, &value(n, 100_000));
    }
    eventually(|| disk.exists(file(&disk, 0, "seal").as_ref()));
}
