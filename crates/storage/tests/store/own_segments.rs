//! A copy keeps the committed records of its target, wherever the segments of the two logs begin.

use std::sync::Arc;

use quipu_model::{Offset, ProducerEpoch, ProducerId, Sequence, TimestampMs};
use quipu_storage::{
    LogTransfer, PartitionLog, Store,
    io::{Disk, FaultyDisk},
};

use super::{
    log_transfer::{copy, full_manifest, install},
    support::*,
};

const RECORDS: u64 = 60;
const COMMITTED: u64 = 50;

/// Returns a log with four records in a segment, and `first` in the first one. Each record has its
/// own producer.
fn filled(disk: &FaultyDisk, records: u64, first: u64) -> (Store, Arc<PartitionLog>) {
    let store = open(disk);
    let log = store.create_partition(key(0), small_segments()).unwrap();
    for n in 0..records {
        if n == first {
            log.roll_if_due(TimestampMs::new(i64::MAX)).unwrap();
        }
        let batch = batch(&value(n, 900)).with_producer(
            ProducerId::new(n as i64),
            ProducerEpoch::new(0),
            Sequence::new(0),
        );
        submit(&log, 2, vec![batch])
            .unwrap()
            .recv()
            .unwrap()
            .unwrap();
    }
    store.checkpoint().unwrap();
    (store, log)
}

#[test]
fn a_copy_fetches_only_the_segments_at_the_end_of_its_target() {
    for (first, start) in (1..=4).flat_map(|first| [0, 8, 11, 46].map(|start| (first, start))) {
        let what = format!("{first} in the first segment, from {start}");
        let (_source, from) = filled(&FaultyDisk::new(1), RECORDS, 4);
        let batch_bytes = from.state().size_bytes / RECORDS;
        from.trim(Offset::new(start)).unwrap();
        let disk = FaultyDisk::new(2);
        let (store, log) = filled(&disk, COMMITTED, first);
        (0..8).for_each(|_| append(&log, 3, &value(99, 900)));
        store.checkpoint().unwrap();

        let manifest = log.with_own_segments(full_manifest(&from), Offset::new(COMMITTED));
        let mut transfer = LogTransfer::open(Arc::clone(&log), manifest).unwrap();
        let copied = copy(&from, &mut transfer, usize::MAX).unwrap() as u64 / batch_bytes;
        assert!(copied < RECORDS - COMMITTED + 8, "{what}: {copied} batches");
        install(&log, &transfer).unwrap().unwrap();

        let crashed = disk.fork(3);
        crashed.crash();
        // Without these files, a start rebuilds the producers from the beginning of the log.
        for name in crashed.list(dir(0).as_ref()).unwrap() {
            if name.ends_with(".producers") {
                crashed
                    .remove_file(format!("{}/{name}", dir(0)).as_ref())
                    .unwrap();
            }
        }
        let reopened = open(&crashed);
        for log in [log, reopened.partition(key(0)).unwrap()] {
            assert!(values(&log).unwrap() == values(&from).unwrap(), "{what}");
            for producer in (0..RECORDS as i64).map(ProducerId::new) {
                assert_eq!(
                    log.producer_entry(producer),
                    from.producer_entry(producer),
                    "{what}"
                );
            }
        }
    }
}

#[test]
fn a_copy_keeps_no_segment_if_compaction_has_shortened_the_first_one_of_its_source() {
    let (_source, from) = filled(&FaultyDisk::new(1), RECORDS, 4);
    let (_store, log) = filled(&FaultyDisk::new(2), COMMITTED, 3);
    let mut compacted = full_manifest(&from);
    compacted.segments[0].bytes /= 2;
    assert_eq!(
        log.with_own_segments(compacted.clone(), Offset::new(COMMITTED)),
        compacted
    );
}
