//! A partition whose directory was removed is repaired, and disturbs no other partition.

use quipu_model::Offset;
use quipu_storage::io::Disk;

use super::{
    repair::{assert_whole, donor, repair, replica},
    support::*,
};

#[test]
fn a_partition_without_its_directory_keeps_its_state_and_is_repaired() {
    // The write-ahead log has small batches, and only references to large ones.
    for unsaved in [
        &[][..],
        &[500; 12],
        &[2000; 5],
        &[500, 2000, 500, 2000, 500],
    ] {
        for (trimmed, restarts) in [(0, 0), (0, 1), (10, 0), (10, 1)] {
            let what = format!("{unsaved:?}, {trimmed} trimmed, {restarts} restarts");
            let (original, _) = replica();
            let source = open(&original);
            let whole = source.partition(key(0)).unwrap();
            source.checkpoint().unwrap();
            unsaved
                .iter()
                .for_each(|len| append(&whole, 4, &value(7, *len)));
            whole.trim(Offset::new(trimmed)).unwrap();
            flush(&whole);
            let disk = original.fork(3);
            disk.crash();
            disk.remove_dir_all(dir(0).as_ref()).unwrap();
            for _ in 0..restarts {
                try_open(&disk).unwrap().0.close().unwrap();
            }

            let (store, report) = try_open(&disk).unwrap();
            let log = store.partition(key(0)).unwrap();
            assert_eq!(report.damaged.len(), 1, "{what}");
            assert_eq!(log.state().last, whole.state().last, "{what}");
            // A repair needs the whole first segment.
            let (_untrimmed, first) = donor(&replica().0);
            repair(&log, &[&whole, &first]).expect(&what);
            assert_whole(store, &disk, &values(&whole).unwrap(), &what);
        }
    }
}

#[test]
fn other_partitions_free_their_files_while_a_directory_is_missing() {
    let (disk, _) = replica();
    disk.remove_dir_all(dir(0).as_ref()).unwrap();
    let (store, _) = try_open(&disk).unwrap();
    let other = store.create_partition(key(1), small_segments()).unwrap();
    (0..20).for_each(|n| append(&other, 1, &value(n, 500)));
    other.trim(Offset::new(15)).unwrap();
    store.checkpoint().unwrap();
    assert!(!other.has_obsolete_files());
}
