//! A damaged log without another replica goes on without exactly its damaged batches.

use std::sync::Arc;

use quipu_model::{Offset, batch::split_batches};
use quipu_storage::{
    PartitionLog, RepairError, SalvagePlan, Store,
    inspect::verify,
    io::{Disk, FaultyDisk},
};

use super::{
    repair::{assert_whole, file, replica, segments},
    replace::{LEADER, crash_with_unreplayed_records, open_corrupt},
    support::*,
};

type Records = Vec<(u64, Vec<u8>)>;

fn open_damaged(disk: &FaultyDisk) -> (Store, Arc<PartitionLog>) {
    let store = try_open(disk).unwrap().0;
    let log = store.partition(key(0)).unwrap();
    assert!(values(&log).is_err() && log.damage().is_some());
    (store, log)
}

fn records(log: &PartitionLog) -> Records {
    let (mut at, end, mut found) = (Offset::ZERO, log.state().end_offset, Vec::new());
    while at < end {
        let read = log.read(at, 1 << 20, end).unwrap();
        at = read.next_offset;
        for batch in split_batches(read.bytes).map(Result::unwrap) {
            let records = batch.records().unwrap().map(Result::unwrap);
            found.extend(records.map(|it| (it.offset.get(), it.value.unwrap().to_vec())));
        }
    }
    found
}

fn without(values: &[Vec<u8>], plan: &SalvagePlan) -> Records {
    let is_lost = |at| (plan.lost.iter()).any(|it| it.offsets.contains(&Offset::new(at)));
    let all = (0..).zip(values.iter().cloned());
    all.filter(|it| !is_lost(it.0)).collect()
}

/// Returns the number of lost records.
fn salvage_and_go_on(disk: &FaultyDisk, values: &[Vec<u8>]) -> usize {
    let (store, log) = open_damaged(disk);
    let damaged = log.damaged().unwrap();
    let plan = damaged.plan_salvage().unwrap();
    damaged.salvage(&plan).unwrap();
    let again = log.damaged().unwrap().salvage(&plan);
    assert!(matches!(again, Err(RepairError::PlanChanged)), "{again:?}");
    assert!(damaged.reopen().unwrap().is_none());
    let mut expected = without(values, &plan);
    let lost = values.len() - expected.len();
    append(&log, 5, b"more");
    expected.push((values.len() as u64, b"more".to_vec()));
    assert!(records(&log) == expected);
    drop((log, store));
    disk.crash();
    let store = open(disk);
    assert!(records(&store.partition(key(0)).unwrap()) == expected);
    store.close().unwrap();
    let mut problems = verify(&(Arc::new(disk.clone()) as _)).unwrap().problems;
    // Indexes are not synced, so the crash may have removed them.
    problems.retain(|it| it.path.extension().is_none_or(|end| end != "index"));
    assert!(problems.is_empty(), "{problems:?}");
    lost
}

#[test]
fn one_wrong_byte_costs_one_batch_in_any_segment() {
    let (original, values) = replica();
    for number in 0..segments(&original) {
        // The offset, the length and the record of the first batch, and a later batch.
        for byte in [7, 11, 300, 1500] {
            let disk = original.fork(byte);
            disk.flip_bit(file(&disk, number, "log"), byte, 3);
            let lost = salvage_and_go_on(&disk, &values);
            assert_eq!(lost, 1, "byte {byte} of segment {number}");
        }
    }
}

#[test]
fn a_missing_file_costs_its_segment() {
    let (disk, values) = replica();
    disk.remove_file(file(&disk, 1, "log").as_ref()).unwrap();
    assert_eq!(salvage_and_go_on(&disk, &values), 7);
}

#[test]
fn damage_after_the_plan_is_not_given_up() {
    let (disk, _) = replica();
    let path = file(&disk, 1, "log");
    disk.flip_bit(&path, 300, 3);
    let (_store, log) = open_damaged(&disk);
    let damaged = log.damaged().unwrap();
    let plan = damaged.plan_salvage().unwrap();
    disk.flip_bit(&path, 2000, 3);
    let refused = damaged.salvage(&plan);
    assert!(matches!(refused, Err(RepairError::PlanChanged)));
    assert_eq!(damaged.plan_salvage().unwrap().lost.len(), 2);
}

#[test]
fn a_crash_leaves_the_damaged_log_or_the_salvaged_one() {
    let (original, values) = replica();
    original.flip_bit(file(&original, 1, "log"), 300, 3);
    for failing in 1.. {
        let disk = original.fork(failing);
        let (store, log) = open_damaged(&disk);
        let damaged = log.damaged().unwrap();
        let plan = damaged.plan_salvage().unwrap();
        let has_ended = has_fewer_syncs(&disk, failing, || damaged.salvage(&plan));
        let disk = disk.fork(failing);
        drop((damaged, log, store));
        disk.crash();
        let store = try_open(&disk).unwrap().0;
        let log = store.partition(key(0)).unwrap();
        let is_salvaged = log.state().last_purged.is_some();
        assert!(is_salvaged || !has_ended);
        if !is_salvaged {
            assert!(super::support::values(&log).is_err());
            log.damaged().unwrap().salvage(&plan).unwrap();
        }
        assert!(
            log.damaged()
                .is_none_or(|it| it.reopen().unwrap().is_none())
        );
        assert!(records(&log) == without(&values, &plan), "sync {failing}");
        if has_ended {
            break;
        }
    }
}

