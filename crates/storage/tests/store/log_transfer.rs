//! Tests of the transfer of another replica's segments: the new log replaces the old one completely
//! or not at all, and an interrupted transfer resumes.

use std::{
    collections::BTreeSet,
    sync::{Arc, mpsc},
};

use bytes::Bytes;
use quipu_model::{LogId, Offset, ProducerEpoch, ProducerId, Sequence, TimestampMs};
use quipu_storage::{
    LogTransfer, LogTransferError, Manifest, PartitionLog, ReadError, StorageFailure, Store,
    io::{Disk, FaultyDisk},
};

use super::support::*;

/// The number of records in the source log.
const RECORDS: u64 = 23;

/// Returns a log with several segments, most of them sealed.
fn source() -> (Store, Arc<PartitionLog>) {
    let store = open(&FaultyDisk::new(1));
    let log = store.create_partition(key(0), small_segments()).unwrap();
    for n in 0..RECORDS {
        let producer = (ProducerId::new(5), ProducerEpoch::new(0));
        let batch = batch(&value(n, 900));
        let batch = batch.with_producer(producer.0, producer.1, Sequence::new(n as i32));
        let done = submit(&log, 2, vec![batch]).unwrap();
        done.recv().unwrap().unwrap();
        if n == RECORDS - 4 {
            store.checkpoint().unwrap();
        }
    }
    assert!(log.state().segments > 4);
    (store, log)
}

pub(super) fn full_manifest(log: &PartitionLog) -> Manifest {
    let state = log.state();
    log.manifest(state.last.unwrap(), state.end_offset).unwrap()
}

/// Copies at most `pieces` ranges, and returns the number of copied bytes.
pub(super) fn copy(
    from: &PartitionLog,
    to: &mut LogTransfer,
    pieces: usize,
) -> Result<usize, LogTransferError> {
    let mut bytes = 0;
    for _ in 0..pieces {
        let Some((next, up_to)) = to.next_range() else {
            break;
        };
        let read = from.read_for_transfer(next, 1500, up_to).unwrap();
        to.append(&read.bytes)?;
        bytes += read.bytes.len();
    }
    Ok(bytes)
}

pub(super) fn install(
    log: &PartitionLog,
    incoming: &LogTransfer,
) -> Option<Result<(), StorageFailure>> {
    let (sender, done) = mpsc::channel();
    let members = Some((LogId::new(2, 0), Bytes::from_static(b"members")));
    let done_with = Box::new(move |result| drop(sender.send(result)));
    log.install(incoming, members, done_with).ok()?;
    done.recv().ok()
}

/// Returns a log that contains a part of the source log, and uncommitted records of its own.
fn lagging_log(disk: &FaultyDisk, source: &PartitionLog) -> (Store, Arc<PartitionLog>) {
    let store = open(disk);
    let log = store.create_partition(key(0), small_segments()).unwrap();
    let mine = values(source).unwrap();
    for value in &mine[..2] {
        append(&log, 2, value);
    }
    append(&log, 3, b"mine alone");
    store.checkpoint().unwrap();
    append(&log, 3, b"and this");
    (store, log)
}

#[test]
fn transferred_log_is_complete_and_writable() {
    let (_source_store, from) = source();
    let disk = FaultyDisk::new(2);
    let (store, log) = lagging_log(&disk, &from);
    let mut manifest = Manifest::decode(full_manifest(&from).encode()).unwrap();
    manifest.recollection = full_manifest(&from).recollection;
    assert_eq!(manifest, full_manifest(&from));
    let mut incoming = LogTransfer::open(Arc::clone(&log), manifest).unwrap();
    copy(&from, &mut incoming, usize::MAX).unwrap();
    install(&log, &incoming).unwrap().unwrap();
    let check = |log: &PartitionLog| {
        assert_eq!(values(log).unwrap(), values(&from).unwrap());
        let (here, there) = (log.state(), from.state());
        assert_eq!((here.last, here.end_offset), (there.last, there.end_offset));
        assert_eq!(here.last_purged, here.last);
        let producer = ProducerId::new(5);
        assert_eq!(log.producer_entry(producer), from.producer_entry(producer));
    };
    check(&log);
    for (reopened, checkpointed) in [(false, false), (true, false), (true, true)] {
        let fork = disk.fork(9);
        if checkpointed {
            store.checkpoint().unwrap();
        }
        if reopened {
            fork.crash();
            let store = open(&fork);
            check(&store.partition(key(0)).unwrap());
        }
    }
    append(&log, 4, b"later");
    store.close().unwrap();
    let store = open(&disk);
    let log = store.partition(key(0)).unwrap();
    let mut all = values(&from).unwrap();
    all.push(b"later".to_vec());
    assert_eq!(values(&log).unwrap(), all);
    assert_eq!(log.state().segments, from.state().segments + 1);
    drop((store, log));
    let disk: Arc<dyn quipu_storage::io::Disk> = Arc::new(disk);
    let report = quipu_storage::inspect::verify(&disk).unwrap();
    assert!(report.problems.is_empty(), "{:?}", report.problems);
}

