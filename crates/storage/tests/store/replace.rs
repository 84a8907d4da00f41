//! A damaged log is replaced by another replica's log if no replica has the original data. It is
//! replaced completely or not at all, and only by a log that contains everything that this replica
//! has acknowledged.

use std::sync::{Arc, mpsc};

use bytes::Bytes;
use quipu_model::{LogId, NodeId, Offset, Term, Vote};
use quipu_storage::{
    PartitionLog, RepairError, ReserveError, Store,
    inspect::verify,
    io::{Disk, FaultyDisk},
};

use super::{
    log_transfer::full_manifest,
    repair::{donor, file, replica, segments},
    support::*,
};

pub(super) const LEADER: Vote = Vote {
    term: Term::new(6),
    node: NodeId::new(2),
    committed: true,
};

/// Replaces a damaged log by another one, and returns the number of copied bytes.
pub(super) fn replace(log: &Arc<PartitionLog>, other: &PartitionLog) -> Result<u64, RepairError> {
    let damaged = log.damaged().expect("the partition is damaged");
    let mut incoming = damaged.start_transfer(full_manifest(other))?;
    let mut copied = 0;
    while let Some((next, up_to)) = incoming.next_range() {
        let read = other.read_for_transfer(next, 1500, up_to).unwrap();
        incoming.append(&read.bytes)?;
        copied += read.bytes.len() as u64;
    }
    let members = Some((LogId::new(1, 0), Bytes::from_static(b"members")));
    let still = damaged.replace(&incoming, members, LEADER)?;
    assert!(still.is_none(), "{still:?}");
    Ok(copied)
}

/// Opens a replica, and detects its damage by reading it.
pub(super) fn open_corrupt(disk: &FaultyDisk) -> (Store, Arc<PartitionLog>) {
    let (store, _) = try_open(disk).unwrap();
    let log = store.partition(key(0)).unwrap();
    assert!(values(&log).is_err() && log.damage().is_some());
    (store, log)
}

/// Returns another replica that has deleted all records before the third segment.
fn trimmed(original: &FaultyDisk) -> (Store, Arc<PartitionLog>) {
    let (store, log) = donor(original);
    let third = file(original, 2, "log");
    let base = third.rsplit('/').next().unwrap()[..20].parse().unwrap();
    log.trim(Offset::new(base)).unwrap();
    (store, log)
}

pub(super) fn assert_replaced(store: Store, disk: &FaultyDisk, other: &PartitionLog, what: &str) {
    let log = store.partition(key(0)).unwrap();
    assert!(log.damage().is_none(), "{what}");
    assert_eq!(values(&log).unwrap(), values(other).unwrap(), "{what}");
    let (here, there) = (log.state(), other.state());
    assert_eq!(
        (here.start_offset, here.end_offset, here.last),
        (there.start_offset, there.end_offset, there.last),
        "{what}"
    );
    append(&log, 7, b"more");
    store.checkpoint().unwrap();
    store.close().unwrap();
    let problems = verify(&(Arc::new(disk.clone()) as _)).unwrap().problems;
    assert!(problems.is_empty(), "{what}: {problems:?}");
    let store = open(disk);
    let log = store.partition(key(0)).unwrap();
    let expected = values(other).unwrap().len() + 1;
    assert_eq!(values(&log).unwrap().len(), expected, "{what}");
    store.close().unwrap();
}

