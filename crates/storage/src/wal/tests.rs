mod blocks;

use std::sync::mpsc;

use proptest::prelude::*;
use quipu_model::{PartitionId, TimestampMs, TopicId};

use super::{reader::WalReport, *};
use crate::{
    OpenError,
    io::{Disk, FaultyDisk, ManualClock, OpenMode, RealDisk, SystemClock, Threads},
};

const SMALL: WalConfig = WalConfig {
    file_bytes: 2048,
    max_bytes: 1 << 20,
    min_referenced_bytes: 1024,
    tail_bytes: 0,
};

fn record(index: u64, payload: Vec<u8>) -> WalRecord {
    let at = payload.len() / 2;
    let payload = Bytes::from(payload);
    WalRecord {
        key: PartitionKey {
            topic: TopicId::from_bytes([7; 16]),
            partition: PartitionId::new(1),
        },
        kind: RecordKind::Batch,
        log_id: LogId::new(1, index),
        base_offset: Offset::new(index * 10),
        payload: [payload.slice(..at), payload.slice(at..)],
        reference: None,
        tail: None,
    }
}

/// Returns a payload that identifies its index. Its length also depends on the index.
fn payload(index: u64) -> Vec<u8> {
    let len = (index * 7919 % 900) as usize;
    index
        .to_le_bytes()
        .into_iter()
        .cycle()
        .take(8 + len)
        .collect()
}

fn indexed_record(index: u64) -> WalRecord {
    record(index, payload(index))
}

fn open(
    disk: &FaultyDisk,
    config: WalConfig,
    after: Lsn,
) -> Result<(Wal, WalReport, Vec<ReplayedRecord>), OpenError> {
    let clock = Arc::new(ManualClock::new(TimestampMs::new(0)));
    let mut records = Vec::new();
    let (wal, report) =
        UnrecoveredWal::open(Arc::new(disk.clone()), clock, config, OpenMode::Write)?
            .replay(after, &mut |record| {
                records.push(record);
                Ok(())
            })?
            .resume(&Threads)?;
    records.retain(|record| record.kind != RecordKind::Mark);
    Ok((wal, report, records))
}

/// Returns the indexes of the records, after checking their content.
fn indexes(records: &[ReplayedRecord]) -> Vec<u64> {
    let indexes: Vec<u64> = records.iter().map(|r| r.log_id.index.get()).collect();
    for (record, index) in records.iter().zip(&indexes) {
        assert_eq!(record.payload, payload(*index));
        assert_eq!(record.base_offset, Offset::new(index * 10));
    }
    assert!(records.is_sorted_by(|a, b| a.lsn < b.lsn));
    indexes
}

type Outcome = mpsc::Receiver<Result<(), StorageFailure>>;

fn submit(wal: &Wal, records: Vec<WalRecord>) -> Outcome {
    let (send, outcome) = mpsc::channel();
    let done = Box::new(move |result| {
        // The test may have dropped the receiver.
        let _ = send.send(result);
    });
    // A rejected submission also reports through `done`.
    let _ = wal.submit(records, done);
    outcome
}

fn append(wal: &Wal, indexes: std::ops::Range<u64>) {
    for index in indexes {
        submit(wal, vec![indexed_record(index)])
            .recv()
            .unwrap()
            .unwrap();
    }
}

#[test]
fn submitted_records_replay_in_order() {
    let disk = FaultyDisk::new(1);
    let (wal, _, records) = open(&disk, SMALL, Lsn::default()).unwrap();
    assert!(records.is_empty());
    append(&wal, 0..5);
    submit(&wal, vec![indexed_record(5), indexed_record(6)])
        .recv()
        .unwrap()
        .unwrap();
    assert!(wal.flushed() >= wal.last_submitted());
    let mark = wal.last_submitted();
    submit(&wal, Vec::new()).recv().unwrap().unwrap();
    assert_eq!(wal.last_submitted(), mark);
    wal.close().unwrap();
    disk.crash();
    let (wal, report, records) = open(&disk, SMALL, Lsn::default()).unwrap();
    assert_eq!(indexes(&records), [0, 1, 2, 3, 4, 5, 6]);
    assert_eq!(report.torn_bytes, 0);
    append(&wal, 7..9);
    wal.close().unwrap();
    let third = records[2].lsn;
    let (_, _, records) = open(&disk, SMALL, third).unwrap();
    assert_eq!(indexes(&records), [3, 4, 5, 6, 7, 8]);
}

