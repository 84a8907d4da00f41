//! Appends and current reads use memory, and nothing waits for the disk behind the lock of a log.

use std::{
    sync::{
        Arc, Barrier, Once,
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

use bytes::Bytes;
use quipu_model::{LogId, Offset, RaftIndex, TimestampMs, TopicConfig};
use quipu_storage::{
    Control, ControlKind, LogEntry, PartitionLog, Payload, ReserveError, Store, StoreConfig,
    UnrecoveredStore,
    io::{FaultyDisk, ManualClock, Workers},
};

use super::{
    lazy_writer::LazyWriter,
    references::{assert_survive_power_loss, is_in_wal},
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
        Self::with_store(
            topic,
            StoreConfig {
                tail_bytes: TAIL_BYTES,
                ..small_store()
            },
        )
    }

    fn with_store(topic: TopicConfig, store: StoreConfig) -> Self {
        let (disk, watcher) = (FaultyDisk::new(1), Watcher::default());
        let (clock, writer) = (Arc::new(ManualClock::new(NOW)), LazyWriter::default());
        let config = StoreConfig {
            wal_file_bytes: 256 << 10,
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

    /// Returns a store whose flushes need no segment.
    fn without_references(topic: TopicConfig) -> Self {
        let store = StoreConfig {
            min_referenced_bytes: u64::MAX,
            ..small_store()
        };
        Self::with_store(topic, store)
    }

    /// Returns about how many bytes the file of the first segment has got. Zeros at their end do
    /// not count.
    fn written_bytes(&self) -> u64 {
        let bytes = self
            .disk
            .file_bytes(format!("{}/{:020}-1.log", dir(0), 0))
            .unwrap();
        bytes
            .iter()
            .rposition(|byte| *byte != 0)
            .map_or(0, |at| at as u64 + 1)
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
    assert!(fixture.in_memory() <= TAIL_BYTES as usize * 3 / 2 / VALUE_BYTES);
    fixture.store.checkpoint().unwrap();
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
    fixture.writer.segments.step();
    assert_eq!(fixture.in_memory(), 0);
    assert!(values(&fixture.log).unwrap() == records(0..2));
}

#[test]
fn checkpoint_includes_unwritten_batches() {
    // With ten records, it also seals segments.
    for count in [2, 10] {
        // A reference would sync the segment, even if the checkpoint did not.
        let fixture = Fixture::without_references(small_segments());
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

#[test]
fn busy_segment_is_written_in_whole_pieces_and_an_idle_one_completely() {
    let fixture = Fixture::without_references(TopicConfig::default());
    let mut written = Vec::new();
    for number in 0..8 {
        fixture.submit(1, number..number + 1);
        fixture.flush();
        fixture.writer.segments.step();
        written.push(fixture.written_bytes() + 1);
        assert!(values(&fixture.log).unwrap() == records(0..number + 1));
    }
    assert_eq!(
        written,
        [1, 1, 3, 3, 5, 5, 7, 7].map(|batches| batches * 970)
    );
    assert_survive_power_loss(&fixture.disk, &records(0..8));
    // The log writes its mark, and rests.
    (0..3).for_each(|_| fixture.writer.log.step());
    fixture.writer.segments.step();
    assert_eq!(fixture.written_bytes() + 1, fixture.log.state().size_bytes);
}

#[test]
fn checkpoint_and_truncation_include_durable_batches_that_the_segment_lacks() {
    for truncates in [false, true] {
        let fixture = Fixture::without_references(TopicConfig::default());
        for numbers in [0..1, 1..6] {
            fixture.submit(1, numbers);
            fixture.flush();
        }
        assert!(fixture.written_bytes() < 1000);
        if truncates {
            fixture.log.truncate_after(Some(LogId::new(1, 3))).unwrap();
            assert!(values(&fixture.log).unwrap() == records(0..4));
            fixture.submit(2, 4..6);
        }
        fixture.store.checkpoint().unwrap();
        assert_survive_power_loss(&fixture.disk, &records(0..6));
    }
}

#[test]
fn failed_write_of_a_piece_stops_the_store_and_loses_nothing() {
    let fixture = Fixture::without_references(TopicConfig::default());
    for numbers in [0..1, 1..6] {
        fixture.submit(1, numbers);
        fixture.flush();
    }
    fixture.disk.fail_write_at(1);
    fixture.writer.segments.step();
    // The failure can also hit the preparation of the next file of the log.
    eventually(|| fixture.store.failure().is_some());
    assert!(fixture.store.checkpoint().is_err());
    assert_survive_power_loss(&fixture.disk, &records(0..6));
}

#[test]
fn replay_keeps_batches_in_a_segment_that_is_larger_than_its_checkpoint_knows() {
    let fixture = Fixture::without_references(small_segments());
    fixture.store.checkpoint().unwrap();
    fixture.log.set_config(TopicConfig::default());
    for number in 0..10 {
        fixture.submit(1, number..number + 1);
        fixture.flush();
    }
    let restarted = open(&fixture.disk.fork(1));
    let log = restarted.partition(key(0)).unwrap();
    assert!(values(&log).unwrap() == records(0..10));
    assert_eq!(log.state().segments, 1);
}

#[test]
fn written_batches_stay_in_memory_only_for_readers() {
    for fixture in [
        Fixture::without_references(TopicConfig::default()),
        Fixture::with_store(TopicConfig::default(), small_store()),
    ] {
        let (log, mut all) = (&fixture.log, Vec::new());
        let mut add = |len| {
            let record = value(all.len() as u64, len);
            submit(log, 1, vec![batch(&record)]).unwrap();
            all.push(record);
        };
        let is_kept = |offset| {
            fixture.flush();
            fixture.writer.segments.step();
            log.is_cached(Offset::new(offset))
        };
        add(70_000);
        add(3000);
        assert!(!is_kept(1));

        // The first reader finds a batch that was not copied.
        add(3000);
        let (offset, id) = (Offset::new(2), LogId::new(1, 2));
        let stamped = batch(&value(2, 3000)).stamped(offset, id.term.leader_epoch());
        let read = log.try_read(offset, 1, offset.plus(1)).unwrap();
        assert_eq!(read.unwrap().bytes, stamped.bytes());
        let entries = log
            .try_entries(id.index, id.index.next(), 1)
            .unwrap()
            .unwrap();
        assert!(matches!(&entries[0].payload, Payload::Stamped(found) if *found == stamped));
        assert!(!is_kept(2));
        add(3000);
        assert!(is_kept(3));
        assert_survive_power_loss(&fixture.disk, &all);
    }
}

/// Stops one worker in its first call of the disk, until the other one has done its work.
#[test]
fn flushes_and_writes_of_segments_overlap() {
    for is_log_slow in [false, true] {
        let fixture = Fixture::without_references(TopicConfig::default());
        fixture.submit(1, 0..1);
        fixture.flush();
        fixture.submit(1, 1..6);
        let meeting = Arc::new(Barrier::new(2));
        let (in_call, first) = (Arc::clone(&meeting), Once::new());
        fixture.watcher.get_or_init(|| {
            Box::new(move || {
                if thread::current().name() == Some("slow") {
                    first.call_once(|| {
                        in_call.wait();
                        in_call.wait();
                    });
                }
            })
        });
        let work = |is_log: bool| match is_log {
            true => fixture.flush(),
            false => {
                fixture.writer.segments.step();
                assert!(fixture.written_bytes() > 4000);
            }
        };
        thread::scope(|scope| {
            let slow = thread::Builder::new().name("slow".to_owned());
            slow.spawn_scoped(scope, || work(is_log_slow)).unwrap();
            meeting.wait();
            work(!is_log_slow);
            meeting.wait();
        });
        assert!(values(&fixture.log).unwrap() == records(0..6));
    }
}

#[test]
fn append_during_a_checkpoint_does_not_cause_another_one() {
    let store = StoreConfig {
        checkpoint_bytes: 100_000,
        ..small_store()
    };
    let fixture = Fixture::with_store(TopicConfig::default(), store);
    let (log, first) = (Arc::downgrade(&fixture.log), Once::new());
    let (appended, has_appended) = mpsc::channel();
    fixture.watcher.get_or_init(|| {
        Box::new(move || {
            if thread::current().name() == Some("quipu-keeper") {
                first.call_once(|| {
                    submit(&log.upgrade().unwrap(), 1, Vec::new()).unwrap();
                    appended.send(()).unwrap();
                });
            }
        })
    });
    submit(&fixture.log, 1, vec![batch(&value(0, 150_000))]).unwrap();
    has_appended.recv().unwrap();
    // This waits for the requested checkpoints, and adds one.
    fixture.store.close().unwrap();
    let (mut registry, mut text) = (Default::default(), String::new());
    fixture.store.register_metrics(&mut registry);
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    assert!(text.contains("checkpoints_total 2\n"), "{text}");
}

#[test]
fn disk_with_slow_syncs_gets_no_references() {
    let fixture = Fixture::new(TopicConfig::default());
    let clock = Arc::clone(&fixture.clock);
    fixture
        .watcher
        .get_or_init(|| Box::new(move || clock.advance(Duration::from_secs(1))));
    let logged = [0, 2, 4].map(|first| {
        fixture.submit(1, first..first + 2);
        fixture.flush();
        is_in_wal(&fixture.disk, &value(first, VALUE_BYTES))
    });
    assert_eq!(logged, [false, false, true]);
}

#[test]
fn control_entry_does_not_keep_the_buffer_of_its_request() {
    let store = open(&FaultyDisk::new(1));
    let log = store.create_partition(key(0), small_segments()).unwrap();
    let request = Bytes::from(vec![7; 1 << 20]);
    let (kind, bytes) = (ControlKind::Membership, request.slice(..80));
    let (id, payload) = (next_id(&log, 1), Payload::Control(Control { kind, bytes }));
    let (sender, receiver) = mpsc::channel();
    let done = Box::new(move |result| drop(sender.send(result)));
    log.append(vec![LogEntry { id, payload }], done).unwrap();
    receiver.recv().unwrap().unwrap();
    assert!(request.is_unique());
}
