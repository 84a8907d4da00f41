//! The guarantees of compaction, one test for each.

use std::{sync::Arc, time::Duration};

use quipu_model::{CleanupPolicy, Offset, Ratio, TimestampMs, batch::Compression};
use quipu_storage::{PartitionLog, RetentionPolicy, io::FaultyDisk};

use super::harness::{Harness, KEY, NewRecord, RETENTION_MS, START_MS};
use crate::watched_disk::{Watched, Watcher};

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn key_value(key: u8, value: &[u8]) -> NewRecord {
    (Some(key), Some(value.to_vec()))
}

/// Closes the active segment.
fn roll(harness: &Harness) {
    let far = TimestampMs::new(harness.now() + harness.config.segment_ms as i64);
    harness.log.roll_if_due(far).unwrap();
}

fn keys(harness: &Harness) -> Vec<(u64, u8)> {
    let read = harness.read(harness.start(), 1 << 20);
    let key = |key: &bytes::Bytes| *key.last().unwrap();
    read.iter()
        .map(|record| (record.offset.get(), record.key.as_ref().map_or(b'-', key)))
        .collect()
}

fn has_compaction_to_do(log: &PartitionLog, now: i64) -> bool {
    let end = log.state().end_offset;
    log.compaction_purge_point(end, TimestampMs::new(now))
        .is_some()
}

#[test]
fn keeps_newest_record_of_each_key_at_its_offset() {
    let mut harness = Harness::new(1, 1 << 20);
    harness.append(
        &[
            key_value(1, b"a"),
            key_value(2, b"b"),
            (None, None),
            key_value(1, b"c"),
        ],
        Compression::None,
        -1,
    );
    harness.append(
        &[key_value(3, b"d"), key_value(2, b"e")],
        Compression::Zstd,
        -1,
    );
    roll(&harness);
    harness.append(&[key_value(3, b"not closed yet")], Compression::None, -1);
    harness.compact();
    let expected = [(2, b'-'), (3, 1), (4, 3), (5, 2), (6, 3)];
    assert_eq!(keys(&harness), expected);
    for from in 0..7 {
        let later: Vec<_> = harness
            .read(Offset::new(from), 1)
            .iter()
            .map(|r| r.offset.get())
            .collect();
        let expected: Vec<_> = [2, 3, 4, 5, 6].into_iter().filter(|o| *o >= from).collect();
        assert_eq!(later, expected, "from {from}");
    }
    harness.store.as_ref().unwrap().checkpoint().unwrap();
    harness.crash(1);
    assert_eq!(keys(&harness), expected);
}

#[test]
fn tombstones_are_kept_for_delete_retention() {
    let mut harness = Harness::new(1, 1 << 20);
    harness.append(
        &[key_value(1, b"a"), (Some(1), None), key_value(2, b"b")],
        Compression::None,
        -1,
    );
    roll(&harness);
    harness.clock.advance(ms(5 * RETENTION_MS as u64));
    harness.compact();
    assert_eq!(
        keys(&harness),
        [(1, 1), (2, 2)],
        "the retention of a tombstone should begin after the records that it deletes are removed"
    );
    harness.clock.advance(ms(RETENTION_MS as u64 - 1));
    harness.compact();
    harness.reopen();
    assert_eq!(keys(&harness), [(1, 1), (2, 2)]);
    harness.clock.advance(ms(1));
    harness.compact();
    assert_eq!(keys(&harness), [(2, 2)]);
}

/// A removed tombstone can leave an empty batch with its timestamp.
#[test]
fn removed_tombstone_is_not_the_newest_record() {
    let mut harness = Harness::new(1, 1 << 20);
    let records = [key_value(2, b"b"), key_value(1, b"a")];
    harness.append(&records, Compression::None, -1);
    harness.clock.advance(ms(100));
    harness.append(&[(Some(1), None)], Compression::None, -1);
    roll(&harness);
    harness.compact();
    harness.clock.advance(ms(RETENTION_MS as u64));
    harness.compact();
    assert_eq!(keys(&harness), [(0, 2)]);
    let newest = harness.log.offset_of_max_timestamp(Offset::new(3)).unwrap();
    assert_eq!(newest.unwrap().offset, Offset::ZERO);
}