#[test]
fn replacing_a_log_copies_only_missing_segments() {
    let (original, _) = replica();
    let (_trimming, other) = trimmed(&original);
    let newest = segments(&original) - 1;
    let (begins, end) = {
        let base = file(&original, newest, "log");
        let base = base.rsplit('/').next().unwrap()[..20].parse().unwrap();
        (Offset::new(base), other.state().end_offset)
    };
    let unsealed = other
        .read_for_transfer(begins, 1 << 20, end)
        .unwrap()
        .bytes
        .len() as u64;
    let flip = |numbers: &'static [usize], extension: &'static str| {
        move |disk: &FaultyDisk| {
            for number in numbers {
                disk.flip_bit(file(disk, *number, extension), 60, 1);
            }
        }
    };
    let remove = |disk: &FaultyDisk| {
        let log = file(disk, 0, "log");
        disk.remove_file(log.as_ref()).unwrap();
    };
    type Damage = Box<dyn Fn(&FaultyDisk)>;
    let damages: [(&str, Damage, u64); 4] = [
        ("deleted at source", Box::new(flip(&[0], "log")), 0),
        ("a seal", Box::new(flip(&[1], "seal")), 0),
        ("no file", Box::new(remove), 0),
        // The second segment exists on the other replica. Its damage is not detected yet, but it is
        // copied, too.
        ("two", Box::new(flip(&[0, 3], "log")), 4096),
    ];
    for (what, damage, more) in damages {
        let disk = original.fork(3);
        damage(&disk);
        let (store, log) = open_corrupt(&disk);
        let copied = replace(&log, &other).unwrap();
        assert!(
            copied >= unsealed && copied <= unsealed + more,
            "{what}: {copied} of {unsealed}"
        );
        drop(log);
        assert_replaced(store, &disk, &other, what);
    }
}

#[test]
fn crash_during_replacement_leaves_old_or_new_log() {
    let (original, _) = replica();
    let (_trimming, other) = trimmed(&original);
    for failing in 1.. {
        let disk = original.fork(failing);
        disk.flip_bit(file(&disk, 0, "log"), 300, 1);
        disk.flip_bit(file(&disk, 3, "log"), 300, 1);
        let (store, log) = open_corrupt(&disk);
        let is_complete = has_fewer_syncs(&disk, failing, || replace(&log, &other));
        drop((store, log));
        let crashed = disk.fork(failing + 1);
        crashed.crash();
        let (store, _) = try_open(&crashed).unwrap();
        let log = store.partition(key(0)).unwrap();
        let what = format!("sync {failing}");
        match values(&log) {
            Ok(_) => assert_eq!(log.state().start_offset, other.state().start_offset),
            Err(_) => drop(replace(&log, &other).unwrap()),
        }
        drop(log);
        assert_replaced(store, &crashed, &other, &what);
        if is_complete {
            assert!(failing > 3);
            break;
        }
    }
}

#[test]
fn shorter_log_cannot_replace_this_one() {
    let (original, _) = replica();
    let (_trimming, other) = trimmed(&original);
    let disk = original.fork(3);
    let (store, log) = {
        let store = open(&disk);
        let log = store.partition(key(0)).unwrap();
        for n in 0..3 {
            append(&log, 3, &value(100 + n, 500));
        }
        store.close().unwrap();
        disk.flip_bit(file(&disk, 0, "log"), 300, 1);
        open_corrupt(&disk)
    };
    let behind = |refused: Result<u64, RepairError>| {
        assert!(
            matches!(refused, Err(RepairError::SourceBehind { .. })),
            "{refused:?}"
        );
        assert!(log.damage().is_some());
    };
    behind(replace(&log, &other));
    append(&other, 3, &value(100, 500));
    behind(replace(&log, &other));
    // An entry that is committed in a later term proves that the leader of that term had everything
    // that this replica helped to commit.
    append(&other, 4, &value(200, 500));
    replace(&log, &other).unwrap();
    drop(log);
    assert_replaced(store, &disk, &other, "a later term");
}

#[test]
fn replaced_log_keeps_its_vote() {
    let (original, _) = replica();
    let (_trimming, other) = trimmed(&original);
    let of = |term, node, committed| Vote {
        term: Term::new(term),
        node: NodeId::new(node),
        committed,
    };
    for (promised, then) in [
        (of(5, 1, true), LEADER),
        (of(6, 3, false), LEADER),
        (LEADER, LEADER),
        (of(7, 3, false), of(7, 3, false)),
    ] {
        let disk = original.fork(3);
        let store = open(&disk);
        let (sender, done) = mpsc::channel();
        let on_saved = Box::new(move |result| drop(sender.send(result)));
        let log = store.partition(key(0)).unwrap();
        log.save_vote(promised, on_saved).unwrap();
        done.recv().unwrap().unwrap();
        disk.flip_bit(file(&disk, 0, "log"), 300, 1);
        assert!(values(&log).is_err());
        replace(&log, &other).unwrap();
        assert_eq!(log.vote(), Some(then));
        drop((log, store));
        let crashed = disk.fork(4);
        crashed.crash();
        let store = open(&crashed);
        let log = store.partition(key(0)).unwrap();
        assert_eq!(log.vote(), Some(then));
        assert_eq!(values(&log).unwrap(), values(&other).unwrap());
    }
}