#[test]
fn records_queued_during_a_sync_share_the_next_one() {
    let disk = FaultyDisk::new(1);
    let config = WalConfig {
        file_bytes: 1 << 20,
        ..SMALL
    };
    let (wal, _, _) = open(&disk, config, Lsn::default()).unwrap();
    append(&wal, 0..1);
    let (entered, has_entered) = mpsc::channel();
    let (release, released) = mpsc::channel::<()>();
    wal.submit(
        vec![indexed_record(1)],
        Box::new(move |result| {
            result.unwrap();
            entered.send(()).unwrap();
            released.recv().unwrap();
        }),
    )
    .unwrap();
    has_entered.recv().unwrap();
    let mut last = None;
    let mut order = Vec::new();
    for index in 2..500 {
        last = Some(submit(&wal, vec![indexed_record(index)]));
        order.push(wal.last_submitted());
    }
    assert!(order.is_sorted());
    let before = disk.file_bytes(file_path(1)).unwrap();
    release.send(()).unwrap();
    last.unwrap().recv().unwrap().unwrap();
    assert!(disk.file_bytes(file_path(1)).unwrap() != before);
    wal.close().unwrap();
    let (_, _, records) = open(&disk, config, Lsn::default()).unwrap();
    assert_eq!(indexes(&records), (0..500).collect::<Vec<_>>());
    // All frames of a group have the same `durable_to`. This proves that they shared one sync.
    let bytes = disk.file_bytes(file_path(1)).unwrap();
    let durable_to = |lsn: u64| {
        let mut found = None;
        for at in (64..bytes.len() - 72).step_by(8) {
            let header: [u8; 72] = bytes[at..at + 72].try_into().unwrap();
            if let Some(frame) = format::FrameHeader::decode(&header)
                && frame.lsn.get() == lsn
            {
                found = Some(frame.durable_to);
            }
        }
        found.unwrap()
    };
    let (first, last) = (records[2].lsn.get(), records[499].lsn.get());
    assert_eq!(durable_to(first), durable_to(last));
}

#[test]
fn recycling_bounds_the_number_of_files() {
    let disk = FaultyDisk::new(1);
    let (wal, _, _) = open(&disk, SMALL, Lsn::default()).unwrap();
    let mut most = 0;
    for index in 0..400 {
        append(&wal, index..index + 1);
        if index % 5 == 0 {
            wal.recycle(wal.flushed());
            assert!(!wal.needs_checkpoint(1));
        }
        most = most.max(disk.list(Path::new(DIRECTORY)).unwrap().len());
    }
    assert!(most <= 16, "{most} files");
    let covered = wal.flushed();
    append(&wal, 400..403);
    assert!(wal.needs_checkpoint(1));
    wal.close().unwrap();
    disk.crash();
    let (_, _, records) = open(&disk, SMALL, covered).unwrap();
    assert_eq!(indexes(&records), [400, 401, 402]);
}

#[test]
fn crashes_keep_acknowledged_records_and_a_prefix() {
    for seed in 0..60 {
        let mut disk = FaultyDisk::new(seed);
        let mut known: Vec<u64> = Vec::new();
        let mut next = 0;
        let mut covered = Lsn::default();
        for generation in 0..8 {
            let (wal, _, records) = open(&disk, SMALL, covered).unwrap();
            let found = indexes(&records);
            assert_eq!(found, known, "seed {seed} generation {generation}");
            let mut acknowledged = known.len();
            let mut outcomes = Vec::new();
            for step in 0..(seed + generation) % 7 {
                let count = 1 + (seed + step) % 3;
                let records = (next..next + count).map(indexed_record).collect();
                known.extend(next..next + count);
                next += count;
                let outcome = submit(&wal, records);
                if step % 2 == generation % 2 {
                    outcome.recv().unwrap().unwrap();
                    acknowledged = known.len();
                } else {
                    outcomes.push((outcome, known.len()));
                }
            }
            disk = disk.fork(seed * 100 + generation);
            // Records that were acknowledged before the fork must survive. Later ones may be
            // acknowledged, too, but the fork does not contain them.
            drop(outcomes);
            disk.crash();
            drop(wal);
            let forked = disk.fork(0);
            let (wal, _, records) = open(&forked, SMALL, covered).unwrap();
            let found = indexes(&records);
            assert!(
                found.len() >= acknowledged,
                "seed {seed}: lost acknowledged records"
            );
            assert_eq!(found, known[..found.len()], "seed {seed}: not a prefix");
            known.truncate(found.len());
            if generation == 4
                && let Some(last) = records.last()
            {
                covered = last.lsn;
                known.clear();
            }
            drop(wal);
        }
    }
}