#[test]
fn merging_small_segments_does_not_keep_tombstones() {
    let mut harness = Harness::new(1, 1 << 20);
    harness.append(&[(Some(1), None)], Compression::None, -1);
    roll(&harness);
    for round in 0..12 {
        harness.append(&[key_value(2, &[round])], Compression::None, -1);
        roll(&harness);
        harness.compact();
        harness.clock.advance(ms(RETENTION_MS as u64 / 10));
    }
    harness.compact();
    assert!(keys(&harness).iter().all(|(_, key)| *key != 1));
    assert!(
        harness.log.state().segments <= 3,
        "the segments were not merged"
    );
}

#[test]
fn respects_min_and_max_compaction_lag() {
    let mut harness = Harness::new(1, 1 << 20);
    harness.config.min_compaction_lag_ms = 1000;
    harness.config.max_compaction_lag_ms = 5000;
    harness.config.min_cleanable_dirty_ratio = Ratio::from_millionths(900_000);
    harness.log.set_config(harness.config.clone());
    harness.append(
        &[
            key_value(1, b"a"),
            key_value(1, b"b"),
            key_value(2, &[0; 2000]),
        ],
        Compression::None,
        -1,
    );
    roll(&harness);
    harness.append(&[key_value(9, b"later")], Compression::None, -1);
    // The newest record of the segment has the timestamp `START_MS + 2`.
    assert!(!has_compaction_to_do(&harness.log, START_MS + 1001));
    harness.clock.advance(ms(1002));
    harness.compact();
    assert_eq!(keys(&harness), [(1, 1), (2, 2), (3, 9)]);
    // Only a tenth of the log is dirty, which is not enough until the maximum lag has passed.
    harness.append(&[key_value(9, b"again")], Compression::None, -1);
    let now = harness.now();
    harness.clock.advance(ms(4999));
    harness
        .log
        .roll_if_due(TimestampMs::new(harness.now()))
        .unwrap();
    assert!(!has_compaction_to_do(&harness.log, now + 3000));
    harness.clock.advance(ms(1));
    harness.compact();
    assert_eq!(keys(&harness), [(1, 1), (2, 2), (4, 9)]);
}

#[test]
fn entries_that_raft_may_request_are_not_compacted() {
    let mut harness = Harness::new(1, 1 << 20);
    harness.append(
        &[key_value(1, b"a"), key_value(1, b"b")],
        Compression::None,
        -1,
    );
    roll(&harness);
    harness.store.as_ref().unwrap().checkpoint().unwrap();
    harness.manual_compactor.finish();
    assert_eq!(keys(&harness).len(), 2);
    harness.compact();
    assert_eq!(keys(&harness).len(), 1);
}

#[test]
fn compacted_topic_can_also_be_trimmed() {
    let mut harness = Harness::new(1, 1 << 20);
    harness.config.cleanup = CleanupPolicy {
        delete: true,
        compact: true,
    };
    harness.log.set_config(harness.config.clone());
    for round in 0..6 {
        let records: Vec<_> = (0..8).map(|key| key_value(key, &[round; 300])).collect();
        harness.append(&records, Compression::None, 1);
    }
    roll(&harness);
    harness.compact();
    harness.check();
    let policy = RetentionPolicy {
        max_age_ms: Some(1000),
        ..RetentionPolicy::default()
    };
    harness.append(&[key_value(1, b"new")], Compression::None, 1);
    harness.clock.advance(ms(2000));
    let now = TimestampMs::new(harness.now());
    let point = harness.log.retention_point(policy, now).unwrap();
    harness.log.trim(point).unwrap();
    assert_eq!(keys(&harness), [(48, 1)]);
    harness.store.as_ref().unwrap().checkpoint().unwrap();
    harness.crash(4);
    assert_eq!(keys(&harness), [(48, 1)]);
}

