//! A corrupt compacted partition is repaired with the data of a replica that has compacted it in
//! the same way, even if batches are missing. Otherwise, it is replaced by the log of another
//! replica.

use std::sync::Arc;

use quipu_model::{NodeId, Term, TimestampMs, Vote};
use quipu_storage::{
    PartitionLog, ReadError, RepairError, Store, StoreConfig, UnrecoveredStore,
    io::{Disk, FaultyDisk, ManualClock},
};

use super::{
    crash_points::{compact_twice, fill},
    harness::{Harness, KEY, START_MS},
};

pub(crate) const DIR: &str = "topics/07070707-0707-0707-0707-070707070707/3";

/// Returns the log files of compacted segments. Their names contain a generation.
fn compacted(disk: &FaultyDisk) -> Vec<String> {
    let names = disk.list(DIR.as_ref()).unwrap();
    let is_compacted = |name: &String| {
        let stem = name.strip_suffix(".log");
        stem.is_some_and(|stem| stem.split('-').nth(2).is_some())
    };
    let files = names.into_iter().filter(is_compacted);
    files.map(|name| format!("{DIR}/{name}")).collect()
}

fn open(disk: &FaultyDisk) -> (Store, Arc<PartitionLog>) {
    let clock = Arc::new(ManualClock::new(TimestampMs::new(START_MS)));
    let config = StoreConfig {
        wal_file_bytes: 64 << 10,
        scrub_bytes_per_second: 0,
        compaction_bytes_per_second: 0,
        ..StoreConfig::default()
    };
    let disk = Arc::new(disk.clone()) as Arc<dyn Disk>;
    let opened = UnrecoveredStore::open(disk, clock, config).unwrap();
    let store = opened.recover().unwrap().0;
    let log = store.partition(KEY).unwrap();
    (store, log)
}

fn bytes_of(log: &PartitionLog) -> Result<Vec<u8>, ReadError> {
    let (mut at, end) = (log.state().start_offset, log.state().end_offset);
    let mut bytes = Vec::new();
    while at < end {
        let read = log.read(at, 1 << 20, end)?;
        bytes.extend_from_slice(&read.bytes);
        at = read.next_offset;
    }
    Ok(bytes)
}

/// Repairs a partition with the data of another replica, in small steps.
pub(crate) fn repair(log: &Arc<PartitionLog>, donor: &PartitionLog) {
    let mut damaged = log.damaged().unwrap();
    loop {
        for mut segment_repair in damaged.examine().unwrap() {
            loop {
                while let Some((from, _)) = segment_repair.next_range() {
                    let given = donor.read_for_repair(from, 500).unwrap();
                    segment_repair.append(given.bytes).unwrap();
                }
                if segment_repair.finish().unwrap() {
                    break;
                }
            }
        }
        match damaged.reopen().unwrap() {
            None => return,
            Some(still) => damaged = still,
        }
    }
}

#[test]
fn corrupt_compacted_segment_is_repaired_from_identical_replica() {
    let mut harness = Harness::new(1, 1 << 20);
    fill(&mut harness, 60);
    compact_twice(&mut harness);
    harness.reopen();
    let expected = bytes_of(&harness.log).unwrap();
    let logs = compacted(&harness.disk);
    let mut repaired = 0;
    for log in &logs {
        let len = harness.disk.file_bytes(log).unwrap().len() as u64;
        for (n, at) in (0..len).step_by(700).enumerate() {
            let disk = harness.disk.fork(at + 2);
            disk.flip_bit(log, at, 3);
            // Also damage every second seal. The corrupt range is then found with the checksums of
            // the batches.
            if n % 2 == 1 {
                disk.flip_bit(log.replace(".log", ".seal"), 40, 1);
            }
            let (store, corrupt) = open(&disk);
            if corrupt.damage().is_none() && bytes_of(&corrupt).is_ok() {
                continue;
            }
            repair(&corrupt, &harness.log);
            assert!(bytes_of(&corrupt).unwrap() == expected, "{log} at {at}");
            repaired += 1;
            store.close().unwrap();
        }
    }
    assert!(repaired > logs.len(), "{repaired} of {logs:?}");
}

/// Tries to repair a partition with the batches of another replica.
fn try_repair(log: &Arc<PartitionLog>, donor: &PartitionLog) -> Result<(), RepairError> {
    let damaged = log.damaged().unwrap();
    for mut segment_repair in damaged.examine()? {
        loop {
            while let Some((from, _)) = segment_repair.next_range() {
                let given = donor.read_for_repair(from, 1 << 20).unwrap();
                segment_repair.append(given.bytes)?;
            }
            if segment_repair.finish()? {
                break;
            }
        }
    }
    Ok(())
}

fn replace_log(log: &Arc<PartitionLog>, donor: &PartitionLog) {
    let (damaged, state) = (log.damaged().unwrap(), donor.state());
    let all = donor.manifest(state.last.unwrap(), state.end_offset);
    let mut incoming = damaged.start_transfer(all.unwrap()).unwrap();
    while let Some((from, up_to)) = incoming.next_range() {
        let given = donor.read_for_transfer(from, 500, up_to).unwrap();
        incoming.append(&given.bytes).unwrap();
    }
    let leader = Vote {
        term: Term::new(9),
        node: NodeId::new(2),
        committed: true,
    };
    let still = damaged.replace(&incoming, None, leader).unwrap();
    assert!(still.is_none(), "{still:?}");
}

#[test]
fn log_is_replaced_if_no_replica_compacted_identically() {
    let mut harness = Harness::new(1, 1 << 20);
    fill(&mut harness, 60);
    harness.store.as_ref().unwrap().checkpoint().unwrap();
    let before = harness.disk.fork(7);
    compact_twice(&mut harness);
    harness.reopen();
    let other = bytes_of(&harness.log).unwrap();
    let names = before.list(DIR.as_ref()).unwrap();
    let logs = names
        .iter()
        .filter(|name| name.contains('-') && name.ends_with(".log"));
    // This replica has not compacted its log.
    let mut taken = 0;
    for log in logs {
        let disk = before.fork(taken + 2);
        disk.flip_bit(format!("{DIR}/{log}"), 200, 3);
        let (store, corrupt) = open(&disk);
        let is_found = corrupt.damage().is_some() || bytes_of(&corrupt).is_err();
        // The newest segments are not compacted on the other replica either, so they can be
        // repaired.
        if !is_found || try_repair(&corrupt, &harness.log).is_ok() {
            continue;
        }
        replace_log(&corrupt, &harness.log);
        assert!(bytes_of(&corrupt).unwrap() == other, "{log}");
        store.close().unwrap();
        let (store, corrupt) = open(&disk);
        assert!(
            bytes_of(&corrupt).unwrap() == other,
            "{log} after a restart"
        );
        store.close().unwrap();
        taken += 1;
    }
    assert!(taken > 2, "{taken}");
}
