//! Timestamps come from producers: they can be unordered, missing, or far in the future.

use std::{sync::Arc, time::Duration};

use quipu_model::{
    Offset, ProducerEpoch, ProducerId, Sequence, TimestampMs, TopicConfig,
    batch::{BatchBuilder, Compression},
};
use quipu_storage::{
    RetentionPolicy, Store, UnrecoveredStore,
    io::{FaultyDisk, ManualClock},
};

use super::support::*;

const DAY_MS: i64 = 86_400_000;
const YEAR_MS: i64 = 365 * DAY_MS;

#[test]
fn offset_for_timestamp_handles_unordered_timestamps() {
    let disk = FaultyDisk::new(1);
    let store = open(&disk);
    let log = store.create_partition(key(0), small_segments()).unwrap();
    let times: Vec<i64> = (0..60).map(|n| 1000 + (n * 37) % 50 * 10 + n).collect();
    for time in &times {
        let batch = batch_with_timestamp(&value(0, 300), TimestampMs::new(*time));
        let done = submit(&log, 1, vec![batch]).unwrap();
        done.recv().unwrap().unwrap();
    }
    let check = |log: &quipu_storage::PartitionLog| {
        for wanted in 990..1600 {
            let expected = times.iter().position(|time| *time >= wanted);
            let found = log
                .offset_for_timestamp(TimestampMs::new(wanted), Offset::new(60))
                .unwrap();
            assert_eq!(
                found.map(|found| found.offset.get() as usize),
                expected,
                "{wanted}"
            );
        }
    };
    check(&log);
    store.checkpoint().unwrap();
    check(&log);
    store.close().unwrap();
    check(&open(&disk).partition(key(0)).unwrap());
}

#[test]
fn newest_record_is_neither_deleted_nor_uncommitted() {
    for bytes in [10, 900] {
        let store = open(&FaultyDisk::new(1));
        let log = store.create_partition(key(0), small_segments()).unwrap();
        for time in [500, 100, 300, 200, 300, 100, 900] {
            let batch = batch_with_timestamp(&value(0, bytes), TimestampMs::new(time));
            let done = submit(&log, 1, vec![batch]).unwrap();
            done.recv().unwrap().unwrap();
        }
        let newest = |up_to| {
            let found = log.offset_of_max_timestamp(Offset::new(up_to)).unwrap();
            found.map(|found| (found.offset.get(), found.timestamp.get()))
        };
        assert_eq!(newest(7), Some((6, 900)));
        assert_eq!(newest(6), Some((0, 500)));
        log.trim(Offset::new(1)).unwrap();
        assert_eq!(newest(7), Some((6, 900)));
        assert_eq!(newest(6), Some((2, 300)));
        assert_eq!(newest(1), None);
    }
}

#[test]
fn retention_ignores_implausible_timestamps() {
    let disk = FaultyDisk::new(1);
    let store = open(&disk);
    for (partition, timestamp) in [(0, i64::MAX), (1, -1)] {
        let log = store
            .create_partition(key(partition), small_segments())
            .unwrap();
        for _ in 0..8 {
            let batch = batch_with_timestamp(&value(0, 900), TimestampMs::new(timestamp));
            let done = submit(&log, 1, vec![batch]).unwrap();
            done.recv().unwrap().unwrap();
        }
        let policy = RetentionPolicy {
            max_age_ms: Some(1000),
            ..RetentionPolicy::default()
        };
        let at = |ms: i64| log.retention_point(policy, TimestampMs::new(NOW.get() + ms));
        assert_eq!(at(1000), None, "{timestamp}");
        assert!(at(1001).is_some(), "{timestamp}");
    }
}