#[test]
fn full_disk_postpones_compaction_without_leftover_files() {
    let mut harness = Harness::new(1, 1 << 20);
    for round in 0..6 {
        let records: Vec<_> = (0..8).map(|key| key_value(key, &[round; 300])).collect();
        harness.append(&records, Compression::None, 1);
    }
    roll(&harness);
    harness.purge();
    harness.store.as_ref().unwrap().checkpoint().unwrap();
    let dir = format!("topics/{}/{}", KEY.topic, KEY.partition);
    let files = |harness: &Harness| {
        use quipu_storage::io::Disk as _;
        let mut names = harness.disk.list(dir.as_ref()).unwrap();
        names.retain(|name| name.ends_with(".log"));
        names
    };
    let before = files(&harness);
    harness.disk.set_capacity(0);
    harness.manual_compactor.finish();
    assert_eq!(files(&harness), before);
    assert!(harness.store.as_ref().unwrap().failure().is_none());
    assert_eq!(harness.log.compaction_stall(), None);
    harness.clock.advance(Duration::from_secs(600));
    harness.manual_compactor.finish();
    let cause = harness.log.compaction_stall().unwrap();
    assert!(cause.starts_with("no room to write"), "{cause}");
    harness.disk.set_capacity(u64::MAX);
    harness.manual_compactor.finish();
    assert_eq!(harness.log.compaction_stall(), None);
    assert_eq!(keys(&harness).len(), 8);
    harness.store.as_ref().unwrap().checkpoint().unwrap();
}

#[test]
fn offset_for_timestamp_works_after_compaction() {
    let mut harness = Harness::new(1, 1 << 20);
    for round in 0..60_u8 {
        harness.append(
            &[key_value(round % 7, &[round; 200])],
            Compression::None,
            -1,
        );
        harness.clock.advance(ms(10));
    }
    roll(&harness);
    harness.compact();
    let left = harness.read(Offset::ZERO, 1 << 20);
    assert!(left.len() < 30);
    let end = harness.log.state().end_offset;
    for wanted in (START_MS - 5..START_MS + 620).step_by(5) {
        let expected = left.iter().find(|record| record.timestamp.get() >= wanted);
        let found = harness
            .log
            .offset_for_timestamp(TimestampMs::new(wanted), end)
            .unwrap();
        assert_eq!(
            found.map(|f| f.offset),
            expected.map(|r| r.offset),
            "{wanted}"
        );
    }
}

#[test]
fn replicas_compacted_at_different_times_converge() {
    let mut early = Harness::new(1, 1 << 20);
    let mut late = Harness::new(2, 200);
    for round in 0..40_u8 {
        let records: Vec<_> = (0..6)
            .map(|at| {
                (
                    Some((round * 5 + at) % 16),
                    (at != 3).then(|| vec![round; 90]),
                )
            })
            .collect();
        for harness in [&mut early, &mut late] {
            harness.append(&records, Compression::Lz4, 2);
        }
        if round % 8 == 7 {
            early.compact();
        }
    }
    for harness in [&early, &late] {
        roll(harness);
        for _ in 0..2 {
            harness.compact();
            harness.clock.advance(ms(RETENTION_MS as u64));
        }
        harness.compact();
    }
    let read = |harness: &Harness| harness.read(Offset::ZERO, 1 << 20);
    assert_eq!(read(&early), read(&late));
}

#[test]
fn removal_of_the_partition_at_any_step_ends_the_pass_and_not_the_store() {
    for steps in 0.. {
        let mut harness = Harness::new(1, 1 << 20);
        for number in 0..24 {
            let record = key_value(number % 8, &[number; 500]);
            harness.append(&[record], Compression::None, -1);
        }
        roll(&harness);
        harness.purge();
        let store = harness.store.as_ref().unwrap();
        store.checkpoint().unwrap();
        if !(0..steps).all(|_| harness.manual_compactor.step()) {
            assert!(keys(&harness).len() < 24, "the pass should remove records");
            break;
        }
        store.remove_partition(KEY).unwrap();
        harness.manual_compactor.finish();
        let failure = store.failure();
        assert!(failure.is_none(), "after {steps} steps: {failure:?}");
    }
}

