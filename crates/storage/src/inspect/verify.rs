//! Verification of a whole data directory.

use std::{
    collections::HashMap,
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use quipu_model::{Offset, PartitionKey};

use super::{batches, damaged, io_error, read, references::References};
use crate::{
    OpenError,
    io::{Disk, OpenMode, SystemClock, read_file},
    layout::partition_dir,
    log::{
        BLOCK_BYTES, MarkerFile, PartitionState, Seal, SegmentState, SparseIndex,
        read_damage_marker,
    },
    store::{LOCK_FILE, REVISIONS_FILE, read_format, read_peers, read_raft_state, read_revisions},
    wal::{Lsn, RecordKind, ReplayedRecord, UnrecoveredWal, WalConfig},
};

/// Corrupt or missing data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The file.
    pub path: PathBuf,
    /// The position in the file.
    pub position: u64,
    /// A description of the problem.
    pub detail: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (path, position, detail) = (self.path.display(), self.position, &self.detail);
        write!(f, "{path} at position {position}: {detail}")
    }
}

/// The result of a verification.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// The number of partitions in the last checkpoint.
    pub partitions: usize,
    /// The number of segments that were checked.
    pub segments: usize,
    /// The number of batches in these segments.
    pub batches: u64,
    /// The size of these segments in bytes.
    pub bytes: u64,
    /// The number of records in the write-ahead log after the checkpoint.
    pub wal_records: u64,
    /// `.index` and `.markers` files that are missing or do not match their segment. They are not
    /// synced, so a power failure can cause this. They contain no additional data and are rebuilt
    /// from the segments when they are needed.
    pub stale_indexes: Vec<PathBuf>,
    /// All problems that were found.
    pub problems: Vec<Problem>,
}

/// Checks all files of a data directory that contain data. Changes nothing.
///
/// # Errors
/// Returns an error if the directory is in use. All other problems are in the report.
pub fn verify(disk: &Arc<dyn Disk>) -> Result<VerifyReport, OpenError> {
    let _lock = lock(&**disk)?;
    let mut report = VerifyReport::default();
    report.record(read_format(&**disk));
    report.record(read_peers(&**disk));
    report.record(read_revisions(&**disk));
    let (after, states) = report.record(read_raft_state(&**disk)).unwrap_or_default();
    let mut removed_ranges = RemovedRanges::default();
    let mut references = References::default();
    let mut visit = |record: &ReplayedRecord| {
        removed_ranges.record(record);
        references.record(record);
    };
    for state in &states {
        report.check_set_aside(&**disk, state, &mut visit);
    }
    let wal = check_wal(disk, after, visit);
    if let Some(records) = report.record(wal) {
        report.wal_records = records;
    }
    report.partitions = states.len();
    for state in &states {
        report.check_partition(&**disk, state, &removed_ranges);
    }
    // A new partition can have references before it has a state.
    let checkpointed: HashMap<_, _> = states.iter().map(|it| (it.key, it.lsn)).collect();
    for key in references.keys() {
        let after = checkpointed.get(&key).copied().unwrap_or(after);
        report.record(references.check(&**disk, key, after));
    }
    Ok(report)
}

fn lock(disk: &dyn Disk) -> Result<Option<Box<dyn fmt::Debug + Send + Sync>>, OpenError> {
    let path = Path::new(LOCK_FILE);
    if !disk.exists(path) {
        return Ok(None);
    }
    disk.lock(path)
        .map(Some)
        .map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => OpenError::InUse,
            _ => io_error(path, error),
        })
}

/// The parts of the checkpoint that the write-ahead log removes or replaces later. Recovery does
/// not read them, and their files may already contain other data.
#[derive(Default)]
struct RemovedRanges(HashMap<PartitionKey, (Offset, Option<Offset>)>);

impl RemovedRanges {
    fn record(&mut self, record: &ReplayedRecord) {
        let (start, end) = self.0.entry(record.key).or_default();
        match record.kind {
            RecordKind::Trim => *start = (*start).max(record.base_offset),
            RecordKind::Truncate => {
                *end = Some(end.map_or(record.base_offset, |end| end.min(record.base_offset)));
            }
            RecordKind::Removed | RecordKind::Install => *end = Some(Offset::ZERO),
            _ => {}
        }
    }

    /// Returns whether the complete segment still belongs to the log.
    fn retains(&self, key: PartitionKey, segment: &SegmentState) -> bool {
        let (start, end) = self.0.get(&key).copied().unwrap_or_default();
        segment.next_offset > start && end.is_none_or(|end| segment.next_offset <= end)
    }
}

fn check_wal(
    disk: &Arc<dyn Disk>,
    after: Lsn,
    mut visit: impl FnMut(&ReplayedRecord),
) -> Result<u64, OpenError> {
    let clock = Arc::new(SystemClock::default());
    let config = WalConfig {
        file_bytes: 0,
        max_bytes: 0,
        min_referenced_bytes: 0,
        tail_bytes: 0,
    };
    let wal = UnrecoveredWal::open(Arc::clone(disk), clock, config, OpenMode::Read)?;
    let report = wal.verify(after, &mut |record| {
        visit(&record);
        Ok(())
    })?;
    Ok(report.records)
}

impl VerifyReport {
    fn problem(&mut self, path: PathBuf, position: u64, detail: String) {
        self.problems.push(Problem {
            path,
            position,
            detail,
        });
    }

