//! Repair of a segment. The new file combines the valid parts of the old file with data from other
//! replicas.
//!
//! The new file is named `….log.mending` until all of its bytes are verified and synced, and then
//! `….log.mended`. The damaged file is renamed to `….log.damaged`, and the new file takes its
//! place. If the node stops between these two steps, the next start completes them. A damaged seal
//! is recreated once the segment's data is valid.

use std::{
    collections::VecDeque,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use quipu_model::{Offset, Position, TimestampMs, batch::split_batches};

use super::{
    check::check_unsealed,
    corrupt_ranges::{
        ChecksumSource, CorruptRange, find_by_batches, find_by_seal, open_if_complete,
    },
    error::RepairError,
    index::SparseIndex,
    producers::ProducerTable,
    raft_metadata::RaftMetadata,
    seal::{BLOCK_BYTES, Seal},
    segment::{Segment, SegmentError},
    state::SegmentState,
};
use crate::io::{Disk, DiskFile, OpenMode, read_file};

const REPAIRING_SUFFIX: &str = "mending";
const REPAIRED_SUFFIX: &str = "mended";
const DAMAGED_SUFFIX: &str = "damaged";
/// The maximum number of damaged files that a partition keeps. Those of the oldest segments are
/// removed first.
const MAX_DAMAGED_FILES: usize = 4;
const COPY_CHUNK_BYTES: usize = 1 << 20;

/// The repair of a damaged segment. While there is a [`next_range`](SegmentRepair::next_range),
/// [`append`](SegmentRepair::append) its batches. Then call [`finish`](SegmentRepair::finish).
#[derive(Debug)]
pub struct SegmentRepair {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    segment: SegmentState,
    raft: Arc<RaftMetadata>,
    checksum_source: ChecksumSource,
    /// The new file, if the old one has corrupt ranges.
    new: Option<Arc<dyn DiskFile>>,
    corrupt_ranges: VecDeque<CorruptRange>,
    /// The position up to which the first corrupt range is filled.
    position: u64,
    expected_offset: Offset,
    /// Whether the whole segment is fetched, because replacing the corrupt ranges was not enough.
    fetch_all: bool,
    reseal: bool,
}

impl SegmentRepair {
    /// Searches a segment for corrupt ranges. Returns `None` if it needs no repair. Blocks.
    pub(super) fn examine(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        segment: SegmentState,
        raft: &Arc<RaftMetadata>,
    ) -> Result<Option<Self>, RepairError> {
        let path = segment.path(dir, "log");
        let failed = |error| RepairError::io(&path, error);
        let old = open_if_complete(&**disk, &path, &segment).map_err(failed)?;
        let seal = segment.sealed.then(|| read_seal(&**disk, &path, &segment));
        let (checksum_source, corrupt_ranges, reseal) = match seal {
            Some(Some(seal)) => {
                let index = SparseIndex::load(&**disk, &path, &seal);
                let corrupt_ranges = find_by_seal(old.as_deref(), &segment, &seal, index.as_ref());
                let reseal = index.is_none() && !corrupt_ranges.is_empty();
                (ChecksumSource::Seal(Arc::new(seal)), corrupt_ranges, reseal)
            }
            unsealed => {
                let corrupt_ranges =
                    find_by_batches(old.as_deref(), &segment, raft).map_err(failed)?;
                let reseal = unsealed.is_some();
                (
                    ChecksumSource::Batches(Arc::clone(raft)),
                    corrupt_ranges,
                    reseal,
                )
            }
        };
        if corrupt_ranges.is_empty() && !reseal {
            return Ok(None);
        }
        let mut repair = Self {
            disk: Arc::clone(disk),
            dir: dir.to_owned(),
            segment,
            raft: Arc::clone(raft),
            checksum_source,
            new: None,
            corrupt_ranges: corrupt_ranges.into(),
            position: 0,
            expected_offset: segment.base,
            fetch_all: false,
            reseal,
        };
        if !repair.corrupt_ranges.is_empty() {
            repair.begin(old.as_deref()).map_err(failed)?;
        }
        repair.rewind();
        Ok(Some(repair))
    }

    /// Creates the new file with the valid parts of the old one.
    fn begin(&mut self, old: Option<&dyn DiskFile>) -> io::Result<()> {
        let path = self.path().with_added_extension(REPAIRING_SUFFIX);
        if self.disk.exists(&path) {
            self.disk.remove_file(&path)?;
        }
        let new = self.disk.open(&path, OpenMode::CreateNew)?;
        new.allocate(self.segment.bytes)?;
        if let Some(old) = old {
            let mut from = 0;
            for corrupt_range in &self.corrupt_ranges {
                copy(old, &*new, from, corrupt_range.positions.start)?;
                from = corrupt_range.positions.end;
            }
            copy(old, &*new, from, self.segment.bytes)?;
        }
        self.new = Some(new);
        Ok(())
    }

    /// Returns the path of the segment's file.
    pub fn path(&self) -> PathBuf {
        self.segment.path(&self.dir, "log")
    }

    /// Returns whether the repair would notice batches that the group has replaced. That needs the
    /// seal, or the term of each batch. A segment without known terms has only committed batches.
    pub fn detects_other_batches(&self) -> bool {
        let segment = &self.segment;
        matches!(self.checksum_source, ChecksumSource::Seal(_))
            || !segment.may_have_gaps() && self.raft.is_complete_from(segment.first.index)
    }

    /// Returns the offsets that have to be [appended](Self::append) next, as a start and an
    /// exclusive end. Returns `None` if nothing is missing.
    pub fn next_range(&self) -> Option<(Offset, Offset)> {
        let corrupt_range = self.corrupt_ranges.front()?;
        Some((self.expected_offset, corrupt_range.offsets.end))
    }

    /// Adds batches from another replica, and returns the number of bytes that were used. The
    /// batches must start at the first offset of [`next_range`](Self::next_range). Those after its
    /// end are ignored. Blocks.
    ///
    /// # Errors
    /// Returns [`RepairError::DataMismatch`] if the batches cannot be the original ones. The whole
    /// range then has to be fetched again, from another replica.
    pub fn append(&mut self, batches: Bytes) -> Result<u64, RepairError> {
        let before = self.position;
        let taken = self.fill(batches);
        if let Err(RepairError::DataMismatch { .. }) = taken {
            self.rewind();
        }
        taken.map(|position| position.saturating_sub(before))
    }

    /// Adds batches to the first corrupt range, and returns the position up to which it is filled.
    fn fill(&mut self, batches: Bytes) -> Result<u64, RepairError> {
        let path = self.path();
        let (Some(corrupt_range), Some(new)) = (self.corrupt_ranges.front(), &self.new) else {
            return Ok(self.position);
        };
        let end = corrupt_range.offsets.end;
        let has_gaps = self.segment.may_have_gaps();
        let mut past = false;
        let mismatch = |position, detail: String| {
            let path = path.clone();
            Err(RepairError::DataMismatch {
                path,
                position,
                detail,
            })
        };
        for batch in split_batches(batches) {
            if self.expected_offset >= end {
                break;
            }
            let batch = match batch {
                Ok(batch) => batch,
                Err(error) => return mismatch(self.position, error.to_string()),
            };
            let (header, len) = (batch.header(), batch.bytes().len() as u64);
            past = has_gaps && header.base_offset >= end;
            if past {
                break;
            }
            let follows = header.base_offset == self.expected_offset
                || (has_gaps && header.base_offset > self.expected_offset);
            if !follows {
                let found = header.base_offset;
                return mismatch(
                    self.position,
                    format!(
                        "a batch has base offset {found} instead of {}",
                        self.expected_offset
                    ),
                );
            }
            if self.position + len > corrupt_range.positions.end || header.next_offset() > end {
                return mismatch(
                    self.position,
                    "the batches differ from the original ones".to_owned(),
                );
            }
            new.write_at(Position::new(self.position), &[batch.bytes()])
                .map_err(|error| RepairError::io(&path, error))?;
            self.position += len;
            self.expected_offset = header.next_offset();
        }
        let reached = self.position;
        if self.expected_offset >= end
            || past
            || (has_gaps && reached == corrupt_range.positions.end)
        {
            if reached != corrupt_range.positions.end {
                return mismatch(
                    reached,
                    "the batches have fewer bytes than the original ones".to_owned(),
                );
            }
            self.corrupt_ranges.pop_front();
            self.rewind();
        }
        Ok(reached)
    }

    /// Discards the data of an incomplete range. The whole range has to be fetched again.
    pub fn rewind(&mut self) {
        if let Some(corrupt_range) = self.corrupt_ranges.front() {
            (self.position, self.expected_offset) =
                (corrupt_range.positions.start, corrupt_range.offsets.start);
        }
    }

    /// Verifies the new file, makes it durable, and replaces the damaged one with it. Returns
    /// `false` if the result does not match the checksums; the whole segment then has to be
    /// fetched. Blocks.
    ///
    /// # Errors
    /// Returns [`RepairError::DataMismatch`] if the result does not match although the whole
    /// segment was fetched.
    pub fn finish(&mut self) -> Result<bool, RepairError> {
        let path = self.path();
        if let Some(new) = &self.new {
            let failed = |error| RepairError::io(&path, error);
            new.sync().map_err(failed)?;
            match self.check(new) {
                Ok(()) => {}
                Err(SegmentError::Io(error)) => return Err(failed(error)),
                Err(SegmentError::Corrupt { position, detail }) if self.fetch_all => {
                    return Err(RepairError::DataMismatch {
                        path,
                        position: position.get(),
                        detail,
                    });
                }
                Err(SegmentError::Corrupt { .. }) => {
                    self.fetch_all = true;
                    self.corrupt_ranges =
                        VecDeque::from([CorruptRange::entire_segment(&self.segment)]);
                    self.rewind();
                    return Ok(false);
                }
            }
            let repairing = path.with_added_extension(REPAIRING_SUFFIX);
            let repaired = path.with_added_extension(REPAIRED_SUFFIX);
            self.disk.rename(&repairing, &repaired).map_err(failed)?;
            self.disk.sync_dir(&self.dir).map_err(failed)?;
            complete_repairs(&*self.disk, &self.dir).map_err(failed)?;
        }
        if self.reseal {
            self.make_seal()?;
        }
        Ok(true)
    }

    fn check(&self, new: &Arc<dyn DiskFile>) -> Result<(), SegmentError> {
        match &self.checksum_source {
            ChecksumSource::Seal(seal) => check_blocks(&**new, seal),
            ChecksumSource::Batches(raft) => check_unsealed(&self.as_segment(new), raft).map(drop),
        }
    }

    fn as_segment(&self, file: &Arc<dyn DiskFile>) -> Segment {
        let state = &self.segment;
        let file = (self.path(), Arc::clone(file));
        let segment = Segment::new((state.base, state.first), file, state.created);
        segment.publish(state.bytes, state.next_offset, TimestampMs::NONE);
        segment
    }

    /// Recreates the seal of a segment whose batches are all valid.
    fn make_seal(&self) -> Result<(), RepairError> {
        let (disk, path) = (&*self.disk, self.path());
        let failed = |error| RepairError::io(&path, error);
        let file = disk.open(&path, OpenMode::Write).map_err(failed)?;
        let segment = self.as_segment(&file);
        let index = check_unsealed(&segment, &self.raft).map_err(|error| match error {
            SegmentError::Io(error) => failed(error),
            SegmentError::Corrupt { position, detail } => RepairError::DataMismatch {
                path: path.clone(),
                position: position.get(),
                detail,
            },
        })?;
        segment.set_index(index);
        let producers = read_file(disk, &path.with_extension("producers")).ok();
        let producers = producers.filter(|bytes| ProducerTable::decode(bytes).is_some());
        let seal = path.with_extension("seal");
        if disk.exists(&seal) {
            let aside = seal.with_added_extension(DAMAGED_SUFFIX);
            disk.rename(&seal, &aside).map_err(failed)?;
        }
        segment.seal(disk, producers.as_deref()).map_err(failed)
    }
}

/// Reads the seal. Returns `None` if it is invalid or does not belong to this segment.
fn read_seal(disk: &dyn Disk, log: &Path, segment: &SegmentState) -> Option<Seal> {
    let seal = read_file(disk, &log.with_extension("seal")).ok()?;
    let seal = Seal::decode(&seal).ok()?;
    let named = (segment.base, segment.next_offset, segment.bytes);
    ((seal.base, seal.next_offset, seal.data_bytes) == named).then_some(seal)
}

pub(super) fn check_blocks(file: &dyn DiskFile, seal: &Seal) -> Result<(), SegmentError> {
    let mut block = vec![0; BLOCK_BYTES as usize];
    for start in (0..seal.data_bytes).step_by(BLOCK_BYTES as usize) {
        let len = BLOCK_BYTES.min(seal.data_bytes - start) as usize;
        file.read_into(Position::new(start), &mut block[..len])?;
        let checked = seal.check(start, &block[..len]);
        checked.map_err(|position| SegmentError::Corrupt {
            position,
            detail: "the data of other replicas does not match the seal".to_owned(),
        })?;
    }
    Ok(())
}

fn copy(from: &dyn DiskFile, to: &dyn DiskFile, start: u64, end: u64) -> io::Result<()> {
    let mut buffer = vec![0; COPY_CHUNK_BYTES.min(end.saturating_sub(start) as usize)];
    let mut at = start;
    while at < end {
        let len = COPY_CHUNK_BYTES.min((end - at) as usize);
        from.read_into(Position::new(at), &mut buffer[..len])?;
        to.write_at(Position::new(at), &[&buffer[..len]])?;
        to.start_writeback(Position::new(at), len as u64);
        at += len as u64;
    }
    Ok(())
}

/// Returns whether a file is a copy of a damaged one. It is kept for manual inspection as long as
/// its segment exists. The store never reads it.
pub(super) fn is_damaged_copy(path: &Path) -> bool {
    path.extension()
        .is_some_and(|extension| extension == DAMAGED_SUFFIX)
}

/// Replaces damaged files with their repaired versions, and removes old damaged files above the
/// limit. Returns the names that the directory had before.
///
/// # Errors
/// Returns an error if the disk fails.
pub(super) fn complete_repairs(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<String>> {
    let names = disk.list(dir)?;
    let mut switched = false;
    for repaired in names.iter().map(|name| dir.join(name)) {
        if repaired
            .extension()
            .is_none_or(|extension| extension != REPAIRED_SUFFIX)
        {
            continue;
        }
        let log = repaired.with_extension("");
        let aside = log.with_added_extension(DAMAGED_SUFFIX);
        if disk.exists(&log) {
            disk.rename(&log, &aside)?;
        }
        disk.rename(&repaired, &log)?;
        switched = true;
    }
    if !switched {
        return Ok(names);
    }
    disk.sync_dir(dir)?;
    let paths = disk.list(dir)?.into_iter().map(|name| dir.join(name));
    let kept: Vec<_> = paths.filter(|path| is_damaged_copy(path)).collect();
    for old in &kept[..kept.len().saturating_sub(MAX_DAMAGED_FILES)] {
        disk.remove_file(old)?;
    }
    Ok(names)
}