/// Retention closes the active segment because its first record is old, but its newest record may
/// be recent.
#[test]
fn closed_segment_is_kept_until_newest_record_expires() {
    let disk = FaultyDisk::new(1);
    let clock = Arc::new(ManualClock::new(NOW));
    let store = UnrecoveredStore::open(Arc::new(disk), clock.clone(), small_store());
    let (store, _) = store.unwrap().recover().unwrap();
    let config = TopicConfig::from_settings([("retention.ms", "10000")]).unwrap();
    let log = store.create_partition(key(0), config).unwrap();
    append(&log, 1, b"old");
    clock.advance(Duration::from_secs(9));
    let newest = batch_with_timestamp(b"new", TimestampMs::new(NOW.get() + 9000));
    let done = submit(&log, 1, vec![newest]).unwrap();
    done.recv().unwrap().unwrap();
    clock.advance(Duration::from_secs(2));
    let policy = RetentionPolicy {
        max_age_ms: Some(10_000),
        ..RetentionPolicy::default()
    };
    let at = |ms: i64| log.retention_point(policy, TimestampMs::new(NOW.get() + ms));
    log.roll_if_due(TimestampMs::new(NOW.get() + 11_000))
        .unwrap();
    assert_eq!((at(11_000), at(19_000)), (None, None));
    assert_eq!(at(19_001), Some(Offset::new(2)));
}

/// The node loses power and restarts with a clock that is far behind. Recovery then creates
/// segments with creation times that are too early.
#[test]
fn restart_with_slow_clock_does_not_expire_fresh_records() {
    let disk = FaultyDisk::new(1);
    let clock = Arc::new(ManualClock::new(NOW));
    let store = UnrecoveredStore::open(Arc::new(disk.clone()), clock.clone(), small_store());
    let (store, _) = store.unwrap().recover().unwrap();
    let log = store.create_partition(key(0), small_segments()).unwrap();
    append(&log, 1, b"first");
    store.checkpoint().unwrap();
    clock.advance(Duration::from_secs(3600));
    let newest_ms = NOW.get() + 3_600_000;
    for n in 0..12 {
        let batch = batch_with_timestamp(&value(n, 900), TimestampMs::new(newest_ms));
        let done = submit(&log, 1, vec![batch]).unwrap();
        done.recv().unwrap().unwrap();
    }
    let fork = disk.fork(2);
    fork.crash();
    let slow = Arc::new(ManualClock::new(TimestampMs::new(1)));
    let store = UnrecoveredStore::open(Arc::new(fork), slow, small_store());
    let (store, _) = store.unwrap().recover().unwrap();
    let log = store.partition(key(0)).unwrap();
    let policy = RetentionPolicy {
        max_age_ms: Some(60_000),
        ..RetentionPolicy::default()
    };
    let at = |ms: i64| log.retention_point(policy, TimestampMs::new(newest_ms + ms));
    assert_eq!((at(0), at(60_000)), (None, None));
    assert!(at(60_001) > Some(Offset::new(8)));
}

#[test]
fn future_timestamps_do_not_expire_other_producers() {
    let disk = FaultyDisk::new(1);
    let store = open(&disk);
    let log = store.create_partition(key(0), small_segments()).unwrap();
    for (producer, timestamp) in [(1, NOW.get()), (2, i64::MAX), (3, -1)] {
        let mut builder = BatchBuilder::new(Compression::None);
        builder.append(TimestampMs::new(timestamp), None, Some(b"x"), &[]);
        builder.set_producer(
            ProducerId::new(producer),
            ProducerEpoch::new(0),
            Sequence::new(0),
        );
        let done = submit(&log, 1, vec![builder.build().unwrap()]).unwrap();
        done.recv().unwrap().unwrap();
    }
    for n in 0..12 {
        append(&log, 1, &value(n, 900));
    }
    store.close().unwrap();
    let store = open(&disk);
    let log = store.partition(key(0)).unwrap();
    for producer in 1..4 {
        assert!(
            log.producer_entry(ProducerId::new(producer)).is_some(),
            "{producer}"
        );
    }
}

/// The segments with wrong creation times are the first in the log, so no earlier segment protects
/// them from retention.
#[test]
fn segments_dated_by_slow_clock_expire_by_their_records() {
    let store = open_at(&FaultyDisk::new(1), NOW.get() - YEAR_MS);
    let log = store.create_partition(key(0), small_segments()).unwrap();
    for n in 0..12 {
        let batch = batch_with_timestamp(&value(n, 900), NOW);
        let done = submit(&log, 1, vec![batch]).unwrap();
        done.recv().unwrap().unwrap();
    }
    let policy = RetentionPolicy {
        max_age_ms: Some(60_000),
        ..RetentionPolicy::default()
    };
    let at = |ms: i64| log.retention_point(policy, TimestampMs::new(NOW.get() + ms));
    assert_eq!((at(-1000), at(0), at(60_000)), (None, None, None));
    assert!(at(60_001).is_some());
}

