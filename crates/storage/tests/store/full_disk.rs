//! Full disk tests: a full disk is detected before a write, does not affect readers, and causes no
//! lasting failure.

use std::sync::Arc;

use quipu_model::{LogId, Offset, TimestampMs, TopicConfig};
use quipu_storage::{
    PartitionLog, ReserveError, Store, StoreConfig, UnrecoveredStore,
    io::{Disk, FaultyDisk, ManualClock},
};

use super::support::*;

/// Appends records until the disk is full, and returns the number of the next record.
fn fill(log: &Arc<PartitionLog>, from: u64) -> u64 {
    for n in from.. {
        let record = value(n, 900);
        match reserve(log, batch(&record).bytes().len() as u64) {
            Ok(_room) => append(log, 1, &record),
            Err(ReserveError::DiskFull { .. }) => return n,
            Err(error) => panic!("{error}"),
        }
    }
    unreachable!("the disk should fill up");
}

/// Reserves space, and waits while the write-ahead log prepares its next file.
fn reserve(
    log: &Arc<PartitionLog>,
    bytes: u64,
) -> Result<quipu_storage::Reservation, ReserveError> {
    let mut outcome = Err(ReserveError::Busy);
    eventually(|| {
        outcome = log.reserve(bytes);
        !matches!(outcome, Err(ReserveError::Busy))
    });
    outcome
}

fn full_store() -> (FaultyDisk, Store, Arc<PartitionLog>, u64) {
    let disk = FaultyDisk::new(1);
    let store = open(&disk);
    let log = store.create_partition(key(0), small_segments()).unwrap();
    append(&log, 1, &value(0, 900));
    store.checkpoint().unwrap();
    let used = u64::MAX - disk.free_bytes().unwrap();
    disk.set_capacity(used + (200 << 10));
    let count = fill(&log, 1);
    assert!(count > 10, "{count}");
    (disk, store, log, count)
}

fn assert_records(log: &PartitionLog, count: u64) {
    let expected: Vec<_> = (0..count).map(|n| value(n, 900)).collect();
    assert!(values(log).unwrap() == expected);
}

#[test]
fn full_disk_allows_reads_and_loses_nothing() {
    let (disk, store, log, count) = full_store();
    assert_records(&log, count);
    store.checkpoint().unwrap();
    assert!(
        store.failure().is_none(),
        "a full disk should not fail the store"
    );
    let fork = disk.fork(5);
    fork.crash();
    drop((store, log));
    assert_records(&open(&fork).partition(key(0)).unwrap(), count);
}

#[test]
fn appends_resume_once_space_is_free() {
    let (disk, store, log, count) = full_store();
    disk.set_capacity(u64::MAX);
    eventually(|| log.reserve(1000).is_ok());
    append(&log, 1, &value(count, 900));
    assert_records(&log, count + 1);
    store.close().unwrap();
}

#[test]
fn appends_resume_after_old_records_are_deleted() {
    let (_disk, store, log, count) = full_store();
    log.trim(Offset::new(count - 2)).unwrap();
    store.checkpoint().unwrap();
    eventually(|| log.reserve(1000).is_ok());
    append(&log, 1, &value(count, 900));
    assert_eq!(values(&log).unwrap().last(), Some(&value(count, 900)));
    assert!(store.failure().is_none());
}

/// Other partitions take each byte that a checkpoint leaves free.
#[test]
fn trim_frees_a_disk_without_any_room() {
    for earlier_checkpoints in [0, 1, 5] {
        let disk = FaultyDisk::new(1);
        let store = open_with_large_wal(&disk);
        let log = store.create_partition(key(0), small_segments()).unwrap();
        (0..100).for_each(|n| append(&log, 1, &value(n, 900)));
        for _ in 0..earlier_checkpoints {
            leave_no_room(&disk);
            store.checkpoint().unwrap();
        }
        leave_no_room(&disk);
        log.trim(Offset::new(98)).unwrap();
        store.checkpoint().unwrap();
        eventually(|| disk.free_bytes().unwrap() > 50_000);
        assert!(store.failure().is_none());
    }
}

/// Limits the capacity of `disk` to the size of its files.
fn leave_no_room(disk: &FaultyDisk) {
    disk.set_capacity(u64::MAX);
    disk.sync_all().unwrap();
    leave_room(disk, 0);
}

/// Limits the capacity of `disk` to the size of its files plus `bytes`.
fn leave_room(disk: &FaultyDisk, bytes: u64) {
    disk.set_capacity(u64::MAX);
    let used = u64::MAX - disk.free_bytes().unwrap();
    disk.set_capacity(used + bytes);
}