    /// Adds the problem of a failed check to the report, or returns the result of a successful one.
    fn record<T>(&mut self, outcome: Result<T, OpenError>) -> Option<T> {
        let error = match outcome {
            Ok(value) => return Some(value),
            Err(error) => error,
        };
        let whole = error.to_string();
        match error {
            OpenError::Damaged {
                path,
                position,
                detail,
            } => self.problem(path, position, detail),
            OpenError::NewerFormat { path, .. } => self.problem(path, 0, whole),
            OpenError::Io { path, error, .. } => self.problem(path, 0, error.to_string()),
            OpenError::InUse | OpenError::WrongDirectories(_) => {
                self.problem(LOCK_FILE.into(), 0, whole)
            }
            OpenError::OlderCopy => self.problem(REVISIONS_FILE.into(), 0, whole),
        }
        None
    }

    fn check_set_aside(
        &mut self,
        disk: &dyn Disk,
        state: &PartitionState,
        mut visit: impl FnMut(&ReplayedRecord),
    ) {
        let Some(set_aside) = state.set_aside else {
            return;
        };
        let dir = partition_dir(state.key);
        self.record(set_aside.read(disk, (&dir, state.lsn), &mut |record| {
            visit(&record);
            Ok(())
        }));
        let detail = "damage has stopped the replay of the partition, and no start or repair has \
                      completed it yet";
        self.problem(dir, 0, detail.to_owned());
    }

    fn check_partition(
        &mut self,
        disk: &dyn Disk,
        state: &PartitionState,
        removed_ranges: &RemovedRanges,
    ) {
        let dir = partition_dir(state.key);
        let marked =
            read_damage_marker(disk, &dir, state.key).map_err(|error| io_error(&dir, error));
        if let Some(mark) = self.record(marked).flatten() {
            let detail = format!(
                "the partition is damaged and not repaired yet: {}",
                mark.detail
            );
            self.problem(mark.path, mark.position, detail);
        }
        let mut expected_offset = None;
        for segment in &state.segments {
            let at = expected_offset.unwrap_or(segment.base);
            if segment.base != at {
                let detail = format!(
                    "the segment with offsets {at} to {} is missing",
                    segment.base
                );
                self.problem(dir.clone(), 0, detail);
            }
            expected_offset = Some(segment.next_offset);
            if removed_ranges.retains(state.key, segment) {
                self.segments += 1;
                let checked = self.check_segment(disk, &dir, segment);
                self.record(checked);
            }
        }
        let end = expected_offset.unwrap_or(state.start_offset);
        if end != state.end_offset {
            let detail = format!(
                "its segments end at offset {end}, but the log ends at {}",
                state.end_offset
            );
            self.problem(dir, 0, detail);
        }
    }

    fn check_segment(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        segment: &SegmentState,
    ) -> Result<(), OpenError> {
        let path = segment.path(dir, "log");
        let (mut is_transactional, mut lacks_markers) = (false, false);
        if segment.sealed {
            let seal = check_seal(disk, &path, segment)?;
            lacks_markers = MarkerFile::load(disk, &path, &seal).is_none();
            if SparseIndex::load(disk, &path, &seal).is_none() {
                self.stale_indexes.push(path.with_extension("index"));
            }
        }
        let (mut count, mut first, mut next) = (0, None, segment.base);
        batches(disk, &path, 0, Some(segment.bytes), |_, batch| {
            let header = batch.header();
            is_transactional |= header.is_transactional();
            first.get_or_insert(header.base_offset);
            next = header.next_offset();
            count += 1;
        })?;
        if is_transactional && lacks_markers {
            self.stale_indexes.push(path.with_extension("markers"));
        }
        self.batches += count;
        self.bytes += segment.bytes;
        // Compaction removes batches, but never the last one of a segment.
        let first = match segment.generation {
            0 => first.unwrap_or(segment.base),
            _ => segment.base,
        };
        if (first, next) == (segment.base, segment.next_offset) {
            return Ok(());
        }
        let (base, expected_offset) = (segment.base, segment.next_offset);
        let detail = format!(
            "its batches end at offset {next}, but should go from {base} to {expected_offset}"
        );
        Err(damaged(&path, 0, detail))
    }
}

/// Checks a sealed segment's seal and blocks.
fn check_seal(disk: &dyn Disk, log: &Path, segment: &SegmentState) -> Result<Seal, OpenError> {
    let whole = |path: &Path| read_file(disk, path).map_err(|error| io_error(path, error));
    let path = log.with_extension("seal");
    let seal = Seal::decode(&whole(&path)?).map_err(|detail| damaged(&path, 0, detail))?;
    let named = (segment.base, segment.next_offset, segment.bytes);
    if (seal.base, seal.next_offset, seal.data_bytes) != named {
        return Err(damaged(&path, 0, "the seal belongs to another segment"));
    }
    let file = disk
        .open(log, OpenMode::Read)
        .map_err(|error| io_error(log, error))?;
    let mut position = 0;
    while position < seal.data_bytes {
        let len = BLOCK_BYTES.min(seal.data_bytes - position);
        seal.check(position, &read(&*file, log, position, len)?)
            .map_err(|at| damaged(log, at.get(), "a block does not match its checksum"))?;
        position += len;
    }
    Ok(seal)
}