#[test]
fn transfer_may_end_mid_segment_and_start_after_a_trim() {
    let (_source_store, from) = source();
    from.trim(Offset::new(6)).unwrap();
    for end in [7, 11, 21, RECORDS] {
        let last = LogId::new(2, end - 1);
        let manifest = from.manifest(last, Offset::new(end)).unwrap();
        let (_store, log) = lagging_log(&FaultyDisk::new(2), &from);
        let mut incoming = LogTransfer::open(Arc::clone(&log), manifest).unwrap();
        copy(&from, &mut incoming, usize::MAX).unwrap();
        install(&log, &incoming).unwrap().unwrap();
        let state = log.state();
        assert_eq!(
            (state.start_offset, state.end_offset),
            (Offset::new(6), Offset::new(end))
        );
        assert_eq!(
            values(&log).unwrap(),
            values(&from).unwrap()[..end as usize - 6]
        );
        let tail = log.producer_entry(ProducerId::new(5)).unwrap();
        let newest = tail.batches.last().unwrap().base_offset;
        assert_eq!(newest, Offset::new(end - 1));
    }
    let past = from.manifest(LogId::new(2, 4), Offset::new(5));
    assert!(
        matches!(past, Err(ReadError::OutOfRange { .. })),
        "the offset was trimmed"
    );
}

/// The producer state must be transferred even if retention has deleted the producer's batches on
/// the source.
#[test]
fn producer_state_is_transferred() {
    let store = open(&FaultyDisk::new(1));
    let from = store.create_partition(key(0), small_segments()).unwrap();
    let gone =
        batch(b"gone").with_producer(ProducerId::new(7), ProducerEpoch::new(0), Sequence::new(0));
    submit(&from, 2, vec![gone])
        .unwrap()
        .recv()
        .unwrap()
        .unwrap();
    (1..14).for_each(|n| append(&from, 2, &value(n, 900)));
    store.checkpoint().unwrap();
    let tail = from.producer_entry(ProducerId::new(7));
    for trimmed_to in [6, 14] {
        from.roll_if_due(TimestampMs::new(i64::MAX)).unwrap();
        from.trim(Offset::new(trimmed_to)).unwrap();
        let disk = FaultyDisk::new(2);
        let store = open(&disk);
        let log = store.create_partition(key(0), small_segments()).unwrap();
        let mut incoming = LogTransfer::open(Arc::clone(&log), full_manifest(&from)).unwrap();
        copy(&from, &mut incoming, usize::MAX).unwrap();
        install(&log, &incoming).unwrap().unwrap();
        for checkpointed in [false, true] {
            if checkpointed {
                store.checkpoint().unwrap();
            }
            let fork = disk.fork(9);
            fork.crash();
            let store = open(&fork);
            let log = store.partition(key(0)).unwrap();
            assert_eq!(
                log.producer_entry(ProducerId::new(7)),
                tail,
                "{trimmed_to} {checkpointed}"
            );
            log.trim(Offset::new(10)).unwrap();
            append(&log, 3, b"mine alone");
            log.truncate_after(Some(LogId::new(2, 13))).unwrap();
            assert_eq!(
                log.producer_entry(ProducerId::new(7)),
                tail,
                "truncated, {trimmed_to} {checkpointed}"
            );
        }
    }
    assert_eq!(from.state().segments, 0);
}

#[test]
fn existing_segments_are_not_copied_again() {
    let (_source_store, from) = source();
    let disk = FaultyDisk::new(2);
    let (store, log) = lagging_log(&disk, &from);
    let mut incoming = LogTransfer::open(Arc::clone(&log), full_manifest(&from)).unwrap();
    copy(&from, &mut incoming, usize::MAX).unwrap();
    install(&log, &incoming).unwrap().unwrap();
    store.checkpoint().unwrap();
    append(&from, 5, &value(77, 900));
    let manifest = full_manifest(&from);
    let unsealed = manifest.segments.iter().filter(|s| s.checksum.is_none());
    let unsealed: u64 = unsealed.map(|segment| segment.bytes).sum();
    let mut incoming = LogTransfer::open(Arc::clone(&log), manifest).unwrap();
    let again = copy(&from, &mut incoming, usize::MAX).unwrap();
    assert_eq!(again as u64, unsealed);
    install(&log, &incoming).unwrap().unwrap();
    assert_eq!(values(&log).unwrap(), values(&from).unwrap());
}