/// Runs a workload on a disk with a planned fault. Then checks the log after a restart without a
/// crash and after several different crashes. Returns whether the log has failed.
fn run_with_fault(plan: impl Fn(&FaultyDisk)) -> bool {
    let disk = FaultyDisk::new(3);
    let (wal, _, _) = open(&disk, SMALL, Lsn::default()).unwrap();
    plan(&disk);
    let (failure_sender, failures) = mpsc::channel();
    wal.on_failure(Box::new(move |failure| {
        failure_sender.send(failure).unwrap()
    }));
    let mut acknowledged = 0;
    for index in 0..12 {
        match submit(&wal, vec![indexed_record(index)]).recv().unwrap() {
            Ok(()) => {
                assert_eq!(acknowledged, index, "an append succeeded after a failure");
                acknowledged += 1;
            }
            Err(_) => assert!(wal.failure().is_some()),
        }
    }
    let failed = wal.close().is_err();
    assert_eq!(failures.try_iter().count(), usize::from(failed));
    for seed in 0..8 {
        let crashed = disk.fork(seed);
        if seed > 0 {
            crashed.crash();
        }
        let (wal, _, records) = open(&crashed, SMALL, Lsn::default()).unwrap();
        let found = indexes(&records);
        assert!(found.len() as u64 >= acknowledged);
        assert_eq!(found, (0..found.len() as u64).collect::<Vec<_>>());
        // Records that were recovered once must not disappear later.
        drop(wal);
        crashed.crash();
        let (_, _, again) = open(&crashed, SMALL, Lsn::default()).unwrap();
        assert_eq!(indexes(&again), found);
    }
    failed
}

#[test]
fn failed_syncs_lose_no_acknowledged_records() {
    let failed = (1..60).filter(|n| run_with_fault(|disk| disk.fail_sync_at(*n)));
    assert!(failed.count() > 10);
}

#[test]
fn failed_writes_lose_no_acknowledged_records() {
    let failed = (1..60).filter(|n| run_with_fault(|disk| disk.fail_write_at(*n)));
    assert!(failed.count() > 10);
}

#[test]
fn flipped_bits_never_shorten_the_synced_log() {
    let disk = FaultyDisk::new(1);
    let (wal, _, _) = open(&disk, SMALL, Lsn::default()).unwrap();
    append(&wal, 0..8);
    wal.close().unwrap();
    let (wal, _, _) = open(&disk, SMALL, Lsn::default()).unwrap();
    append(&wal, 8..10);
    wal.close().unwrap();
    let (mut damaged, mut intact) = (0, 0);
    for name in disk.list(Path::new(DIRECTORY)).unwrap() {
        let path = Path::new(DIRECTORY).join(name);
        for byte in 0..disk.file_bytes(&path).unwrap().len() as u64 {
            let flipped = disk.fork(0);
            flipped.flip_bit(&path, byte, (byte % 8) as u8);
            let before = flipped.writes();
            match open(&flipped, SMALL, Lsn::default()) {
                Ok((_, _, records)) => {
                    assert_eq!(indexes(&records), (0..10).collect::<Vec<_>>());
                    intact += 1;
                }
                Err(OpenError::Damaged { path: named, .. }) => {
                    assert_eq!(named, path, "byte {byte}");
                    assert_eq!(flipped.writes(), before);
                    damaged += 1;
                }
                Err(other) => panic!("byte {byte} of {}: {other}", path.display()),
            }
        }
    }
    assert!(damaged > 1000 && intact > 1000, "{damaged} {intact}");
}

