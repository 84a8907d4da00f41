//! Tests of truncation, trim and purge, with crashes during the following checkpoints.

use std::sync::mpsc;

use bytes::Bytes;
use quipu_model::{
    LogId, Offset, ProducerEpoch, ProducerId, RaftIndex, Sequence, TimestampMs, TopicConfig,
};
use quipu_storage::{
    AppendError, Control, ControlKind, LogEntry, PartitionLog, Payload, RetentionPolicy, Store,
    io::FaultyDisk,
};

use super::support::*;

/// Returns a log with eight records in segments of about four records each. All records are
/// acknowledged and included in a checkpoint.
fn filled(disk: &FaultyDisk) -> (Store, std::sync::Arc<PartitionLog>) {
    let store = open(disk);
    let log = store.create_partition(key(0), small_segments()).unwrap();
    for n in 0..8 {
        append(&log, 1, &value(n, 900));
    }
    store.checkpoint().unwrap();
    (store, log)
}

/// Runs `act` repeatedly with a different sync or write failing, and crashes. `expect` checks the
/// log after each restart.
fn with_fault_at_every_step(act: impl Fn(&Store, &PartitionLog), expect: impl Fn(&PartitionLog)) {
    for seed in 0..3 {
        for step in 1.. {
            let disk = FaultyDisk::new(seed);
            let (store, log) = filled(&disk);
            act(&store, &log);
            let (before, syncs) = (disk.writes(), disk.syncs());
            let crashing = step % 2 == 0;
            if crashing {
                disk.fail_sync_at(step / 2);
            } else {
                disk.fail_write_at(step / 2 + 1);
            }
            let _ = store.checkpoint().and_then(|()| store.checkpoint());
            let done = disk.writes() - before < step / 2 && disk.syncs() - syncs < step / 2;
            let fork = disk.fork(seed * 1000 + step);
            fork.crash();
            drop(store);
            let store = open(&fork);
            let log = store.partition(key(0)).unwrap();
            expect(&log);
            if done {
                break;
            }
        }
    }
}

#[test]
fn crash_during_checkpoint_after_truncation_loses_nothing() {
    with_fault_at_every_step(
        |_, log| {
            // Truncate within the sealed first segment.
            log.truncate_after(Some(LogId::new(1, 1))).unwrap();
            append(log, 2, &value(100, 900));
        },
        |log| {
            let expected: Vec<_> = [0, 1, 100].iter().map(|n| value(*n, 900)).collect();
            assert_eq!(values(log).unwrap(), expected);
        },
    );
}

#[test]
fn truncated_entries_can_be_appended_again() {
    with_fault_at_every_step(
        |_, log| {
            log.truncate_after(None).unwrap();
            // The new segment has the same name as the old one, but is shorter.
            append(log, 1, &value(0, 900));
            append(log, 1, &value(1, 900));
            log.roll_if_due(TimestampMs::new(i64::MAX)).unwrap();
            append(log, 1, &value(2, 900));
        },
        |log| {
            let expected: Vec<_> = (0..3).map(|n| value(n, 900)).collect();
            assert_eq!(values(log).unwrap(), expected);
        },
    );
}

#[test]
fn crash_during_checkpoint_after_purge_past_end_loses_nothing() {
    with_fault_at_every_step(
        |_, log| {
            log.trim(Offset::new(5)).unwrap();
            log.set_applied(LogId::new(3, 50), Some(voters()));
            log.purge(LogId::new(3, 50), Offset::new(70)).unwrap();
            append(log, 3, &value(7, 20));
        },
        |log| {
            let state = log.state();
            assert_eq!(
                (state.start_offset, state.end_offset),
                (Offset::new(70), Offset::new(71))
            );
            assert_eq!(state.last, Some(LogId::new(3, 51)));
            assert_eq!(values(log).unwrap(), vec![value(7, 20)]);
            assert_eq!(
                log.newest_control(ControlKind::Membership, RaftIndex::new(50)),
                Some(voters())
            );
            assert_eq!(
                log.newest_control(ControlKind::Membership, RaftIndex::new(48)),
                None
            );
        },
    );
}

