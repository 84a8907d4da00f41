//! What a log remembers about the tombstones that it has removed.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quipu_model::{Offset, TimestampMs, batch::Compression};
use quipu_storage::{LogTransfer, Manifest, TimeEnd};

use super::harness::{Harness, RETENTION_MS, START_MS};
use crate::log_transfer::{copy, full_manifest, install};

/// Returns a log with four records. Compaction has applied the tombstone at offset 2.
fn compacted() -> Harness {
    let mut harness = Harness::new(1, 1 << 20);
    let value = |key| (Some(key), Some(vec![key]));
    let records = [value(1), value(2), (Some(1), None), value(3)];
    harness.append(&records, Compression::None, -1);
    let far = TimestampMs::new(harness.now() + harness.config.segment_ms as i64);
    harness.log.roll_if_due(far).unwrap();
    harness.compact();
    harness
}

fn expire(harness: &Harness) {
    let retention = Duration::from_millis(RETENTION_MS as u64);
    harness.clock.advance(retention);
    harness.compact();
}

#[test]
fn no_crash_keeps_a_removal_without_its_note() {
    let harness = compacted();
    let known = harness.log.tombstones();
    assert_eq!(
        (known.applied_before.get(), known.removed_before.get()),
        (4, 0)
    );
    for seed in 0..8 {
        let mut harness = compacted();
        expire(&harness);
        if seed % 2 == 0 {
            harness.store.as_ref().unwrap().checkpoint().unwrap();
        }
        harness.crash(seed);
        let records = harness.read(Offset::ZERO, 1 << 20);
        let is_removed = records.iter().all(|it| it.value.is_some());
        assert!(is_removed || seed % 2 == 1);
        let known = harness.log.tombstones();
        assert_eq!(known.removed_before.get(), if is_removed { 3 } else { 0 });
        assert_eq!(known.unknown_before, Offset::ZERO);
    }
}

#[test]
fn a_copy_knows_what_its_source_knew_and_no_more() {
    let source = compacted();
    expire(&source);
    for is_from_older_release in [false, true] {
        let mut target = Harness::new(2, 1 << 20);
        let mut manifest: Manifest = full_manifest(&source.log);
        if is_from_older_release {
            manifest.recollection = Bytes::new();
        }
        let mut transfer = LogTransfer::open(Arc::clone(&target.log), manifest).unwrap();
        copy(&source.log, &mut transfer, usize::MAX).unwrap();
        install(&target.log, &transfer).unwrap().unwrap();
        drop(transfer);
        target.crash(3);
        let (known, all) = (target.log.tombstones(), Offset::ZERO..Offset::new(4));
        let end = target.log.time_end(TimestampMs::new(START_MS), all.clone());
        let expected = match is_from_older_release {
            false => (3, 0, TimeEnd::At(Offset::ZERO)),
            true => (0, 4, TimeEnd::Unlearned(all)),
        };
        let (removed, unknown) = (known.removed_before.get(), known.unknown_before.get());
        assert_eq!((removed, unknown, end), expected);
    }
}