#[test]
fn idle_mark_is_durable_before_the_next_file() {
    let disk = FaultyDisk::new(1);
    let (wal, _, _) = open(&disk, SMALL, Lsn::default()).unwrap();
    append(&wal, 0..1);
    let marked = format::frame_len(payload(0).len() as u64) as usize + format::FILE_HEADER_LEN;
    while disk.file_bytes(file_path(1)).unwrap()[marked] == 0 {
        std::thread::yield_now();
    }
    let large = record(1, vec![1; 1900]);
    submit(&wal, vec![large]).recv().unwrap().unwrap();
    for seed in 0..20 {
        let crashed = disk.fork(seed);
        crashed.crash();
        let (_, _, records) = open(&crashed, SMALL, Lsn::default()).unwrap();
        assert_eq!(records.len(), 2);
    }
}

#[test]
fn file_is_kept_until_its_successor_is_durable() {
    let disk = FaultyDisk::new(1);
    disk.create_dir_all(Path::new(DIRECTORY)).unwrap();
    let live = |sequence, first| shared::LiveFile {
        file: preallocated::allocate(&disk, sequence, 2048).unwrap(),
        first: Lsn(first),
    };
    let mut state = shared::State {
        live: [live(1, 1), live(2, 8)].into(),
        flushed: Lsn(7),
        ..shared::State::default()
    };
    state.recycle(Lsn(7));
    assert!(state.retired.is_empty());
    state.flushed = Lsn(8);
    state.recycle(Lsn(6));
    assert!(state.retired.is_empty());
    state.recycle(Lsn(7));
    assert_eq!(state.retired.len(), 1);
    state.recycle(Lsn(8));
    assert_eq!(state.live.len(), 1, "the active file should stay");
}

#[test]
fn checkpoint_ahead_of_the_log_is_an_error() {
    let disk = FaultyDisk::new(1);
    let lost = open(&disk, SMALL, Lsn::new(1));
    assert!(matches!(lost, Err(OpenError::Damaged { .. })));
    let (wal, _, _) = open(&disk, SMALL, Lsn::default()).unwrap();
    append(&wal, 0..3);
    wal.close().unwrap();
    let last = wal.flushed();
    drop(open(&disk, SMALL, last).unwrap());
    let lost = open(&disk, SMALL, last.next());
    assert!(matches!(lost, Err(OpenError::Damaged { .. })));
}

#[test]
fn newer_file_version_is_rejected() {
    let disk = FaultyDisk::new(1);
    disk.create_dir_all(Path::new(DIRECTORY)).unwrap();
    let file = disk
        .open(&file_path(1), crate::io::OpenMode::CreateNew)
        .unwrap();
    let mut header = format::encode_file_header(1, None);
    header[8] = 2;
    let crc = crc32fast::hash(&header[..60]);
    header[60..].copy_from_slice(&crc.to_le_bytes());
    file.write_at(quipu_model::Position::new(0), &[&header])
        .unwrap();
    let refused = open(&disk, SMALL, Lsn::default());
    assert!(matches!(
        refused,
        Err(OpenError::NewerFormat {
            found: 2,
            supported: 1,
            ..
        })
    ));
}

#[test]
fn record_larger_than_a_file_is_stored() {
    let disk = FaultyDisk::new(1);
    let (wal, _, _) = open(&disk, SMALL, Lsn::default()).unwrap();
    append(&wal, 0..2);
    let large = vec![9; 10_000];
    submit(&wal, vec![record(2, large.clone()), indexed_record(3)])
        .recv()
        .unwrap()
        .unwrap();
    wal.close().unwrap();
    let (_, _, records) = open(&disk, SMALL, Lsn::default()).unwrap();
    assert_eq!(records[2].payload, large);
    assert_eq!(records.len(), 4);
}

#[test]
fn full_disk_is_reported_on_reserve_and_recovers() {
    let disk = FaultyDisk::new(1);
    let (wal, _, _) = open(&disk, SMALL, Lsn::default()).unwrap();
    disk.set_capacity(2048);
    let mut index = 0;
    let full = loop {
        match wal.reserve(1000) {
            Ok(_room) => append(&wal, index..index + 1),
            Err(ReserveError::Busy) => std::thread::yield_now(),
            Err(error) => break error,
        }
        index += 1;
    };
    assert!(matches!(full, ReserveError::DiskFull { .. }), "{full}");
    let waiting = submit(&wal, vec![record(99, vec![1; 1900])]);
    disk.set_capacity(1 << 20);
    waiting.recv().unwrap().unwrap();
    assert!(wal.failure().is_none());
    wal.close().unwrap();
}

