//! The guarantees of the last stable offset, retention and compaction, one by one.

use std::time::Duration;

use quipu_model::{
    Decision::{Abort, Commit},
    Offset, ProducerId, TimestampMs,
};
use quipu_storage::{RetentionPolicy, io::Disk};

use super::replica::{PLAIN, Replica, data, marker};
use crate::compaction::harness::{Harness, START_MS};

/// Returns the offsets of all stored records and markers below `end`.
fn stored(replica: &Replica, end: u64) -> Vec<u64> {
    let records = replica.harness.read(Offset::ZERO, 1 << 20);
    let offsets = records.iter().map(|record| record.offset.get());
    offsets.filter(|offset| *offset < end).collect()
}

/// Writes for more than a week, so that idle producers expire.
fn expire_producers(replica: &mut Replica) {
    for _ in 0..10 {
        replica.harness.clock.advance(Duration::from_hours(23));
        replica.roll();
    }
}

#[test]
fn uncommitted_marker_releases_nothing_after_restart_or_install() {
    let mut replica = Replica::new();
    replica.write([data(PLAIN, 0, &[0], 1), data(1, 0, &[1], 2)]);
    replica.append([marker(1, 0, 1, Commit), data(PLAIN, 0, &[2], 4096)]);
    replica.checkpoint();
    assert_eq!(replica.stable().get(), 1);
    replica.harness.reopen();
    assert_eq!(replica.stable().get(), 1);
    replica.move_to(&mut Harness::new(2, 1 << 20));
    assert_eq!(replica.stable().get(), 1);
    replica.truncate(2);
    replica.write([marker(1, 0, 1, Abort)]);
    assert_eq!(replica.stable().get(), 3);
    assert_eq!(replica.read(Offset::ZERO, 1 << 20).len(), 1);
}

#[test]
fn read_ends_before_open_transaction_even_with_wrong_limit() {
    let mut replica = Replica::new();
    replica.write([data(PLAIN, 0, &[0], 1), data(1, 0, &[1], 2)]);
    for limit in [replica.stable(), Offset::new(2)] {
        let read = replica.log().read_committed(Offset::ZERO, 1 << 20, limit);
        let (read, _) = read.unwrap();
        assert_eq!(read.next_offset.get(), 1);
        assert_eq!(read.bytes, replica.model.entries[0].1.bytes());
    }
}

#[test]
fn producer_with_open_transaction_never_expires() {
    let mut replica = Replica::new();
    replica.write([data(1, 0, &[1], 1), marker(2, 0, 1, Commit)]);
    expire_producers(&mut replica);
    replica.harness.reopen();
    assert_eq!(replica.log().producer_entry(ProducerId::new(2)), None);
    assert_eq!(replica.stable(), Offset::ZERO);
    replica.write([marker(1, 0, 1, Abort)]);
    assert_eq!(replica.stable(), replica.model.high_watermark());
}

#[test]
fn log_knows_its_last_marker_for_as_long_as_it_retains_it() {
    let mut replica = Replica::new();
    replica.write([data(1, 0, &[1], 1)]);
    assert_eq!(replica.log().last_marker(), None);
    // The markers that a mirror copies have no number.
    replica.write([marker(1, 0, 0, Commit), data(PLAIN, 0, &[2], 1)]);
    expire_producers(&mut replica);
    replica.harness.reopen();
    assert_eq!(replica.log().producers(), []);
    assert_eq!(replica.log().last_marker(), Some(Offset::new(1)));
    replica.trim(Offset::new(2));
    assert_eq!(replica.log().last_marker(), None);
}

#[test]
fn retention_stops_at_stable_offset() {
    let mut replica = Replica::new();
    let policy = RetentionPolicy {
        max_bytes: Some(0),
        ..RetentionPolicy::default()
    };
    let point = |replica: &Replica| replica.log().retention_point(policy, replica.now());
    replica.roll();
    replica.write([data(1, 0, &[1], 1)]);
    replica.roll();
    replica.append([marker(1, 0, 1, Commit)]);
    assert_eq!(point(&replica), Some(Offset::new(1)));
    replica.commit(4);
    assert_eq!(point(&replica), Some(Offset::new(3)));
}

#[test]
fn transaction_stays_open_when_its_records_are_deleted() {
    let mut replica = Replica::new();
    replica.write([data(1, 0, &[1], 1)]);
    replica.trim(Offset::new(1));
    replica.roll();
    replica.harness.crash(1);
    replica.move_to(&mut Harness::new(2, 1 << 20));
    assert_eq!(replica.stable().get(), 1);
    replica.write([data(1, 0, &[1], 2), marker(1, 0, 1, Abort)]);
    replica.check();
}

