//! A start reads the summary of an active segment instead of its batches.

use std::{path::Path, sync::Arc, time::Duration};

use quipu_model::{
    LogId, Offset, ProducerEpoch, ProducerId, RaftIndex, RecordBatch, Sequence, TimestampMs,
    TopicConfig,
    batch::{BatchBuilder, Compression},
};
use quipu_storage::{
    PartitionLog, Store, StoreConfig, UnrecoveredStore,
    inspect::{DumpItem, dump},
    io::{Disk, FaultyDisk, ManualClock, write_file},
};

use super::support::*;

const VALUE_BYTES: usize = 20_000;
const PRODUCERS: u64 = 7;

fn summary() -> String {
    format!("{}/summary", dir(0))
}

fn numbered(number: u64) -> RecordBatch {
    let mut builder = BatchBuilder::new(Compression::None);
    let timestamp = TimestampMs::new(NOW.get() + number as i64);
    builder.append(timestamp, None, Some(&value(number, VALUE_BYTES)), &[]);
    builder.set_producer(
        ProducerId::new((number % PRODUCERS) as i64),
        ProducerEpoch::new(0),
        Sequence::new((number / PRODUCERS) as i32),
    );
    builder.build().unwrap()
}

fn write(log: &PartitionLog, term: u64, numbers: std::ops::Range<u64>) {
    let done = submit(log, term, numbers.map(numbered).collect()).unwrap();
    done.recv().unwrap().unwrap();
}

/// Writes `count` batches to one segment, with a checkpoint after each ten.
fn filled(disk: &FaultyDisk, count: u64) -> (Store, Arc<PartitionLog>) {
    let store = open(disk);
    let log = store.create_partition(key(0), TopicConfig::default());
    let log = log.unwrap();
    for first in (0..count).step_by(10) {
        write(&log, 1, first..first + 10);
        store.checkpoint().unwrap();
    }
    (store, log)
}

/// Returns the log of a copy of the disk, and the bytes that its start has read.
fn start(disk: &FaultyDisk) -> (FaultyDisk, Store, Arc<PartitionLog>, u64) {
    let disk = disk.fork(1);
    let before = disk.read_bytes();
    let store = open(&disk);
    let read = disk.read_bytes() - before;
    let log = store.partition(key(0)).unwrap();
    (disk, store, log, read)
}

/// The bytes that a start reads without any records.
fn fixed_bytes() -> u64 {
    let disk = FaultyDisk::new(1);
    filled(&disk, 0).0.close().unwrap();
    start(&disk).3
}

fn assert_same(found: &PartitionLog, expected: &PartitionLog) {
    assert_eq!(found.state(), expected.state());
    assert_eq!(found.producers(), expected.producers());
    assert!(values(found).unwrap() == values(expected).unwrap());
    let end = expected.state().end_offset;
    for number in 0..end.get() {
        let time = TimestampMs::new(NOW.get() + number as i64);
        let (first, next) = (RaftIndex::new(number), RaftIndex::new(number + 1));
        let [found, expected] = [found, expected].map(|log| {
            let entries = log.entry_infos(first, next).unwrap();
            format!("{entries:?} {:?}", log.offset_for_timestamp(time, end))
        });
        assert_eq!(found, expected);
    }
}

#[test]
fn a_start_after_a_stop_reads_a_hundredth_and_knows_the_same() {
    let disk = FaultyDisk::new(1);
    let (store, log) = filled(&disk, 500);
    store.close().unwrap();
    let (_, _store, started, read) = start(&disk);
    let (read, stored) = (read.saturating_sub(fixed_bytes()), log.state().size_bytes);
    assert!(read < stored / 100, "read {read} of {stored} bytes");
    assert_same(&started, &log);
}

#[test]
fn a_start_after_a_kill_reads_only_the_batches_since_the_checkpoint() {
    let disk = FaultyDisk::new(1);
    let (_store, log) = filled(&disk, 500);
    write(&log, 1, 500..510);
    let (_, _store, started, read) = start(&disk);
    // The batches are checked, and read once more for their producers.
    let allowed = fixed_bytes() + 3 * 10 * VALUE_BYTES as u64 + log.state().size_bytes / 100;
    assert!(read < allowed, "read {read} bytes");
    assert_same(&started, &log);
}

#[test]
fn a_power_cut_leaves_a_summary_that_is_true() {
    let disk = FaultyDisk::new(1);
    let (_store, log) = filled(&disk, 40);
    for seed in 0..20 {
        let crashed = disk.fork(seed);
        crashed.crash();
        let (_, _store, started, _) = start(&crashed);
        assert_same(&started, &log);
    }
}