#[test]
fn failed_installation_keeps_the_copied_files() {
    let (_source_store, from) = source();
    let disk = FaultyDisk::new(2);
    let (store, log) = lagging_log(&disk, &from);
    let mut incoming = LogTransfer::open(Arc::clone(&log), full_manifest(&from)).unwrap();
    copy(&from, &mut incoming, usize::MAX).unwrap();
    install(&log, &incoming).unwrap().unwrap();
    store.checkpoint().unwrap();
    append(&from, 5, &value(77, 900));
    let mut incoming = LogTransfer::open(Arc::clone(&log), full_manifest(&from)).unwrap();
    copy(&from, &mut incoming, usize::MAX).unwrap();
    let kept = copied(&disk, "log");
    assert!(!kept.is_empty());
    // A segment that was not copied is deleted before the installation.
    log.trim(Offset::new(8)).unwrap();
    assert!(install(&log, &incoming).is_none());
    assert_eq!(copied(&disk, "log"), kept);
    let mut incoming = LogTransfer::open(Arc::clone(&log), full_manifest(&from)).unwrap();
    copy(&from, &mut incoming, usize::MAX).unwrap();
    install(&log, &incoming).unwrap().unwrap();
    assert_eq!(values(&log).unwrap(), values(&from).unwrap());
}

#[test]
fn interrupted_transfer_resumes() {
    let (_source_store, from) = source();
    let whole = from.state().size_bytes as usize;
    let pieces = whole.div_ceil(1000) + 5;
    for stop in 0..pieces {
        for power_lost in [false, true] {
            let disk = FaultyDisk::new(stop as u64);
            let (store, log) = lagging_log(&disk, &from);
            let mut incoming = LogTransfer::open(Arc::clone(&log), full_manifest(&from)).unwrap();
            let first = copy(&from, &mut incoming, stop).unwrap();
            drop((incoming, log));
            let disk = if power_lost {
                let fork = disk.fork(stop as u64);
                fork.crash();
                fork
            } else {
                store.close().unwrap();
                disk
            };
            let store = open(&disk);
            let log = store.partition(key(0)).unwrap();
            assert_eq!(
                log.state().end_offset,
                Offset::new(4),
                "an incomplete transfer was installed"
            );
            let mut incoming = LogTransfer::open(Arc::clone(&log), full_manifest(&from)).unwrap();
            let second = copy(&from, &mut incoming, usize::MAX).unwrap();
            // After a power failure, unsynced data of one segment may be lost.
            let lost = if power_lost { 4096 } else { 0 };
            assert!(
                first + second <= whole + lost,
                "{stop}: {first} + {second} of {whole}"
            );
            install(&log, &incoming).unwrap().unwrap();
            assert_eq!(values(&log).unwrap(), values(&from).unwrap());
        }
    }
}

#[test]
fn a_restarted_transfer_counts_its_segments_before_it_has_checked_them() {
    let (_source_store, from) = source();
    let disk = interrupted_transfer(&from, 14);
    let sealed = copied(&disk, "seal").len() as u64;
    (0..9).for_each(|n| append(&from, 2, &value(n, 900)));
    let store = open(&disk);
    let log = store.partition(key(0)).unwrap();
    let mut incoming = LogTransfer::open(log, full_manifest(&from)).unwrap();
    let counted = incoming.copied_bytes();
    assert!(
        sealed >= 3 && counted > (sealed - 1) * 3000,
        "{counted} in {sealed}"
    );
    let fetched = copy(&from, &mut incoming, usize::MAX).unwrap() as u64;
    assert!(incoming.copied_bytes() <= from.state().size_bytes);
    assert!(incoming.copied_bytes() > fetched);
}

/// Returns the disk of a node that stopped after copying the first ranges.
fn interrupted_transfer(from: &PartitionLog, pieces: usize) -> FaultyDisk {
    let disk = FaultyDisk::new(3);
    let (store, log) = lagging_log(&disk, from);
    let mut incoming = LogTransfer::open(Arc::clone(&log), full_manifest(from)).unwrap();
    copy(from, &mut incoming, pieces).unwrap();
    store.close().unwrap();
    disk
}

/// Returns the copied files with an extension.
fn copied(disk: &FaultyDisk, extension: &str) -> Vec<String> {
    let dir = format!("{}/incoming", dir(0));
    let names = disk.list(dir.as_ref()).unwrap_or_default();
    let extension = format!(".{extension}");
    let named = names.iter().filter(|name| name.ends_with(&extension));
    named.map(|name| format!("{dir}/{name}")).collect()
}

