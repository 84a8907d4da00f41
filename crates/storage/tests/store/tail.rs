//! Appends and current reads use memory, and nothing waits for the disk behind the lock of a log.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

use quipu_model::{LogId, Offset, RaftIndex, TimestampMs, TopicConfig};
use quipu_storage::{
    LogEntry, PartitionLog, Payload, ReserveError, Store, StoreConfig, UnrecoveredStore,
    io::{FaultyDisk, ManualClock, Workers},
};

use super::{
    lazy_writer::LazyWriter,
    references::assert_survive_power_loss,
    support::*,
    watched_disk::{Watched, Watcher},
};

/// Four such records fill a small segment.
const VALUE_BYTES: usize = 900;
const TAIL_BYTES: u64 = 8 << 10;

struct Fixture {
    disk: FaultyDisk,
    watcher: Watcher,
    clock: Arc<ManualClock>,
    writer: LazyWriter,
    store: Store,
    log: Arc<PartitionLog>,
}

impl Fixture {
    fn new(topic: TopicConfig) -> Self {
        Self::with_store(topic, small_store())
    }

    fn with_store(topic: TopicConfig, store: StoreConfig) -> Self {
        let (disk, watcher) = (FaultyDisk::new(1), Watcher::default());
        let (clock, writer) = (Arc::new(ManualClock::new(NOW)), LazyWriter::default());
        let config = StoreConfig {
            wal_file_bytes: 256 << 10,
            tail_bytes: TAIL_BYTES,
            ..store
        };
        let watched = Arc::new(Watched(disk.clone(), Arc::clone(&watcher)));
        let store = UnrecoveredStore::open(watched, Arc::clone(&clock) as _, config).unwrap();
        let store = store.with_workers(Arc::new(writer.clone()));
        let (store, _) = store.recover().unwrap();
        let log = store.create_partition(key(0), topic).unwrap();
        // The first file of the write-ahead log must be ready.
        eventually(|| !matches!(log.try_reserve(1), Err(ReserveError::Busy)));
        Self {
            disk,
            watcher,
            clock,
            writer,
            store,
            log,
        }
    }

    /// Appends the records with these numbers, and leaves them unwritten.
    fn submit(&self, term: u64, numbers: std::ops::Range<u64>) {
        let batches = records(numbers).iter().map(|it| batch(it)).collect();
        submit(&self.log, term, batches).unwrap();
    }

    fn flush(&self) {
        let flushed = submit(&self.log, 1, Vec::new()).unwrap();
        let mut is_done = || flushed.try_recv().map(Result::unwrap).is_ok();
        self.writer.before_blocking(&mut is_done);
    }

    /// Returns the number of records at the end of the log that a reader gets from memory.
    fn in_memory(&self) -> usize {
        let end = self.log.state().end_offset;
        let is_found = |from: &Offset| {
            let is_found = self.log.try_read(*from, 1, end).unwrap().is_some();
            assert_eq!(is_found, self.log.is_cached(*from));
            is_found
        };
        (0..end.get()).map(Offset::new).filter(is_found).count()
    }
}

fn records(numbers: std::ops::Range<u64>) -> Vec<Vec<u8>> {
    numbers.map(|number| value(number, VALUE_BYTES)).collect()
}

#[test]
fn reserved_appends_and_current_reads_do_not_call_the_disk() {
    let fixture = Fixture::new(small_segments());
    let log = &fixture.log;
    let (calls, own) = (Arc::new(AtomicUsize::new(0)), thread::current().id());
    let counted = Arc::clone(&calls);
    fixture.watcher.get_or_init(|| {
        Box::new(move || {
            counted.fetch_add(
                usize::from(thread::current().id() == own),
                Ordering::Relaxed,
            );
        })
    });
    let mut declined = 0;
    for (number, record) in (0..).zip(records(0..10)) {
        let batch = batch(&record);
        let bytes = batch.bytes().len() as u64;
        let _space = log.try_reserve(bytes).unwrap().unwrap_or_else(|| {
            declined += 1;
            let before = calls.load(Ordering::Relaxed);
            let space = log.reserve(bytes).unwrap();
            calls.store(before, Ordering::Relaxed);
            space
        });
        let (id, offset) = (next_id(log, 1), Offset::new(number));
        let stamped = batch.stamped(offset, id.term.leader_epoch());
        let payload = Payload::Batch(batch);
        let rest = log.try_append(vec![LogEntry { id, payload }], Box::new(drop));
        assert!(rest.unwrap().is_none());

        let read = log.try_read(offset, 1 << 20, offset.plus(1)).unwrap();
        assert_eq!(read.unwrap().bytes, stamped.bytes());
        let entries = log.try_entries(id.index, id.index.next(), 1).unwrap();
        let payload = &entries.unwrap()[0].payload;
        assert!(matches!(payload, Payload::Stamped(found) if *found == stamped));
    }
    assert_eq!((declined, log.state().segments), (3, 3));
    assert_eq!(calls.load(Ordering::Relaxed), 0);
    fixture.flush();
    assert_survive_power_loss(&fixture.disk, &records(0..10));
}