#[test]
fn a_start_replaces_a_missing_or_damaged_summary_at_once() {
    let disk = FaultyDisk::new(1);
    let (store, log) = filled(&disk, 100);
    store.close().unwrap();
    let len = disk.file_bytes(summary()).unwrap().len() as u64;
    let allowed = start(&disk).3 + log.state().size_bytes / 100;
    let flips = (0..len).step_by(len as usize / 12).map(Some);
    for flip in flips.chain([None]) {
        let harmed = disk.fork(1);
        match flip {
            Some(byte) => harmed.flip_bit(summary(), byte, 2),
            None => harmed.remove_file(summary().as_ref()).unwrap(),
        }
        let (once, _store, started, _) = start(&harmed);
        assert_same(&started, &log);
        // The process is killed before any checkpoint.
        let read = start(&once).3;
        assert!(read < allowed, "{flip:?}: {read}");
    }
}

#[test]
fn the_summary_of_truncated_batches_does_not_describe_their_successors() {
    let disk = FaultyDisk::new(1);
    let (store, log) = filled(&disk, 30);
    let outdated = disk.file_bytes(summary()).unwrap();
    log.truncate_after(Some(LogId::new(1, 14))).unwrap();
    store.close().unwrap();
    // After a start, the truncated segment is active again. The new batches have the same sizes.
    let (disk, store, log, _) = start(&disk);
    write(&log, 2, 100..120);
    assert_eq!(log.state().segments, 1);
    store.close().unwrap();
    write_file(&disk, Path::new(&summary()), &outdated).unwrap();
    let (_, _store, started, _) = start(&disk);
    assert_same(&started, &log);
}

#[test]
fn the_summary_of_another_partition_is_ignored() {
    let disk = FaultyDisk::new(1);
    let (store, log) = filled(&disk, 10);
    let other = store.create_partition(key(1), TopicConfig::default());
    write(&other.unwrap(), 1, 10..20);
    store.close().unwrap();
    let foreign = disk.file_bytes(format!("{}/summary", dir(1))).unwrap();
    write_file(&disk, Path::new(&summary()), &foreign).unwrap();
    let (_, _store, started, _) = start(&disk);
    assert_same(&started, &log);
}

#[test]
fn reads_and_the_scrub_find_corruption_that_the_start_has_skipped() {
    let disk = FaultyDisk::new(1);
    filled(&disk, 20).0.close().unwrap();
    disk.flip_bit(format!("{}/{:020}-1.log", dir(0), 0), 150_000, 3);
    let (_, _store, log, _) = start(&disk);
    assert!(log.read(Offset::new(7), 1, Offset::new(8)).is_err());
    let damaged = log.damaged().unwrap();
    assert!(damaged.reopen().unwrap().is_some(), "nothing is repaired");

    let config = StoreConfig {
        scrub_bytes_per_second: 1 << 30,
        ..small_store()
    };
    let clock = Arc::new(ManualClock::new(NOW));
    let unrecovered = UnrecoveredStore::open(Arc::new(disk), clock.clone(), config);
    let (store, _) = unrecovered.unwrap().recover().unwrap();
    eventually(|| {
        clock.advance(Duration::from_millis(1));
        store.partition(key(0)).unwrap().damage().is_some()
    });
}

#[test]
fn a_checkpoint_appends_to_the_summary_and_a_dump_shows_its_parts() {
    let disk = FaultyDisk::new(1);
    let (store, log) = filled(&disk, 10);
    let (before, size) = (disk.file_bytes(summary()).unwrap(), log.state().size_bytes);
    write(&log, 1, 10..20);
    store.checkpoint().unwrap();
    assert!(disk.file_bytes(summary()).unwrap().starts_with(&before));
    let mut parts = Vec::new();
    let mut visit = |item| {
        if let DumpItem::Summary { positions, .. } = item {
            parts.push(positions);
        }
    };
    dump(&disk, Path::new(&summary()), &mut visit).unwrap();
    assert_eq!(parts, [0..size, size..2 * size]);
}

#[test]
fn the_summary_goes_with_its_segment() {
    let disk = FaultyDisk::new(1);
    let (store, log) = filled(&disk, 10);
    log.trim(Offset::new(10)).unwrap();
    store.checkpoint().unwrap();
    assert_eq!(disk.file_bytes(summary()), None);
}