#[test]
fn open_or_aborted_record_replaces_no_committed_one() {
    let mut replica = Replica::new();
    replica.write([
        data(PLAIN, 0, &[1, 2], 1),
        data(1, 0, &[1], 2),
        data(1, 0, &[2], 0),
    ]);
    replica.roll();
    replica.append([marker(1, 0, 1, Commit)]);
    replica.compact();
    assert_eq!(stored(&replica, 4), [0, 1, 2, 3]);
    replica.truncate(4);
    replica.write([marker(1, 0, 1, Abort)]);
    replica.compact();
    assert_eq!(stored(&replica, 4), [0, 1]);
    replica.check();
}

#[test]
fn marker_outlives_its_records_and_producer_state_survives() {
    let mut replica = Replica::new();
    replica.write([
        data(1, 0, &[1], 1),
        marker(1, 0, 1, Commit),
        data(1, 0, &[2], 2),
        marker(1, 0, 2, Abort),
        // These markers hold the epoch and the highest number.
        marker(1, 1, 3, Abort),
        marker(1, 0, 4, Abort),
        data(PLAIN, 0, &[3], 3),
    ]);
    replica.roll();
    let mut lagging = Harness::new(2, 1 << 20);
    replica.move_to(&mut lagging);
    replica.compact();
    assert_eq!(stored(&replica, 6), [0, 1, 3, 4, 5]);
    replica.expire_tombstones();
    replica.compact();
    assert_eq!(stored(&replica, 6), [0, 1, 4, 5]);
    // This replica still has the aborted record. It must not keep it without the marker.
    replica.move_to(&mut lagging);
    replica.check();
    replica.harness.reopen();
    for path in replica.files(".producers") {
        replica.harness.disk.remove_file(&path).unwrap();
    }
    replica.harness.reopen();
    replica.check();
}

#[test]
fn marker_stays_while_a_snapshot_lists_its_transaction_as_open() {
    let mut replica = Replica::new();
    replica.write([data(1, 0, &[1], 1)]);
    replica.trim(Offset::new(1));
    replica.write([marker(1, 0, 1, Abort), data(PLAIN, 0, &[2], 1)]);
    expire_producers(&mut replica);
    replica.compact();
    replica.expire_tombstones();
    replica.compact();
    replica.harness.reopen();
    for path in replica.files(".producers") {
        replica.harness.disk.remove_file(&path).unwrap();
    }
    replica.harness.reopen();
    assert_eq!(replica.stable(), replica.model.high_watermark());
}

#[test]
fn reads_during_compaction_return_no_aborted_record() {
    let mut replica = Replica::new();
    for key in 0..60 {
        let decision = [Abort, Commit][usize::from(key % 2)];
        replica.write([
            data(1, 0, &[key, key + 100], 700),
            marker(1, 0, key.into(), decision),
        ]);
    }
    let (log, stable) = (replica.log(), replica.stable());
    let model = &replica.model;
    let read_all = || {
        for (_, batch) in model.entries.iter().step_by(2) {
            let header = batch.header();
            let (read, aborted) = log.read_committed(header.base_offset, 1, stable).unwrap();
            match model.aborted_at(header) {
                Some(_) => assert_eq!(read.bytes == batch.bytes(), !aborted.is_empty()),
                None => assert!(read.bytes == batch.bytes() && aborted.is_empty()),
            }
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| (0..30).for_each(|_| read_all()));
        for _ in 0..2 {
            replica.prepare_compaction();
            while replica.harness.manual_compactor.step() {
                read_all();
            }
            replica.expire_tombstones();
        }
    });
    assert_eq!(stored(&replica, 6), [3, 4, 5]);
}

#[test]
fn lookups_by_time_skip_markers() {
    let mut replica = Replica::new();
    replica.write([
        marker(1, 0, 1, Abort),
        data(1, 0, &[1], 1),
        marker(1, 0, 2, Commit),
    ]);
    let (log, end) = (replica.log(), replica.stable());
    let at = |ms| log.offset_for_timestamp(TimestampMs::new(ms), end).unwrap();
    assert_eq!(at(START_MS).unwrap().offset.get(), 1);
    assert_eq!(at(START_MS + 1), None);
    assert_eq!(log.offset_of_max_timestamp(end).unwrap(), at(START_MS));
}
