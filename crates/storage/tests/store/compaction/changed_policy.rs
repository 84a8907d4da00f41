//! A follower is down while its leader compacts, and returns when the topic is not compacted.

use std::{sync::Arc, time::Duration};

use quipu_model::{CleanupPolicy, Offset, TimestampMs, TopicConfig, batch::Compression};
use quipu_storage::LogTransfer;

use super::harness::{Harness, RETENTION_MS, config};
use crate::log_transfer::{copy, full_manifest, install};

const COMMITTED: u8 = 20;
/// The offset and the key of the record that a tombstone deletes. It is the first one of the log.
const DELETED: u8 = 3;

/// Returns a replica with four records in a segment, and `first` in the first one.
fn replica(first: u8) -> Harness {
    let mut replica = Harness::new(1, 1 << 20);
    for key in 0..COMMITTED {
        if key == first {
            replica.log.roll_if_due(TimestampMs::new(i64::MAX)).unwrap();
        }
        replica.append(&[(Some(key), Some(vec![key; 900]))], Compression::None, -1);
    }
    replica.store.as_ref().unwrap().checkpoint().unwrap();
    replica
}

fn end_compaction(replica: &Harness) {
    let (delete, compact) = (true, false);
    replica.log.set_config(TopicConfig {
        cleanup: CleanupPolicy { delete, compact },
        ..config()
    });
}

#[test]
fn a_copy_keeps_no_deleted_record_in_a_first_segment_that_begins_later() {
    let start = Offset::new(DELETED.into());
    let mut leader = replica(DELETED + 1);
    leader.append(&[(Some(DELETED), None)], Compression::None, -1);
    for keys in [100..108, 108..116] {
        for key in keys {
            leader.append(&[(Some(key), Some(vec![key; 900]))], Compression::None, -1);
        }
        leader.compact();
        let retention = Duration::from_millis(RETENTION_MS as u64);
        leader.clock.advance(2 * retention);
    }
    leader.log.trim(start).unwrap();
    let expected = leader.read(start, 1 << 20);
    let key = [b'k', DELETED];
    assert!(expected.iter().all(|it| it.key.as_deref() != Some(&key)));

    for is_trimmed in [false, true] {
        let follower = replica(DELETED);
        if is_trimmed {
            follower.log.trim(start).unwrap();
        }
        end_compaction(&follower);
        let (log, committed) = (&follower.log, Offset::new(COMMITTED.into()));
        let manifest = log.with_own_segments(full_manifest(&leader.log), committed);
        let mut transfer = LogTransfer::open(Arc::clone(log), manifest).unwrap();
        copy(&leader.log, &mut transfer, usize::MAX).unwrap();
        install(log, &transfer).unwrap().unwrap();
        let found = follower.read(start, 1 << 20);
        assert_eq!(
            found[0].offset,
            Offset::new(start.get() + 1),
            "trimmed: {is_trimmed}"
        );
        assert!(found == expected, "trimmed: {is_trimmed}");
    }
}

#[test]
fn a_copy_keeps_no_compacted_segment_although_the_sizes_agree() {
    let (leader, follower) = (replica(DELETED + 1), replica(DELETED));
    follower.compact();
    end_compaction(&follower);
    let (manifest, committed) = (full_manifest(&leader.log), Offset::new(COMMITTED.into()));
    assert!(follower.log.with_own_segments(manifest.clone(), committed) == manifest);
}