#[test]
fn memory_is_limited_for_written_batches_only() {
    let fixture = Fixture::new(TopicConfig::default());
    fixture.submit(1, 0..20);
    assert_eq!(fixture.in_memory(), 20);
    for number in 20..40 {
        fixture.submit(1, number..number + 1);
        fixture.flush();
    }
    let kept = fixture.in_memory();
    assert!(
        (1..=TAIL_BYTES as usize / VALUE_BYTES).contains(&kept),
        "{kept}"
    );
    let (first, end) = (RaftIndex::new(0), RaftIndex::new(40));
    assert!(fixture.log.try_entries(first, end, 1).unwrap().is_none());

    // This read needs the file and the tail.
    fixture.submit(1, 40..42);
    assert!(values(&fixture.log).unwrap() == records(0..42));
    fixture.log.shrink();
    assert_eq!(fixture.in_memory(), 2);
}

#[test]
fn idle_partition_has_no_tail() {
    let fixture = Fixture::new(TopicConfig::default());
    fixture.submit(1, 0..2);
    fixture.flush();
    assert_eq!(fixture.in_memory(), 2);
    fixture.clock.advance(Duration::from_secs(10));
    let mut steps = 0..3;
    fixture
        .writer
        .before_blocking(&mut || steps.next().is_none());
    assert_eq!(fixture.in_memory(), 0);
    assert!(values(&fixture.log).unwrap() == records(0..2));
}

#[test]
fn checkpoint_includes_unwritten_batches() {
    // With ten records, it also seals segments.
    for count in [2, 10] {
        // A reference would sync the segment, even if the checkpoint did not.
        let store = StoreConfig {
            min_referenced_bytes: u64::MAX,
            ..small_store()
        };
        let fixture = Fixture::with_store(small_segments(), store);
        fixture.submit(1, 0..count);
        fixture.store.checkpoint().unwrap();
        assert_survive_power_loss(&fixture.disk, &records(0..count));
    }
}

#[test]
fn truncation_keeps_unwritten_batches_before_it() {
    let fixture = Fixture::new(small_segments());
    fixture.submit(1, 0..7);
    fixture.log.truncate_after(Some(LogId::new(1, 5))).unwrap();
    assert!(values(&fixture.log).unwrap() == records(0..6));
    fixture.submit(2, 6..8);
    fixture.flush();
    assert_survive_power_loss(&fixture.disk, &records(0..8));
}

#[test]
fn log_answers_during_each_call_of_the_disk() {
    let fixture = Fixture::new(small_segments());
    let (log, weak) = (&fixture.log, Arc::downgrade(&fixture.log));
    fixture.watcher.get_or_init(|| {
        Box::new(move || {
            let Some(log) = weak.upgrade() else { return };
            let (answer, answered) = mpsc::channel();
            thread::spawn(move || {
                let end = log.state().end_offset;
                drop(log.try_read(Offset::new(end.get().saturating_sub(1)), 1, end));
                drop(log);
                answer.send(())
            });
            let answered = answered.recv_timeout(Duration::from_secs(30));
            answered.expect("a lock of the log is held during a call of the disk");
        })
    });
    let _space = log.reserve(2000).unwrap();
    fixture.submit(1, 0..20);
    fixture.store.checkpoint().unwrap();
    log.truncate_after(Some(LogId::new(1, 13))).unwrap();
    fixture.submit(2, 14..16);
    log.roll_if_due(TimestampMs::new(i64::MAX)).unwrap();
    fixture.submit(2, 16..18);
    log.trim(Offset::new(17)).unwrap();
    fixture.store.checkpoint().unwrap();
    assert!(values(log).unwrap() == records(17..18));
    fixture.submit(2, 18..19);
    log.purge(LogId::new(3, 50), Offset::new(50)).unwrap();
    fixture.store.close().unwrap();
}
