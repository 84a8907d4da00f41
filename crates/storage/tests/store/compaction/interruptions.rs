//! A pass keeps its progress when something else interrupts it.

use std::time::Duration;

use quipu_model::{TimestampMs, batch::Compression};
use quipu_storage::io::Disk;

use super::{
    harness::{Harness, RETENTION_MS},
    repair::{DIR, repair},
};

const SEGMENTS: u8 = 60;

/// Each segment has keys that stay, and one that the next segment replaces.
fn write(harness: &mut Harness, rounds: std::ops::Range<u8>) {
    for round in rounds {
        let keys = [0, 3 * round + 1, 3 * round + 2, 3 * round + 3];
        let records = keys.map(|key| (Some(key), Some(vec![round; 900])));
        harness.append(&records, Compression::None, -1);
    }
    let far = TimestampMs::new(harness.now() + harness.config.segment_ms as i64);
    harness.log.roll_if_due(far).unwrap();
    harness.purge();
    checkpoint(harness);
}

fn checkpoint(harness: &Harness) {
    harness.store.as_ref().unwrap().checkpoint().unwrap();
}

fn compacted_files(harness: &Harness) -> Vec<String> {
    let names = harness.disk.list(DIR.as_ref()).unwrap().into_iter();
    names
        .filter(|name| name.ends_with(".log") && name.matches('-').count() == 2)
        .collect()
}

/// Returns a log whose pass has finished five sixths of the segments, and the steps so far.
fn nearly_compacted() -> (Harness, usize) {
    let mut harness = Harness::new(1, 1 << 20);
    checkpoint(&harness);
    write(&mut harness, 0..SEGMENTS);
    let mut steps = 0;
    while compacted_files(&harness).len() <= usize::from(SEGMENTS) * 5 / 6 {
        assert!(harness.manual_compactor.step());
        steps += 1;
    }
    checkpoint(&harness);
    (harness, steps)
}

fn hold_for_a_copy(harness: &mut Harness) {
    harness.log.hold_compaction();
    harness.manual_compactor.finish();
    harness.clock.advance(Duration::from_secs(60));
}

fn repair_a_finished_segment(harness: &mut Harness) {
    let mut donor = Harness::with_disk(
        harness.disk.fork(2),
        std::sync::Arc::new(harness.disk.fork(2)),
        1 << 20,
    );
    let path = format!("{DIR}/{}", compacted_files(harness)[0]);
    harness.disk.flip_bit(path, 200, 1);
    harness.reopen();
    let (start, end) = (harness.start(), harness.log.state().end_offset);
    assert!(harness.log.read(start, 1 << 20, end).is_err());
    repair(&harness.log, &donor.log);
    donor.store = None;
}

fn delete_the_first_segments(harness: &mut Harness) {
    harness.log.trim(harness.start().plus(40)).unwrap();
    harness.reopen();
}

#[test]
fn a_pass_continues_after_a_restart_a_copy_a_repair_and_retention() {
    let interruptions: [fn(&mut Harness); 4] = [
        Harness::reopen,
        hold_for_a_copy,
        repair_a_finished_segment,
        delete_the_first_segments,
    ];
    for (number, interrupt) in interruptions.into_iter().enumerate() {
        let (mut harness, before) = nearly_compacted();
        interrupt(&mut harness);
        let after = harness.manual_compactor.finish();
        assert!(after < before / 4, "{number}: {after} after {before} steps");
        harness.check();
        harness.check_compact();
    }
}

#[test]
fn a_continued_pass_leaves_later_keys_to_the_next_one() {
    let (mut harness, _) = nearly_compacted();
    harness.reopen();
    // The finished segments have the only values of these keys.
    harness.append(&[(Some(1), None), (Some(2), None)], Compression::None, -1);
    write(&mut harness, SEGMENTS..SEGMENTS + 1);
    for _ in 0..3 {
        harness.compact();
        harness.check();
        harness
            .clock
            .advance(Duration::from_millis(RETENTION_MS as u64));
    }
    harness.check_compact();
}

#[test]
fn a_damaged_file_of_progress_only_costs_work() {
    let (original, _) = nearly_compacted();
    let path = format!("{DIR}/compaction");
    let len = original.disk.file_bytes(&path).unwrap().len() as u64;
    for byte in (0..len).step_by(len as usize / 7) {
        let disk = original.disk.fork(byte);
        disk.flip_bit(&path, byte, 0);
        let mut harness = Harness::with_disk(disk.clone(), std::sync::Arc::new(disk), 1 << 20);
        harness.appended.clone_from(&original.appended);
        harness.manual_compactor.finish();
        harness.check();
        harness.check_compact();
    }
}
