//! A damaged log without another replica goes on without exactly its damaged batches.

use std::sync::Arc;

use quipu_model::{Offset, batch::split_batches};
use quipu_storage::{
    PartitionLog, RepairError, SalvagePlan, Store,
    inspect::verify,
    io::{Disk, FaultyDisk},
};

use super::{
    repair::{file, replica, segments},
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