#[test]
fn a_copy_keeps_the_segments_until_it_has_ended() {
    // The copy begins before each step of the pass in turn.
    for steps in 0.. {
        let mut harness = Harness::new(1, 1 << 20);
        for number in 0..40 {
            harness.append(
                &[key_value(number % 3, &[number; 400])],
                Compression::None,
                -1,
            );
        }
        harness.purge();
        if !(0..steps).all(|_| harness.manual_compactor.step()) {
            assert!(steps > 5, "the pass has only {steps} steps");
            break;
        }
        let before = keys(&harness);
        for _ in 0..3 {
            harness.log.hold_compaction();
            harness.clock.advance(ms(20_000));
            harness.compact();
            assert_eq!(keys(&harness), before, "after {steps} steps");
        }
        harness.clock.advance(ms(10_000));
        harness.compact();
        harness.check();
        harness.check_compact();
    }
}

/// Writes twenty segments of twelve distinct keys, each of which loses a key to the last one.
fn large_table(mut harness: Harness) -> Harness {
    for segment in 0..20 {
        let keys = segment * 12..segment * 12 + 12;
        let records: Vec<_> = keys.map(|key| key_value(key, &[key; 300])).collect();
        harness.append(&records, Compression::None, 1);
    }
    let records: Vec<_> = (0..20).map(|it| key_value(it * 12, &[0; 100])).collect();
    harness.append(&records, Compression::None, 1);
    roll(&harness);
    harness.purge();
    harness.store.as_ref().unwrap().checkpoint().unwrap();
    harness
}

#[test]
fn a_pass_closes_the_files_of_each_segment_that_it_has_replaced() {
    let (disk, watcher) = (FaultyDisk::new(1), Watcher::default());
    let watched = Arc::new(Watched(disk.clone(), Arc::clone(&watcher)));
    let harness = large_table(Harness::with_disk(disk, watched, 1 << 20));
    // Each open file has a reference, and keeps its space after it is deleted.
    let before = Arc::strong_count(&watcher);
    while harness.manual_compactor.step() {
        harness.store.as_ref().unwrap().checkpoint().unwrap();
        let further = Arc::strong_count(&watcher).saturating_sub(before);
        assert!(further <= 6, "{further} more files are open");
    }
    harness.check_compact();
}

#[test]
fn a_trim_at_any_step_costs_a_pass_none_of_its_progress() {
    let undisturbed = large_table(Harness::new(1, 1 << 20))
        .manual_compactor
        .finish();
    for trim_at in (1..undisturbed).step_by(7) {
        let harness = large_table(Harness::new(1, 1 << 20));
        (0..trim_at).for_each(|_| assert!(harness.manual_compactor.step()));
        harness.log.trim(Offset::new(36)).unwrap();
        let steps = trim_at + harness.manual_compactor.finish();
        assert!(
            steps <= undisturbed,
            "{steps} steps for a trim at {trim_at}"
        );
        harness.check();
        harness.check_compact();
    }
}

#[test]
fn a_small_partition_does_not_wait_for_the_pass_of_a_large_one() {
    let mut harness = large_table(Harness::new(1, 1 << 20));
    assert!(harness.manual_compactor.step());
    let key = crate::support::key(9);
    let store = harness.store.as_ref().unwrap();
    let small = store.create_partition(key, harness.config.clone());
    let large = std::mem::replace(&mut harness.log, small.unwrap());
    for value in [b"old", b"new"] {
        harness.append(&[key_value(1, value)], Compression::None, -1);
    }
    roll(&harness);
    harness.purge();
    harness.clock.advance(Duration::from_secs(15));
    let untouched = large.compaction_mark();
    while keys(&harness).len() > 1 {
        assert!(harness.manual_compactor.step());
    }
    assert_eq!(large.compaction_mark(), untouched);
    harness.manual_compactor.finish();
    assert_ne!(large.compaction_mark(), untouched);
}
