//! Tests with one failed write or sync: no acknowledged record is lost, and nothing is acknowledged
//! after the failure.

use std::sync::mpsc;

use quipu_model::LogId;
use quipu_storage::{StorageFailure, Store, io::FaultyDisk};

use super::support::*;

const PARTITIONS: u32 = 2;

/// The results of all records in the order of their submission. `None` means that the append was
/// rejected immediately.
type Outcomes = Vec<Option<mpsc::Receiver<Result<(), StorageFailure>>>>;

/// Returns a value. The write-ahead log contains some values, and refers to the others.
fn record(n: u64) -> Vec<u8> {
    value(n, [900, MIN_REFERENCED_BYTES][n as usize % 2])
}

/// Appends records and runs checkpoints, and ignores failures.
fn run_workload(store: &Store) -> Vec<Outcomes> {
    let mut outcomes = Vec::new();
    for partition in 0..PARTITIONS {
        let mut of_partition = Vec::new();
        if let Ok(log) = store.create_partition(key(partition), small_segments()) {
            for n in 0..14 {
                let submitted = submit(&log, 1, vec![batch(&record(n))]);
                // Wait for each record, so that every run performs the same disk operations.
                let submitted = submitted.ok().inspect(|_| {
                    let (sender, flushed) = mpsc::channel();
                    let done = Box::new(move |result| drop(sender.send(result)));
                    if log.save_vote(Default::default(), done).is_ok() {
                        let _ = flushed.recv();
                    }
                });
                of_partition.push(submitted);
                if n % 5 == 4 {
                    let _ = store.checkpoint();
                }
            }
        }
        outcomes.push(of_partition);
    }
    outcomes
}

/// Returns the number of acknowledged records in a partition. They must come first, because nothing
/// is acknowledged after a failure.
fn acknowledged(outcomes: Outcomes) -> usize {
    let answers: Vec<bool> = outcomes
        .into_iter()
        .map(|done| done.is_some_and(|done| matches!(done.recv(), Ok(Ok(())))))
        .collect();
    let count = answers.iter().take_while(|ok| **ok).count();
    assert!(
        !answers[count..].contains(&true),
        "acknowledged after a failure"
    );
    count
}

fn run_with_fault(plan: impl FnOnce(&FaultyDisk)) -> Option<StorageFailure> {
    let disk = FaultyDisk::new(3);
    let store = open(&disk);
    plan(&disk);
    let outcomes = run_workload(&store);
    let failure = store.failure();
    let acknowledged: Vec<usize> = outcomes.into_iter().map(acknowledged).collect();
    if failure.is_some() {
        assert!(
            store.checkpoint().is_err(),
            "a checkpoint succeeded after a failure"
        );
    }
    let fork = disk.fork(4);
    fork.crash();
    drop(store);
    let store = open(&fork);
    for (partition, acknowledged) in (0..).zip(acknowledged) {
        let Some(log) = store.partition(key(partition)) else {
            assert_eq!(acknowledged, 0);
            continue;
        };
        let found = values(&log).unwrap();
        assert!(
            found.len() >= acknowledged,
            "{acknowledged} acknowledged, {} found",
            found.len()
        );
        let expected: Vec<_> = (0..found.len() as u64).map(record).collect();
        assert!(found == expected);
    }
    failure
}

#[test]
fn failed_writes_lose_no_acknowledged_records() {
    let failures = (1..400)
        .step_by(3)
        .filter_map(|n| run_with_fault(|disk| disk.fail_write_at(n)));
    assert!(failures.count() > 20);
}

#[test]
fn failed_syncs_lose_no_acknowledged_records() {
    let failures = (1..200)
        .step_by(2)
        .filter_map(|n| run_with_fault(|disk| disk.fail_sync_at(n)));
    assert!(failures.count() > 20);
}

#[test]
fn power_loss_after_a_restart_does_not_undo_what_the_recovery_found() {
    for n in 1..70 {
        let disk = FaultyDisk::new(n);
        let store = open(&disk);
        disk.fail_sync_at(n);
        run_workload(&store);
        // The process is killed, and the page cache survives.
        let restarted = disk.fork(n);
        drop(store);
        let store = open(&restarted);
        let Some(log) = store.partition(key(0)) else {
            continue;
        };
        append(&log, 1, b"after the restart");
        let crashed = restarted.fork(n);
        crashed.crash();
        let store = open(&crashed);
        let found = values(&store.partition(key(0)).unwrap());
        assert!(found.unwrap() == values(&log).unwrap(), "sync {n}");
    }
}

#[test]
fn handle_of_a_dropped_store_cannot_write() {
    let disk = FaultyDisk::new(1);
    let first = open(&disk);
    let log = first.create_partition(key(0), small_segments()).unwrap();
    append(&log, 1, b"kept");
    drop(first);
    let second = open(&disk);
    assert!(submit(&log, 1, vec![batch(b"late")]).is_err());
    assert!(log.truncate_after(Some(LogId::new(1, 0))).is_err());
    assert!(log.reserve(10).is_err());
    assert_eq!(
        values(&second.partition(key(0)).unwrap()).unwrap(),
        [b"kept"]
    );
}