#[test]
fn unsealed_segments_pass_recovery_checks_after_purge() {
    let disk = FaultyDisk::new(1);
    let store = open(&disk);
    let log = store.create_partition(key(0), small_segments()).unwrap();
    // Each term has one batch after three control entries. If recovery counts entries without the
    // control entries, it soon expects a wrong term.
    for term in 1..=12 {
        for nth in 0..3 {
            // The newest membership is kept, and with it all terms since.
            let kind = match (term, nth) {
                (1, 0) => ControlKind::Membership,
                _ => ControlKind::Blank,
            };
            append_control(&log, term, kind);
        }
        append(&log, term, &value(term, 900));
    }
    assert!(
        log.state().segments >= 3,
        "the log should have several unsealed segments"
    );
    // Purge up to an entry in the last segment.
    let purged = LogId::new(10, 39);
    log.set_applied(purged, None);
    log.purge(purged, Offset::new(10)).unwrap();
    let all = values(&log).unwrap();
    assert_eq!(all.len(), 12);
    let left = |log: &PartitionLog| {
        let entries = log.entries(RaftIndex::new(40), RaftIndex::new(48), 1 << 20);
        let entries = entries.unwrap();
        entries.iter().map(|entry| entry.id).collect::<Vec<_>>()
    };
    let expected = left(&log);
    assert_eq!(expected.len(), 8);
    for checkpointed in [false, true] {
        if checkpointed {
            store.checkpoint().unwrap();
        }
        let fork = disk.fork(3);
        fork.crash();
        let store = open(&fork);
        let log = store.partition(key(0)).unwrap();
        assert_eq!(values(&log).unwrap(), all);
        assert_eq!(left(&log), expected);
    }
}

fn append_control(log: &PartitionLog, term: u64, kind: ControlKind) {
    let bytes = Bytes::new();
    let payload = Payload::Control(Control { kind, bytes });
    let id = next_id(log, term);
    let (sender, receiver) = mpsc::channel();
    let done = Box::new(move |result| drop(sender.send(result)));
    log.append(vec![LogEntry { id, payload }], done).unwrap();
    receiver.recv().unwrap().unwrap();
}

/// The membership at the point where the log continues, with the entry that set it.
fn voters() -> (LogId, Bytes) {
    (LogId::new(2, 49), Bytes::from_static(b"voters"))
}

#[test]
fn truncating_after_an_unknown_entry_fails() {
    let disk = FaultyDisk::new(1);
    let (_store, log) = filled(&disk);
    for id in [LogId::new(1, 99), LogId::new(2, 3)] {
        let refused = log.truncate_after(Some(id));
        assert!(
            matches!(refused, Err(AppendError::Discontinuous { .. })),
            "{id}"
        );
    }
    assert_eq!(values(&log).unwrap().len(), 8);
}

#[test]
fn read_at_log_start_is_empty_until_committed() {
    let disk = FaultyDisk::new(1);
    let (_store, log) = filled(&disk);
    log.trim(Offset::new(6)).unwrap();
    let read = log.read(Offset::new(6), 100, Offset::new(2)).unwrap();
    assert!(read.bytes.is_empty());
    assert!(log.read(Offset::new(5), 100, Offset::new(8)).is_err());
    log.read(Offset::new(6), usize::MAX, Offset::new(8))
        .unwrap();
}

#[test]
fn segment_is_rolled_by_age_and_deleted_by_retention() {
    let disk = FaultyDisk::new(1);
    let store = open(&disk);
    let config = TopicConfig {
        segment_ms: 1000,
        ..TopicConfig::default()
    };
    let log = store.create_partition(key(0), config).unwrap();
    let at = |ms: i64| TimestampMs::new(NOW.get() + ms);
    append(&log, 1, b"a");
    log.roll_if_due(at(999)).unwrap();
    append(&log, 1, b"b");
    assert_eq!(log.state().segments, 1);
    log.roll_if_due(at(1000)).unwrap();
    append(&log, 1, b"c");
    assert_eq!(log.state().segments, 2);
    let by = |policy| log.retention_point(policy, at(5000));
    let none = RetentionPolicy::default();
    assert_eq!(by(none), None);
    let age = |ms| RetentionPolicy {
        max_age_ms: Some(ms),
        ..none
    };
    assert_eq!((by(age(5000)), by(age(4999))), (None, Some(Offset::new(2))));
    let records = |most| RetentionPolicy {
        max_records: Some(most),
        ..none
    };
    assert_eq!(
        (by(records(2)), by(records(1))),
        (None, Some(Offset::new(2)))
    );
    let bytes = |most| RetentionPolicy {
        max_bytes: Some(most),
        ..none
    };
    let all = log.state().size_bytes;
    assert_eq!((by(bytes(all)), by(bytes(1))), (None, Some(Offset::new(2))));
    // Deleted records in the first segment do not count.
    log.trim(Offset::new(1)).unwrap();
    assert_eq!(by(records(1)), Some(Offset::new(2)));
}

