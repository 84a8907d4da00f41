//! A sector that cannot be read is damage of its partition, whichever path meets it.

use std::sync::Arc;

use quipu_model::{Offset, RaftIndex, TimestampMs};
use quipu_storage::{
    LogTransfer, PartitionLog, ReadError,
    io::{Disk, FaultyDisk},
};

use super::{
    log_transfer::full_manifest,
    repair::{damage_and_repair, donor, file, replica, segments},
    support::*,
};

#[test]
fn a_bad_sector_is_repaired_in_a_running_store_and_after_a_start() {
    let (original, expected) = replica();
    let active = segments(&original) - 1;
    for (segment, while_open) in [(0, true), (0, false), (active, true), (active, false)] {
        for byte in [0, 300, 1200] {
            let path = file(&original, segment, "log");
            let what = format!("{path} at {byte}, while open: {while_open}");
            let damage = |disk: &FaultyDisk| disk.break_sector(&path, byte);
            damage_and_repair(&original, &expected, damage, while_open, &what);
        }
    }
}

#[test]
fn each_kind_of_read_reports_a_bad_sector_as_damage() {
    const END: Offset = Offset::new(5);
    let reads: [fn(&PartitionLog) -> Option<ReadError>; 5] = [
        |log| log.read(Offset::ZERO, 4096, END).err(),
        |log| log.read_for_transfer(Offset::ZERO, 4096, END).err(),
        |log| log.read_for_repair(Offset::ZERO, 4096).err(),
        |log| log.offset_for_timestamp(TimestampMs::new(0), END).err(),
        |log| {
            log.entries(RaftIndex::new(0), RaftIndex::new(5), 4096)
                .err()
        },
    ];
    let (disk, _) = replica();
    disk.break_sector(file(&disk, 0, "log"), 300);
    for (number, read) in reads.into_iter().enumerate() {
        let (store, log) = donor(&disk);
        let error = read(&log);
        assert!(
            matches!(error, Some(ReadError::Damaged(_))),
            "read {number}: {error:?}"
        );
        assert!(store.failure().is_none(), "read {number}");
    }
}

#[test]
fn an_unreadable_index_is_rebuilt() {
    let (disk, expected) = replica();
    disk.break_sector(file(&disk, 0, "index"), 0);
    let (_store, log) = donor(&disk);
    assert_eq!(values(&log).unwrap(), expected);
}

#[test]
fn an_unreadable_part_of_an_interrupted_copy_is_copied_again() {
    let (_source, from) = donor(&replica().0);
    let disk = FaultyDisk::new(2);
    let store = open(&disk);
    let log = store.create_partition(key(0), small_segments()).unwrap();
    let begin = || LogTransfer::open(Arc::clone(&log), full_manifest(&from)).unwrap();
    let mut transfer = begin();
    let (next, up_to) = transfer.next_range().unwrap();
    let first_batch = from.read_for_transfer(next, 1, up_to).unwrap();
    transfer.append(&first_batch.bytes).unwrap();
    let incoming = format!("{}/incoming", dir(0));
    let names = disk.list(incoming.as_ref()).unwrap();
    disk.break_sector(format!("{incoming}/{}", names[0]), 100);
    assert_eq!(begin().next_range(), Some((next, up_to)));
}