#[test]
fn corrupt_transfer_files_are_copied_again() {
    let (_source_store, from) = source();
    let place = |extension: &str, of: usize| {
        let disk = interrupted_transfer(&from, 8);
        let path = copied(&disk, extension).swap_remove(of);
        (disk, path)
    };
    let segments = copied(&place("log", 0).0, "seal").len();
    assert!(segments >= 2, "{segments} segments are complete");
    for (extension, of) in [
        ("log", 0),
        ("log", 1),
        ("log", segments),
        ("seal", 0),
        ("index", 0),
    ] {
        for byte in [0, 11, 15, 60, 500] {
            let (disk, path) = place(extension, of);
            if byte >= disk.file_bytes(&path).unwrap().len() as u64 {
                continue;
            }
            disk.flip_bit(&path, byte, 1);
            let store = open(&disk);
            let log = store.partition(key(0)).unwrap();
            let mut incoming = LogTransfer::open(Arc::clone(&log), full_manifest(&from)).unwrap();
            // Some corruption is detected only when the segment is complete.
            if copy(&from, &mut incoming, usize::MAX).is_err() {
                copy(&from, &mut incoming, usize::MAX).unwrap();
            }
            install(&log, &incoming).unwrap().unwrap();
            assert_eq!(values(&log).unwrap(), values(&from).unwrap());
            store.close().unwrap();
            let disk: Arc<dyn Disk> = Arc::new(disk);
            let report = quipu_storage::inspect::verify(&disk).unwrap();
            assert!(
                report.problems.is_empty(),
                "{path} {byte}: {:?}",
                report.problems
            );
        }
    }
}

#[test]
fn recovery_removes_only_stale_transfers() {
    let (_source_store, from) = source();
    let disk = interrupted_transfer(&from, 8);
    let store = open(&disk);
    let kept = copied(&disk, "log").len();
    assert!(kept > 1, "the transfer should be kept");
    // The log continues with the missing entries from the leader instead.
    let log = store.partition(key(0)).unwrap();
    for n in 0..RECORDS {
        append(&log, 4, &value(n, 900));
    }
    assert_eq!(copied(&disk, "log").len(), kept);
    store.close().unwrap();
    let store = open(&disk);
    assert!(!disk.exists(format!("{}/incoming", dir(0)).as_ref()));
    let log = store.partition(key(0)).unwrap();
    let mut incoming = LogTransfer::open(Arc::clone(&log), full_manifest(&from)).unwrap();
    copy(&from, &mut incoming, usize::MAX).unwrap();
    install(&log, &incoming).unwrap().unwrap();
    assert_eq!(values(&log).unwrap(), values(&from).unwrap());
}

/// Transfers the log on a disk with a planned fault. Returns whether the installation succeeded,
/// and the end offset of the log after a power failure.
fn after_fault(plan: impl Fn(&FaultyDisk), from: &PartitionLog) -> (bool, u64) {
    let disk = FaultyDisk::new(4);
    let (_store, log) = lagging_log(&disk, from);
    let incoming =
        LogTransfer::open(Arc::clone(&log), full_manifest(from)).and_then(|mut incoming| {
            plan(&disk);
            copy(from, &mut incoming, usize::MAX).map(|_| incoming)
        });
    let installed = incoming.is_ok_and(|incoming| matches!(install(&log, &incoming), Some(Ok(()))));
    let fork = disk.fork(11);
    fork.crash();
    let store = open(&fork);
    let log = store.partition(key(0)).unwrap();
    let end = log.state().end_offset.get();
    let found = values(&log).unwrap();
    let all = values(from).unwrap();
    match end {
        4 => assert_eq!(found[..2], all[..2]),
        _ => assert_eq!(found, all),
    }
    (installed, end)
}

#[test]
fn disk_failure_leaves_old_or_new_log() {
    let (_source_store, from) = source();
    let mut ends = BTreeSet::new();
    for plan in [FaultyDisk::fail_write_at, FaultyDisk::fail_sync_at] {
        for n in 1.. {
            let (installed, end) = after_fault(|disk| plan(disk, n), &from);
            assert!(!installed || end == RECORDS, "an installed log was lost");
            ends.insert((installed, end));
            if installed {
                break;
            }
        }
    }
    assert!(
        ends.contains(&(false, 4)) && ends.contains(&(true, RECORDS)),
        "{ends:?}"
    );
}