/// Returns the disk of a crash whose replay must truncate a damaged segment, and the disk of a
/// replica that has only the first of the entries after that truncation.
pub(super) fn crash_with_unreplayed_records(
    original: &FaultyDisk,
    vote: Vote,
) -> (FaultyDisk, FaultyDisk) {
    let store = open(original);
    let log = store.partition(key(0)).unwrap();
    let active = segments(original) - 1;
    let last = log.state().last.unwrap();
    append(&log, last.term.get(), b"uncommitted");
    store.checkpoint().unwrap();
    log.truncate_after(Some(last)).unwrap();
    append(&log, 6, b"first");
    let behind = original.fork(4);
    log.save_vote(vote, Box::new(drop)).unwrap();
    append(&log, 6, b"second");
    let crashed = original.fork(3);
    crashed.crash();
    crashed.break_sector(file(&crashed, active, "log"), 0);
    (crashed, behind)
}

#[test]
fn a_log_that_cannot_be_replayed_is_replaced_without_a_loss() {
    let vote = Vote {
        term: Term::new(9),
        ..LEADER
    };
    for crashes_afterwards in [false, true] {
        let (original, _) = replica();
        let (mut disk, behind) = crash_with_unreplayed_records(&original, vote);
        let ((_whole, whole), (_behind, behind)) = (donor(&original), donor(&behind));
        let (mut store, log) = open_corrupt(&disk);
        let in_place = log.damaged().unwrap().examine();
        assert!(
            matches!(in_place, Err(RepairError::NotRepairable { .. })),
            "{in_place:?}"
        );
        let early = replace(&log, &behind);
        assert!(
            matches!(early, Err(RepairError::SourceBehind { .. })),
            "{early:?}"
        );
        replace(&log, &whole).unwrap();
        if crashes_afterwards {
            disk = disk.fork(5);
            disk.crash();
            store = open(&disk);
        }
        assert_eq!(store.partition(key(0)).unwrap().vote(), Some(vote));

        let neighbour = store.create_partition(key(1), small_segments()).unwrap();
        (0..20).for_each(|n| append(&neighbour, 1, &value(n, 500)));
        neighbour.trim(Offset::new(15)).unwrap();
        store.checkpoint().unwrap();
        assert!(!neighbour.has_obsolete_files());
        assert_replaced(store, &disk, &whole, "an unreplayed log");
    }
}

#[test]
fn a_log_whose_records_cannot_be_set_aside_names_itself_when_its_neighbours_lack_room() {
    let (original, _) = replica();
    let (disk, _) = crash_with_unreplayed_records(&original, LEADER);
    // The first start takes the space that a replay needs.
    drop(open_corrupt(&disk));
    disk.set_capacity(0);
    let (store, log) = open_corrupt(&disk);
    disk.set_capacity(u64::MAX);
    let neighbour = store.create_partition(key(1), small_segments()).unwrap();
    let refusal = || {
        store.checkpoint().unwrap();
        neighbour.reserve(small_store().wal_max_bytes).unwrap_err()
    };
    let held = refusal();
    assert!(matches!(held, ReserveError::DiskFull { .. }), "{held}");
    let name = format!("the damaged partition {}", key(0));
    assert!(held.to_string().contains(&name), "{held}");

    let (_whole, whole) = donor(&original);
    replace(&log, &whole).unwrap();
    assert!(matches!(refusal(), ReserveError::Busy));
}