/// Space is reserved for all acknowledged data. A restart must therefore need no more space;
/// otherwise, the node would stay down until an operator deletes files.
#[test]
fn store_recovers_on_a_full_disk() {
    for seed in 0..40_u64 {
        let mut rng_state = seed;
        let mut below = |bound: u64| {
            rng_state = rng_state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            (rng_state >> 33) % bound
        };
        let disk = FaultyDisk::new(seed);
        let store = open(&disk);
        let mut logs: Vec<(Arc<PartitionLog>, Vec<Vec<u8>>)> = (0..3)
            .map(|n| store.create_partition(key(n), small_segments()).unwrap())
            .map(|log| (log, Vec::new()))
            .collect();
        let used = u64::MAX - disk.free_bytes().unwrap();
        disk.set_capacity(used + (150 << 10) + below(50 << 10));
        let mut refused = 0;
        while refused < 4 {
            let (log, stored) = &mut logs[below(3) as usize];
            match below(20) {
                0 => store.checkpoint().unwrap(),
                1 | 2 => log.roll_if_due(TimestampMs::new(i64::MAX)).unwrap(),
                _ => {
                    let record = value(stored.len() as u64, 100 + below(2500) as usize);
                    match reserve(log, batch(&record).bytes().len() as u64) {
                        Ok(_room) => append(log, 1, &record),
                        Err(ReserveError::DiskFull { .. }) => {
                            refused += 1;
                            continue;
                        }
                        Err(error) => panic!("{error}"),
                    }
                    stored.push(record);
                }
            }
        }
        for power_is_cut in [false, true] {
            let fork = disk.fork(seed);
            match power_is_cut {
                true => fork.crash(),
                // The written data is still in the page cache, and has its blocks on the disk.
                false => leave_no_room(&fork),
            }
            let store = open(&fork);
            for ((_, stored), n) in logs.iter().zip(0..) {
                let log = store.partition(key(n)).unwrap();
                assert!(
                    values(&log).unwrap() == *stored,
                    "seed {seed}, partition {n}"
                );
                // Leader elections also work without more space.
                flush(&log);
            }
            store.checkpoint().unwrap();
            store.remove_partition(key(0)).unwrap();
            let log = store.partition(key(1)).unwrap();
            eventually(|| log.reserve(1000).is_ok());
            store.close().unwrap();
        }
    }
}

#[test]
fn repeated_restarts_on_a_full_disk_need_no_space() {
    let (mut disk, store, log, count) = full_store();
    drop((log, store));
    for n in 0..10 {
        disk = disk.fork(n);
        leave_no_room(&disk);
        let store = open(&disk);
        let log = store.partition(key(0)).unwrap();
        assert_records(&log, count);
        flush(&log);
        disk = disk.fork(n);
    }
}

#[test]
fn reservation_survives_segment_roll_and_resize() {
    let disk = FaultyDisk::new(1);
    let store = open(&disk);
    let log = store.create_partition(key(0), small_segments()).unwrap();
    append(&log, 1, &value(0, 900));
    let room: Vec<_> = (0..3).map(|_| reserve(&log, 1000).unwrap()).collect();
    let used = u64::MAX - disk.free_bytes().unwrap();
    disk.set_capacity(used);
    let config = quipu_model::TopicConfig {
        segment_bytes: 100,
        ..small_segments()
    };
    log.set_config(config);
    log.roll_if_due(TimestampMs::new(i64::MAX)).unwrap();
    for n in 1..4 {
        append(&log, 1, &value(n, 900));
    }
    drop(room);
    assert!(store.failure().is_none());
    assert_records(&log, 4);
}

/// Opens a store whose write-ahead log needs only one file in a test. On such a small disk, there
/// may be no space for the checkpoint that would allow the file to be recycled.
fn open_with_large_wal(disk: &FaultyDisk) -> Store {
    let config = StoreConfig {
        wal_file_bytes: 512 << 10,
        ..small_store()
    };
    let clock = Arc::new(ManualClock::new(NOW));
    let store = UnrecoveredStore::open(Arc::new(disk.clone()), clock, config).unwrap();
    let (store, report) = store.recover().unwrap();
    assert!(report.damaged.is_empty(), "{:?}", report.damaged);
    store
}

/// A partition and its expected content.
struct Subject {
    log: Arc<PartitionLog>,
    config: TopicConfig,
    /// Each record with its entry, from offset 0 on.
    stored: Vec<(LogId, Vec<u8>)>,
    start: u64,
    term: u64,
    written: u64,
}

impl Subject {
    fn new(store: &Store, n: u32) -> Self {
        let config = small_segments();
        Self {
            log: store.create_partition(key(n), config.clone()).unwrap(),
            config,
            stored: Vec::new(),
            start: 0,
            term: 1,
            written: 0,
        }
    }