/// Retention must delete the active segment, too, even if no more records arrive. Otherwise, a
/// retention of hours would become the week of `segment.ms`.
#[test]
fn retention_deletes_the_active_segment_too() {
    let limits: [(&str, &str); 4] = [
        ("retention.ms", "1000"),
        ("retention.ms", "0"),
        ("retention.bytes", "0"),
        ("retention.records", "0"),
    ];
    for (name, value) in limits {
        let disk = FaultyDisk::new(1);
        let store = open(&disk);
        let config = TopicConfig::from_settings([(name, value)]).unwrap();
        let policy = RetentionPolicy {
            max_age_ms: config.retention_ms,
            max_bytes: config.retention_bytes,
            max_records: config.retention_records,
        };
        let log = store.create_partition(key(0), config).unwrap();
        let (id, epoch, first) = (ProducerId::new(7), ProducerEpoch::new(0), Sequence::new(0));
        let sent = batch(b"a").with_producer(id, epoch, first);
        let done = submit(&log, 1, vec![sent]).unwrap();
        done.recv().unwrap().unwrap();
        let point = |ms: i64| {
            let now = TimestampMs::new(NOW.get() + ms);
            log.roll_if_due(now).unwrap();
            log.retention_point(policy, now)
        };
        if value == "1000" {
            assert_eq!((point(999), log.state().segments), (None, 1));
        }
        assert_eq!(point(1001), Some(Offset::new(1)), "{name}={value}");
        log.trim(Offset::new(1)).unwrap();
        assert_eq!(log.state().segments, 0);
        let known = log.producer_entry(id);
        assert!(known.is_some(), "the state of the producer should be kept");
        // Raft must not request these entries any more, because their records are deleted.
        let purged = (LogId::new(1, 0), Offset::new(1));
        assert_eq!(log.purge_point(), Some(purged));
        log.purge(purged.0, purged.1).unwrap();
        assert_eq!(log.purge_point(), None);
        store.close().unwrap();
        let store = open(&disk);
        let log = store.partition(key(0)).unwrap();
        assert_eq!(log.producer_entry(id), known);
        append(&log, 1, b"b");
        assert_eq!(log.state().end_offset, Offset::new(2));
    }
}

/// A follower does not close segments by age itself, but it must delete what the leader has
/// deleted.
#[test]
fn trim_into_active_segment_deletes_it_with_next_trim() {
    for crashes in [false, true] {
        let disk = FaultyDisk::new(1);
        let mut store = open(&disk);
        let mut log = store
            .create_partition(key(0), TopicConfig::default())
            .unwrap();
        (0..4).for_each(|n| append(&log, 1, &value(n, 900)));
        log.trim(Offset::new(2)).unwrap();
        (4..6).for_each(|n| append(&log, 1, &value(n, 900)));
        if crashes {
            let fork = disk.fork(3);
            fork.crash();
            drop((log, store));
            store = open(&fork);
            log = store.partition(key(0)).unwrap();
        }
        assert_eq!(log.state().segments, 2);
        log.trim(Offset::new(4)).unwrap();
        assert_eq!(log.state().segments, 1);
        let left: Vec<_> = (4..6).map(|n| value(n, 900)).collect();
        assert_eq!(values(&log).unwrap(), left);
    }
}

/// The producer state of a deleted batch must be kept, because a producer that resends the batch
/// must not append it twice.
#[test]
fn producer_state_survives_trimming() {
    let tails = |log: &PartitionLog| [7, 8].map(|id| log.producer_entry(ProducerId::new(id)));
    let trims: [(u64, bool); 3] = [(5, false), (8, false), (8, true)];
    for (trimmed_to, rolled) in trims {
        let disk = FaultyDisk::new(1);
        let store = open(&disk);
        let log = store.create_partition(key(0), small_segments()).unwrap();
        for n in 0..8 {
            // All batches of the first producer are trimmed.
            let producer = ProducerId::new(if n < 3 { 7 } else { 8 });
            let batch = batch(&value(n, 900));
            let batch =
                batch.with_producer(producer, ProducerEpoch::new(0), Sequence::new(n as i32));
            let done = submit(&log, 1, vec![batch]).unwrap();
            done.recv().unwrap().unwrap();
        }
        let known = tails(&log);
        if rolled {
            log.roll_if_due(TimestampMs::new(i64::MAX)).unwrap();
        }
        store.checkpoint().unwrap();
        log.trim(Offset::new(trimmed_to)).unwrap();
        assert_eq!(log.state().segments == 0, trimmed_to == 8);
        flush(&log);
        let reopened = |checkpoints: u32| {
            (0..checkpoints).for_each(|_| store.checkpoint().unwrap());
            let fork = disk.fork(7);
            fork.crash();
            let store = open(&fork);
            let log = store.partition(key(0)).unwrap();
            assert_eq!(tails(&log), known, "{trimmed_to} {checkpoints}");
            // The state also survives a truncation of the remaining log.
            append(&log, 2, b"mine alone");
            log.truncate_after(Some(LogId::new(1, 7))).unwrap();
            assert_eq!(tails(&log), known, "truncated, {trimmed_to} {checkpoints}");
        };
        (0..3).for_each(reopened);
    }
}
