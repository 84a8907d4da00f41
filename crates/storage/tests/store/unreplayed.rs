//! The records that damage keeps out of a log are set aside. The other partitions go on, and the
//! records return with the damaged file.

use std::sync::Arc;

use quipu_model::{Offset, Position, Term, Vote};
use quipu_storage::{
    PartitionLog, RepairError, Store,
    inspect::{DumpItem, dump, verify},
    io::{Disk, FaultyDisk, OpenMode},
};

use super::{
    repair::{assert_whole, donor, file, replica, segments},
    replace::{LEADER, assert_replaced, crash_with_unreplayed_records, open_corrupt, replace},
    support::*,
};

const VOTE: Vote = Vote {
    term: Term::new(9),
    ..LEADER
};

/// A disk after a crash, with an unreadable first sector in a segment that the replay needs.
struct Damaged {
    disk: FaultyDisk,
    segment: String,
    /// The same disk without the crash and the damage.
    original: FaultyDisk,
    /// A replica that lacks the last record.
    behind: FaultyDisk,
}

impl Damaged {
    fn new() -> Self {
        let (original, _) = replica();
        let segment = file(&original, segments(&original) - 1, "log");
        let (disk, behind) = crash_with_unreplayed_records(&original, VOTE);
        Self {
            disk,
            segment,
            original,
            behind,
        }
    }

    fn acknowledged(&self) -> Vec<Vec<u8>> {
        values(&donor(&self.original).1).unwrap()
    }

    /// Starts the node, lets a neighbour work, and crashes.
    fn run_neighbour(&mut self) {
        let (store, _) = open_corrupt(&self.disk);
        assert_neighbour_goes_on(&store, &self.disk);
        self.disk = crashed(&self.disk);
    }
}

fn crashed(disk: &FaultyDisk) -> FaultyDisk {
    let crashed = disk.fork(7);
    crashed.crash();
    crashed
}

/// Makes a broken first sector readable again.
fn restore(disk: &FaultyDisk, segment: &str) {
    let bytes = disk.file_bytes(segment).unwrap();
    let file = disk.open(segment.as_ref(), OpenMode::Write).unwrap();
    file.write_at(Position::new(0), &[&bytes]).unwrap();
    file.sync().unwrap();
}

fn set_aside(number: u32) -> String {
    format!("{}/unreplayed.{number}", dir(0))
}

/// Fills several files of the write-ahead log, and checks that a checkpoint frees them and the
/// deleted segments.
fn assert_neighbour_goes_on(store: &Store, disk: &FaultyDisk) {
    let neighbour = store.create_partition(key(1), small_segments()).unwrap();
    (0..100).for_each(|n| append(&neighbour, 1, &value(n, 500)));
    neighbour.trim(neighbour.state().end_offset).unwrap();
    store.checkpoint().unwrap();
    assert!(!neighbour.has_obsolete_files());
    let (_store, report) = try_open(&crashed(disk)).unwrap();
    assert!(report.bytes_replayed < 500, "{report:?}");
}

fn assert_only_replaceable(log: &Arc<PartitionLog>, behind: &FaultyDisk) {
    let in_place = log.damaged().unwrap().examine();
    assert!(
        matches!(in_place, Err(RepairError::NotRepairable { .. })),
        "{in_place:?}"
    );
    let early = replace(log, &donor(behind).1);
    assert!(
        matches!(early, Err(RepairError::SourceBehind { .. })),
        "{early:?}"
    );
    assert_eq!(log.vote(), Some(VOTE));
}

#[test]
fn neighbours_go_on_and_a_restored_file_brings_all_records_back() {
    let mut damaged = Damaged::new();
    (0..3).for_each(|_| damaged.run_neighbour());
    let (store, log) = open_corrupt(&damaged.disk);
    assert_only_replaceable(&log, &damaged.behind);
    store.close().unwrap();
    let disk = &damaged.disk;
    assert!(!disk.exists(set_aside(2).as_ref()));
    let mut kinds = Vec::new();
    let mut note = |item| {
        if let DumpItem::WalRecord { kind, .. } = item {
            kinds.push(kind);
        }
    };
    dump(disk, set_aside(1).as_ref(), &mut note).unwrap();
    assert_eq!(kinds, ["truncate", "batch", "batch"]);
    let (torn, mut batches) = (disk.fork(1), 0);
    torn.flip_bit(set_aside(1), 100, 1);
    let mut count = |item| batches += usize::from(matches!(item, DumpItem::Batch { .. }));
    dump(&torn, set_aside(1).as_ref(), &mut count).unwrap_err();
    assert_eq!(batches, 2, "the batches follow a damaged record");

    restore(disk, &damaged.segment);
    let problems = verify(&(Arc::new(disk.clone()) as _)).unwrap().problems;
    assert_eq!(problems.len(), 1, "{problems:?}");
    // The file must outlast a start without a checkpoint.
    drop(open(disk));
    let disk = crashed(disk);
    let store = open(&disk);
    assert_eq!(store.partition(key(0)).unwrap().vote(), Some(VOTE));
    store.checkpoint().unwrap();
    assert!(!disk.exists(set_aside(1).as_ref()));
    let log = store.partition(key(0)).unwrap();
    assert!(values(&log).unwrap() == damaged.acknowledged());
    store.close().unwrap();
    let problems = verify(&(Arc::new(disk.clone()) as _)).unwrap().problems;
    assert!(problems.is_empty(), "{problems:?}");
}