    /// Appends a record unless the disk is full.
    fn append(&mut self, len: usize) -> bool {
        let record = value(self.written, len);
        match reserve(&self.log, batch(&record).bytes().len() as u64) {
            Ok(_room) => {
                let id = next_id(&self.log, self.term);
                append(&self.log, self.term, &record);
                self.stored.push((id, record));
                self.written += 1;
                true
            }
            Err(ReserveError::DiskFull { .. }) => false,
            Err(error) => panic!("{error}"),
        }
    }

    fn trim(&mut self, below: &mut impl FnMut(u64) -> u64) {
        let kept = self.stored.len() as u64 - self.start;
        self.start += below(kept + 1);
        self.log.trim(Offset::new(self.start)).unwrap();
        flush(&self.log);
    }

    /// Removes the newest records, like a follower whose log differs from that of a new leader.
    fn truncate(&mut self, below: &mut impl FnMut(u64) -> u64) {
        let kept = self.stored.len() as u64 - self.start;
        if kept < 2 {
            return;
        }
        let gone = below(kept.min(8));
        self.stored.truncate(self.stored.len() - gone as usize);
        let last = self.stored.last().map(|(id, _)| *id);
        self.log.truncate_after(last).unwrap();
        flush(&self.log);
        self.term += 1;
    }

    fn resize(&mut self, segment_bytes: u64) {
        self.config.segment_bytes = segment_bytes;
        self.log.set_config(self.config.clone());
    }

    fn reopen(&mut self, store: &Store, n: u32) {
        self.log = store.create_partition(key(n), self.config.clone()).unwrap();
    }

    fn check(&self) {
        let stored = self.stored.iter().skip(self.start as usize);
        let expected: Vec<_> = stored.map(|(_, record)| record.clone()).collect();
        assert!(values(&self.log).unwrap() == expected);
    }
}

/// Recovery must write each batch to the place where its space was reserved, no matter what
/// happened after the append.
#[test]
fn recovery_needs_no_space_after_trims_truncations_removals_and_resizes() {
    for seed in 0..20_u64 {
        let mut rng_state = seed;
        let mut below = |bound: u64| {
            rng_state = rng_state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            (rng_state >> 33) % bound
        };
        let mut disk = FaultyDisk::new(seed);
        let mut store = open_with_large_wal(&disk);
        let mut subjects: Vec<_> = (0..3).map(|n| Subject::new(&store, n)).collect();
        leave_room(&disk, (100 << 10) + below(100 << 10));
        for _ in 0..150 {
            let n = below(3) as u32;
            let subject = &mut subjects[n as usize];
            match below(40) {
                0 => store.checkpoint().unwrap(),
                1 | 2 => subject.log.roll_if_due(TimestampMs::new(i64::MAX)).unwrap(),
                3 | 4 => subject.trim(&mut below),
                5 => subject.truncate(&mut below),
                6 => subject.resize(1000 + below(20_000)),
                7 => {
                    store.remove_partition(key(n)).unwrap();
                    // Its directory needs a block.
                    leave_room(&disk, 1 + below(20 << 10));
                    *subject = Subject::new(&store, n);
                }
                8 => {
                    disk = disk.fork(below(1 << 30));
                    leave_no_room(&disk);
                    store = open_with_large_wal(&disk);
                    for (subject, n) in subjects.iter_mut().zip(0..) {
                        subject.reopen(&store, n);
                        subject.check();
                        flush(&subject.log);
                    }
                    leave_room(&disk, below(50 << 10));
                }
                _ => {
                    let len = 100 + below(2500) as usize;
                    subject.append(len);
                }
            }
        }
        subjects.iter().for_each(Subject::check);
    }
}

/// A follower reserves space for all batches of a request together. They may fill several segments,
/// and the log may be truncated before they are appended.
#[test]
fn reservation_covers_several_segments_after_a_truncation() {
    for truncates in [false, true] {
        let disk = FaultyDisk::new(1);
        let store = open(&disk);
        let log = store.create_partition(key(0), small_segments()).unwrap();
        (0..3).for_each(|n| append(&log, 1, &value(n, 900)));
        let batches: Vec<_> = (3..23).map(|n| batch(&value(n, 900))).collect();
        let bytes = batches.iter().map(|batch| batch.bytes().len() as u64);
        let _room = reserve(&log, bytes.sum()).unwrap();
        leave_room(&disk, 0);
        let mut kept = 3;
        if truncates {
            kept = 2;
            let last = LogId::new(1, 1);
            log.truncate_after(Some(last)).unwrap();
        }
        let done = submit(&log, 2, batches).unwrap();
        done.recv().unwrap().unwrap();
        let stored = (0..kept).chain(3..23).map(|n| value(n, 900));
        assert!(values(&log).unwrap() == stored.collect::<Vec<_>>());
        let killed = disk.fork(2);
        leave_no_room(&killed);
        let log = open(&killed).partition(key(0)).unwrap();
        assert_eq!(log.state().end_offset, Offset::new(kept + 20));
    }
}