/// Returns a disk whose replay stops at a trim, and the records that the trim has left.
fn stopped_at_a_trim() -> (FaultyDisk, Vec<Vec<u8>>) {
    let original = FaultyDisk::new(1);
    let store = open(&original);
    let log = store.create_partition(key(0), small_segments()).unwrap();
    // The replay does not write a referenced batch, so its sector stays broken.
    let mut written: Vec<_> = (0..7).map(|n| value(n, 1900)).collect();
    written.push(b"only in the write-ahead log".to_vec());
    written[..4].iter().for_each(|it| append(&log, 1, it));
    log.trim(Offset::new(2)).unwrap();
    written[4..].iter().for_each(|it| append(&log, 1, it));
    log.save_vote(LEADER, Box::new(drop)).unwrap();
    written.push(b"after a vote".to_vec());
    append(&log, 1, &written[8]);
    let disk = original.fork(7);
    disk.crash();
    disk.break_sector(file(&original, 0, "log"), 0);
    (disk, written.split_off(2))
}

/// Lets a log whose replay has stopped go on, and appends a record.
fn replay_and_append(log: &Arc<PartitionLog>, value: &[u8]) {
    let damaged = log.damaged().unwrap();
    let plan = damaged.plan_salvage().unwrap();
    assert!(plan.lost.is_empty());
    damaged.salvage(&plan).unwrap();
    let damaged = log.damaged().unwrap();
    assert!(damaged.examine().unwrap().is_empty());
    assert!(damaged.reopen().unwrap().is_none());
    assert_eq!(log.vote(), Some(LEADER));
    append(log, 1, value);
}

#[test]
fn a_replay_that_a_deleted_segment_has_stopped_goes_on_without_a_loss() {
    for seed in 0..8 {
        let (disk, mut expected) = stopped_at_a_trim();
        let (store, log) = open_corrupt(&disk);
        assert_eq!(log.state().end_offset, Offset::new(4));
        let (checkpoints_before, checkpoints_after) = (seed & 1 == 1, seed & 2 == 2);
        if checkpoints_before {
            store.checkpoint().unwrap();
        }
        replay_and_append(&log, b"more");
        expected.push(b"more".to_vec());
        assert!(values(&log).unwrap() == expected);
        if checkpoints_after {
            store.checkpoint().unwrap();
        }

        let disk = disk.fork(seed);
        disk.crash();
        let store = open(&disk);
        assert_eq!(store.partition(key(0)).unwrap().vote(), Some(LEADER));
        store.checkpoint().unwrap();
        assert!(!disk.exists(format!("{}/unreplayed.1", dir(0)).as_ref()));
        assert_whole(store, &disk, &expected, &format!("seed {seed}"));
    }
}

#[test]
fn a_crash_leaves_the_stopped_replay_or_the_complete_one() {
    let (original, mut expected) = stopped_at_a_trim();
    expected.push(b"more".to_vec());
    for failing in 1.. {
        let disk = original.fork(failing);
        let (store, log) = open_corrupt(&disk);
        let damaged = log.damaged().unwrap();
        let plan = damaged.plan_salvage().unwrap();
        let has_ended = has_fewer_syncs(&disk, failing, || damaged.salvage(&plan));
        let disk = disk.fork(failing);
        drop((damaged, log, store));
        disk.crash();
        let store = try_open(&disk).unwrap().0;
        let log = store.partition(key(0)).unwrap();
        assert!(log.damage().is_none() || !has_ended);
        match log.damage() {
            Some(_) => replay_and_append(&log, b"more"),
            None => append(&log, 1, b"more"),
        }
        assert!(values(&log).unwrap() == expected, "sync {failing}");
        if has_ended {
            break;
        }
    }
}

#[test]
fn a_log_whose_end_is_unknown_is_not_salvaged() {
    let (truncated, _) = crash_with_unreplayed_records(&replica().0, LEADER);
    let (incomplete, _) = stopped_at_a_trim();
    open_corrupt(&incomplete).0.close().unwrap();
    incomplete.flip_bit(format!("{}/unreplayed.1", dir(0)), 200, 1);
    for disk in [truncated, incomplete] {
        let store = try_open(&disk).unwrap().0;
        let log = store.partition(key(0)).unwrap();
        let plan = log.damaged().unwrap().plan_salvage();
        assert!(
            matches!(plan, Err(RepairError::Unsalvageable { .. })),
            "{plan:?}"
        );
    }
}