#[test]
fn transfer_files_are_rewritten_after_a_failed_sync() {
    let (_source_store, from) = source();
    let mut failed = 0;
    for n in 1.. {
        let disk = FaultyDisk::new(n);
        let (store, log) = lagging_log(&disk, &from);
        let mut incoming = LogTransfer::open(Arc::clone(&log), full_manifest(&from)).unwrap();
        disk.fail_sync_at(n);
        if copy(&from, &mut incoming, usize::MAX).is_ok() {
            // A thread of the store can take the failing sync, so one success is not the end.
            if n > failed + 10 {
                break;
            }
            continue;
        }
        failed += 1;
        // The process restarts and reads the unsynced data from the page cache.
        drop((incoming, log, store));
        let store = open(&disk);
        let log = store.partition(key(0)).unwrap();
        let mut incoming = LogTransfer::open(Arc::clone(&log), full_manifest(&from)).unwrap();
        copy(&from, &mut incoming, usize::MAX).unwrap();
        install(&log, &incoming).unwrap().unwrap();
        drop((incoming, log, store));
        let fork = disk.fork(n);
        fork.crash();
        let log = open(&fork).partition(key(0)).unwrap();
        assert_eq!(values(&log).unwrap(), values(&from).unwrap(), "sync {n}");
    }
    assert!(failed > 10, "{failed}");
}

#[test]
fn full_disk_pauses_a_transfer() {
    let (_source_store, from) = source();
    let mut stopped = 0;
    for room in (0..).step_by(700) {
        let disk = FaultyDisk::new(2);
        let (_store, log) = lagging_log(&disk, &from);
        let used = u64::MAX - disk.free_bytes().unwrap();
        disk.set_capacity(used + room);
        let copied =
            LogTransfer::open(Arc::clone(&log), full_manifest(&from)).and_then(|mut incoming| {
                let copied = copy(&from, &mut incoming, usize::MAX);
                assert_eq!(
                    incoming.is_complete(),
                    copied.is_ok(),
                    "with room for {room}"
                );
                copied
            });
        match copied {
            Ok(_) => break,
            Err(error) => assert!(
                matches!(error, LogTransferError::DiskFull { .. }),
                "{error}"
            ),
        }
        stopped += 1;
        disk.set_capacity(u64::MAX);
        let mut incoming = LogTransfer::open(Arc::clone(&log), full_manifest(&from)).unwrap();
        copy(&from, &mut incoming, usize::MAX).unwrap();
        install(&log, &incoming).unwrap().unwrap();
        assert_eq!(values(&log).unwrap(), values(&from).unwrap());
    }
    assert!(stopped > 10, "{stopped}");
}

#[test]
fn corrupt_transferred_bytes_are_rejected() {
    let (_source_store, from) = source();
    let (_store, log) = lagging_log(&FaultyDisk::new(2), &from);
    let mut manifest = full_manifest(&from);
    let checksum = manifest.segments[1].checksum.as_mut().unwrap();
    *checksum ^= 1;
    let mut incoming = LogTransfer::open(Arc::clone(&log), manifest).unwrap();
    let (next, up_to) = incoming.next_range().unwrap();
    let mut bytes = from.read(next, 1500, up_to).unwrap().bytes.to_vec();
    bytes[100] ^= 1;
    let refused = incoming.append(&bytes.into());
    assert!(
        matches!(refused, Err(LogTransferError::InvalidCopy(_))),
        "{refused:?}"
    );
    assert_eq!(incoming.next_range(), Some((next, up_to)));
    let refused = copy(&from, &mut incoming, usize::MAX);
    assert!(
        matches!(refused, Err(LogTransferError::Checksum { .. })),
        "{refused:?}"
    );
    assert!(
        install(&log, &incoming).is_none(),
        "an incomplete transfer was installed"
    );
    let mut incoming = LogTransfer::open(Arc::clone(&log), full_manifest(&from)).unwrap();
    copy(&from, &mut incoming, usize::MAX).unwrap();
    install(&log, &incoming).unwrap().unwrap();
    assert_eq!(values(&log).unwrap(), values(&from).unwrap());
}

#[test]
fn inconsistent_or_truncated_manifest_is_rejected() {
    let (_source_store, from) = source();
    let manifest = full_manifest(&from);
    let bytes = manifest.encode();
    for len in 0..bytes.len() {
        assert!(Manifest::decode(bytes.slice(..len)).is_err(), "{len}");
    }
    let mut gap = manifest.clone();
    gap.segments.remove(1);
    let mut early = manifest.clone();
    early.start_offset = Offset::new(RECORDS + 1);
    let mut term = manifest;
    term.last = LogId::new(7, 3);
    for lie in [gap, early, term] {
        assert!(Manifest::decode(lie.encode()).is_err());
    }
}