#[test]
fn start_with_wrong_clock_expires_no_producers() {
    for skew_ms in [YEAR_MS, -YEAR_MS] {
        let known = producers_after_starts(&[0, skew_ms, 0]);
        assert_eq!(known, [0, 1, 2], "{skew_ms}");
    }
}

#[test]
fn producers_expire_after_a_week() {
    let days: Vec<i64> = (0..10).map(|day| day * DAY_MS).collect();
    assert_eq!(producers_after_starts(&days), [2, 3, 4, 5, 6, 7, 8, 9]);
}

/// Starts a store at each of these times after `NOW`. Each time, a new producer appends a batch and
/// segments are closed. Returns the producers that the log knows at the end.
fn producers_after_starts(times_ms: &[i64]) -> Vec<i64> {
    let disk = FaultyDisk::new(1);
    let mut known = Vec::new();
    for (producer, time_ms) in (0..).zip(times_ms) {
        let store = open_at(&disk, NOW.get() + time_ms);
        let log = store.create_partition(key(0), small_segments()).unwrap();
        let mut builder = BatchBuilder::new(Compression::None);
        builder.append(NOW, None, Some(b"x"), &[]);
        let id = ProducerId::new(producer);
        builder.set_producer(id, ProducerEpoch::new(0), Sequence::new(0));
        let done = submit(&log, 1, vec![builder.build().unwrap()]).unwrap();
        done.recv().unwrap().unwrap();
        for n in 0..12 {
            append(&log, 1, &value(n, 900));
        }
        known.push(producer);
        known.retain(|id| log.producer_entry(ProducerId::new(*id)).is_some());
        store.close().unwrap();
    }
    known
}

fn open_at(disk: &FaultyDisk, time_ms: i64) -> Store {
    let clock = Arc::new(ManualClock::new(TimestampMs::new(time_ms)));
    let store = UnrecoveredStore::open(Arc::new(disk.clone()), clock, small_store());
    store.unwrap().recover().unwrap().0
}

const ONE_DAY: RetentionPolicy = RetentionPolicy {
    max_age_ms: Some(DAY_MS as u64),
    max_bytes: None,
    max_records: None,
};

#[test]
fn imported_records_expire_through_restarts() {
    let (disk, start_ms) = (FaultyDisk::new(1), 50 * YEAR_MS);
    let config = TopicConfig::from_settings([("retention.ms", "86400000")]).unwrap();
    let store = open_at(&disk, start_ms);
    let log = store.create_partition(key(0), config.clone()).unwrap();
    append(&log, 1, b"from 1970");
    store.close().unwrap();
    let closed_ms = start_ms + DAY_MS;
    for (now_ms, expected) in [
        (closed_ms, None),
        (closed_ms + DAY_MS, None),
        (closed_ms + DAY_MS + 1, Some(Offset::new(1))),
    ] {
        let (store, now) = (open_at(&disk, now_ms), TimestampMs::new(now_ms));
        let log = store.create_partition(key(0), config.clone()).unwrap();
        log.roll_if_due(now).unwrap();
        assert_eq!(log.retention_point(ONE_DAY, now), expected, "{now_ms}");
        store.close().unwrap();
    }
}

#[test]
fn imported_records_expire_after_a_truncation() {
    let (disk, start_ms) = (FaultyDisk::new(1), 50 * YEAR_MS);
    let store = open_at(&disk, start_ms);
    let log = store.create_partition(key(0), small_segments()).unwrap();
    append(&log, 1, b"from 1970");
    let kept = log.state().last;
    append(&log, 1, b"never committed");
    log.truncate_after(kept).unwrap();
    let at = |ms: i64| TimestampMs::new(start_ms + ms);
    assert!(log.may_need_retention(ONE_DAY, at(0)));
    log.roll_if_due(at(0)).unwrap();
    assert_eq!(log.retention_point(ONE_DAY, at(DAY_MS)), None);
    let expired = log.retention_point(ONE_DAY, at(DAY_MS + 1));
    assert_eq!(expired, Some(Offset::new(1)));
}