#[test]
fn reserve_is_busy_until_a_checkpoint() {
    let disk = FaultyDisk::new(1);
    let config = WalConfig {
        file_bytes: 1 << 20,
        max_bytes: 10_000,
        ..SMALL
    };
    let (wal, _, _) = open(&disk, config, Lsn::default()).unwrap();
    drop(wal.reserve(5000).unwrap());
    submit(&wal, vec![record(0, vec![1; 9000])])
        .recv()
        .unwrap()
        .unwrap();
    assert!(matches!(wal.reserve(5000), Err(ReserveError::Busy)));
    wal.recycle(wal.last_submitted());
    drop(wal.reserve(5000).unwrap());
}

#[test]
fn drop_completes_submissions_and_stops_threads() {
    let disk = FaultyDisk::new(1);
    let (wal, _, _) = open(&disk, SMALL, Lsn::default()).unwrap();
    let outcomes: Vec<Outcome> = (0..50)
        .map(|index| submit(&wal, vec![indexed_record(index)]))
        .collect();
    drop(wal);
    let writes = disk.writes();
    for outcome in outcomes {
        outcome
            .recv()
            .expect("every append should have an outcome")
            .ok();
    }
    assert_eq!(disk.writes(), writes);
}

#[test]
fn the_log_works_on_a_real_disk() {
    for new in [RealDisk::new, RealDisk::portable] {
        let dir = tempfile::tempdir().unwrap();
        write_and_replay(&Arc::new(new(dir.path()).unwrap()));
    }
}

fn write_and_replay(disk: &Arc<RealDisk>) {
    let config = WalConfig {
        file_bytes: 1 << 20,
        max_bytes: 8 << 20,
        ..SMALL
    };
    let open = |records: &mut Vec<u64>| {
        let clock = Arc::new(SystemClock::default());
        let unrecovered =
            UnrecoveredWal::open(disk.clone(), clock, config, OpenMode::Write).unwrap();
        let visit = &mut |record: ReplayedRecord| {
            if record.kind == RecordKind::Batch {
                records.push(record.log_id.index.get());
            }
            Ok(())
        };
        let replayed = unrecovered.replay(Lsn::default(), visit).unwrap();
        replayed.resume(&Threads).unwrap()
    };
    let (wal, _) = open(&mut Vec::new());
    let outcomes: Vec<Outcome> = (0..5000)
        .map(|index| submit(&wal, vec![indexed_record(index)]))
        .collect();
    assert!(
        outcomes
            .iter()
            .all(|outcome| outcome.recv().unwrap().is_ok())
    );
    drop(wal);
    let mut records = Vec::new();
    let (wal, _) = open(&mut records);
    wal.close().unwrap();
    assert_eq!(records, (0..5000).collect::<Vec<_>>());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn arbitrary_submissions_replay_unchanged(
        groups in prop::collection::vec(prop::collection::vec(0usize..3000, 0..5), 0..12),
        file_bytes in 200u64..6000,
    ) {
        let config = WalConfig { file_bytes, ..SMALL };
        let disk = FaultyDisk::new(1);
        let (wal, _, _) = open(&disk, config, Lsn::default()).unwrap();
        let mut expected = Vec::new();
        for group in groups {
            let records: Vec<WalRecord> = group
                .into_iter()
                .map(|len| record(expected.len() as u64, vec![len as u8; len]))
                .collect();
            expected.extend(records.iter().map(|record| record.payload.concat()));
            wal.submit(records, Box::new(|result| result.unwrap())).unwrap();
        }
        wal.close().unwrap();
        disk.crash();
        let (_, _, records) = open(&disk, config, Lsn::default()).unwrap();
        let found: Vec<Vec<u8>> = records.iter().map(|record| record.payload.to_vec()).collect();
        prop_assert_eq!(found, expected);
    }
}

#[test]
fn reservation_that_is_never_used_does_not_hold_back_a_record() {
    let (wal, ..) = open(&FaultyDisk::new(1), SMALL, Lsn::default()).unwrap();
    let _unused = wal.reserve(1000).unwrap();
    append(&wal, 0..1);
    assert!(wal.flushed() >= Lsn::new(1));
}