#[test]
fn a_crash_while_records_are_set_aside_loses_none() {
    let damaged = Damaged::new();
    let acknowledged = damaged.acknowledged();
    for failing in 1.. {
        let disk = damaged.disk.fork(failing);
        let is_complete = has_fewer_syncs(&disk, failing, || {
            let (store, _) = try_open(&disk).map_err(|error| error.to_string())?;
            store.checkpoint().map_err(|error| error.to_string())
        });
        let disk = crashed(&disk);
        open_corrupt(&disk).0.close().unwrap();
        restore(&disk, &damaged.segment);
        let store = open(&disk);
        let found = values(&store.partition(key(0)).unwrap()).unwrap();
        assert!(found == acknowledged, "sync {failing}");
        if is_complete {
            assert!(failing > 4);
            break;
        }
    }
}

#[test]
fn damage_that_returns_before_a_checkpoint_keeps_old_and_new_records() {
    let mut damaged = Damaged::new();
    damaged.run_neighbour();
    restore(&damaged.disk, &damaged.segment);
    let store = open(&damaged.disk);
    append(&store.partition(key(0)).unwrap(), 9, b"third");
    damaged.disk = crashed(&damaged.disk);
    damaged.disk.break_sector(&damaged.segment, 0);
    (0..2).for_each(|_| damaged.run_neighbour());

    restore(&damaged.disk, &damaged.segment);
    let store = open(&damaged.disk);
    let mut expected = damaged.acknowledged();
    expected.push(b"third".to_vec());
    assert!(values(&store.partition(key(0)).unwrap()).unwrap() == expected);
}

#[test]
fn lost_records_keep_their_partition_closed_until_a_whole_log_replaces_it() {
    type Loss = fn(&FaultyDisk, &str);
    let losses: [(&str, Loss); 4] = [
        ("none", |_, _| ()),
        ("removed", |disk, path| {
            disk.remove_file(path.as_ref()).unwrap();
            disk.sync_dir(dir(0).as_ref()).unwrap();
        }),
        ("a bit", |disk, path| disk.flip_bit(path, 200, 1)),
        ("a sector", |disk, path| disk.break_sector(path, 200)),
    ];
    for (what, lose) in losses {
        for crashes_afterwards in [false, true] {
            let mut damaged = Damaged::new();
            damaged.run_neighbour();
            lose(&damaged.disk, &set_aside(1));
            if what != "none" {
                restore(&damaged.disk, &damaged.segment);
            }
            damaged.run_neighbour();

            let (mut store, log) = open_corrupt(&damaged.disk);
            assert_only_replaceable(&log, &damaged.behind);
            let (_whole, whole) = donor(&damaged.original);
            replace(&log, &whole).unwrap();
            let mut disk = damaged.disk;
            if crashes_afterwards {
                disk = crashed(&disk);
                store = open(&disk);
            }
            assert_eq!(store.partition(key(0)).unwrap().vote(), Some(VOTE));
            assert_replaced(store, &disk, &whole, what);
            assert!(!disk.exists(set_aside(1).as_ref()), "{what}");
        }
    }
}

#[test]
fn a_partition_that_no_checkpoint_knows_keeps_its_records() {
    let disk = FaultyDisk::new(1);
    let store = open(&disk);
    let log = store.create_partition(key(0), small_segments()).unwrap();
    // The replay does not write a referenced batch, so its sector stays broken. It reads the batch
    // for the producers that outlast the trim.
    let written: Vec<_> = (0..5).map(|n| value(n, 1900)).collect();
    written[..4].iter().for_each(|it| append(&log, 1, it));
    log.trim(Offset::new(2)).unwrap();
    append(&log, 1, &written[4]);
    let (disk, segment) = (crashed(&disk), file(&disk, 0, "log"));
    disk.break_sector(&segment, 0);

    let (store, log) = open_corrupt(&disk);
    assert_eq!(log.state().end_offset, Offset::new(4));
    assert_neighbour_goes_on(&store, &disk);
    store.close().unwrap();
    assert!(disk.exists(set_aside(1).as_ref()));
    restore(&disk, &segment);
    assert_whole(open(&disk), &disk, &written[2..], "a new partition");
}

#[test]
fn a_recreated_partition_gets_no_records_that_were_set_aside() {
    let mut damaged = Damaged::new();
    damaged.run_neighbour();
    let (store, _) = open_corrupt(&damaged.disk);
    store.remove_partition(key(0)).unwrap();
    let log = store.create_partition(key(0), small_segments()).unwrap();
    append(&log, 1, b"new");
    let disk = crashed(&damaged.disk);
    assert_whole(open(&disk), &disk, &[b"new".to_vec()], "recreated");
}
