//! A segment: a file of record batches with a sparse index, and a seal once it is closed and
//! complete.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use quipu_model::{
    LogId, Offset, Position, ProducerId, RaftIndex, Term, TimestampMs,
    batch::{BatchHeader, Marker},
};

use super::{
    index::{IndexEntry, SparseIndex, UNKNOWN_RAFT_INDEX},
    marker_index::{IndexedMarker, MarkerFile, MarkerIndex},
    readers::Readers,
    scan::BatchScanner,
    seal::{BLOCK_BYTES, BlockCrcs, Seal},
    state::{CompactionInfo, SegmentState},
    tail::SegmentTail,
};
use crate::io::{Disk, DiskFile, OpenMode, is_unreadable};

/// The extensions of the files of a sealed segment. The seal is last, because it states that the
/// segment is complete.
pub(super) const EXTENSIONS: [&str; 5] = ["log", "index", "producers", "markers", "seal"];

/// The error of reading a segment.
#[derive(Debug)]
pub(super) enum SegmentError {
    /// The bytes do not match their checksum or are otherwise invalid.
    Corrupt {
        position: Position,
        detail: String,
    },
    Io(io::Error),
}

impl SegmentError {
    /// Converts the error of a read. Lost bytes are corrupt ones, but a lack of memory or of
    /// descriptors says nothing about the segment.
    pub(super) fn of_read(position: Position, error: io::Error) -> Self {
        match is_unreadable(&error) {
            true => Self::Corrupt {
                position,
                detail: format!("the disk cannot read it: {error}"),
            },
            false => Self::Io(error),
        }
    }
}

impl From<io::Error> for SegmentError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Returns the path of a segment's file with one of the [`EXTENSIONS`].
///
/// The name contains the base offset and the term of the segment's first entry. After a truncation,
/// a segment of a later term can start at the same offset while a checkpoint still refers to the
/// old one. Segments that were copied from another replica or written by compaction can have the
/// same offset and term as an existing one, so their names also contain a generation (see
/// [`SegmentState::path`](super::SegmentState::path)).
pub(crate) fn segment_path(dir: &Path, base: Offset, term: Term, extension: &str) -> PathBuf {
    dir.join(format!("{:020}-{}.{extension}", base.get(), term))
}

/// Parses the base offset in the name of a segment's file.
pub(super) fn parse_base_offset(name: &str) -> Option<Offset> {
    let base = name.split('-').next()?;
    base.parse().ok().map(Offset::new)
}

/// Parses the generation in the name of a segment's file. Returns 0 if there is none.
pub(super) fn parse_generation(name: &str) -> u32 {
    let stem = name.split('.').next().unwrap_or_default();
    let generation = stem.split('-').nth(2);
    generation
        .and_then(|number| number.parse().ok())
        .unwrap_or_default()
}

/// A segment as readers see it. All bytes below `len` are in the file or in the tail, and never
/// change.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(super) base: Offset,
    /// The term of the first batch.
    pub(super) term: Term,
    /// The Raft index that the first batch had when it was appended.
    pub(super) first_index: RaftIndex,
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn DiskFile>,
    /// Whether the spare file has not been renamed to `path` yet. Held during the rename.
    pub(super) has_spare_name: Mutex<bool>,
    pub(super) tail: SegmentTail,
    /// Held while the tail is written.
    pub(super) writing: Mutex<()>,
    /// Whether the next write of all tails includes this one.
    pub(super) is_listed: AtomicBool,
    pub(super) readers: Readers,
    pub(super) created: TimestampMs,
    compacted: Mutex<Option<CompactionInfo>>,
    len: AtomicU64,
    next_offset: AtomicU64,
    max_timestamp: AtomicI64,
    /// The sparse index. `None` for a sealed segment whose index is not loaded yet.
    index: RwLock<Option<SparseIndex>>,
    /// The marker index. `None` until it is needed if the segment was opened sealed or truncated.
    markers: RwLock<Option<MarkerIndex>>,
    pub(super) seal: OnceLock<Seal>,
    /// The checksums until the seal has them. They are incomplete only until recovery has checked
    /// the batches.
    pub(super) crcs: Mutex<BlockCrcs>,
    newly_truncated: AtomicBool,
    /// The last time when all blocks were checked, by the monotonic clock.
    scrubbed_at: Mutex<Option<Duration>>,
    /// Whether the start has trusted a summary instead of reading the segment.
    is_unread_at_start: AtomicBool,
    /// Set while recovery checks the segment. A map would also read megabytes around each range.
    pub(super) copies_reads: AtomicBool,
}

impl Segment {
    pub(super) fn new(
        (base, first): (Offset, LogId),
        (path, file): (PathBuf, Arc<dyn DiskFile>),
        created: TimestampMs,
    ) -> Self {
        Self {
            base,
            term: first.term,
            first_index: first.index,
            path,
            file,
            has_spare_name: Mutex::new(false),
            tail: SegmentTail::default(),
            writing: Mutex::default(),
            is_listed: AtomicBool::new(false),
            readers: Readers::default(),
            created,
            compacted: Mutex::new(None),
            len: AtomicU64::new(0),
            next_offset: AtomicU64::new(base.get()),
            max_timestamp: AtomicI64::new(TimestampMs::NONE.get()),
            index: RwLock::new(Some(SparseIndex::InMemory(Vec::new()))),
            markers: RwLock::new(Some(MarkerIndex::Unused)),
            seal: OnceLock::new(),
            crcs: Mutex::default(),
            newly_truncated: AtomicBool::new(false),
            scrubbed_at: Mutex::new(None),
            is_unread_at_start: AtomicBool::new(false),
            copies_reads: AtomicBool::new(false),
        }
    }

    /// Opens a sealed segment with the seal that was read from its file.
    pub(super) fn open_sealed(
        disk: &dyn Disk,
        path: PathBuf,
        (term, created): (Term, TimestampMs),
        seal: Seal,
    ) -> io::Result<Self> {
        let file = disk.open(&path, OpenMode::Read)?;
        if file.len()? < seal.data_bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let segment = Self::new(
            (
                seal.base,
                LogId {
                    term,
                    index: seal.first_index,
                },
            ),
            (path, file),
            created,
        );
        segment.publish(seal.data_bytes, seal.next_offset, seal.max_timestamp);
        *segment.index.write() = None;
        *segment.markers.write() = None;
        let _ = segment.seal.set(seal);
        Ok(segment)
    }

    /// Returns this segment truncated to `end`, which must be the end of a batch. It uses the same
    /// file and ignores the bytes after the new end.
    pub(super) fn truncated_at(&self, end: Offset) -> Result<Self, SegmentError> {
        let from = self.search_from(|entry| entry.offset <= end)?;
        let (mut position, mut max_timestamp) = (from.position, from.max_timestamp_before);
        let mut scan = BatchScanner::new(self, from.position);
        let mut reached = from.offset;
        while reached < end
            && let Some((header, at)) = scan.next_header()?
        {
            reached = header.next_offset();
            position = at.plus(header.total_len() as u64);
            max_timestamp = max_timestamp.max(header.max_timestamp);
        }
        if reached != end {
            let detail = format!("no batch ends at offset {end}, at which the log was truncated");
            return Err(SegmentError::Corrupt { position, detail });
        }
        let first = LogId {
            term: self.term,
            index: self.first_index,
        };
        let file = (self.path.clone(), Arc::clone(&self.file));
        let segment = Self::new((self.base, first), file, self.created);
        segment.publish(position.get(), end, max_timestamp);
        *segment.crcs.lock() = self.crcs_before(position)?;
        segment.newly_truncated.store(true, Ordering::Release);
        let index = self.with_index(|index| index.truncated_at(position))?;
        *segment.index.write() = Some(index);
        *segment.markers.write() = None;
        Ok(segment)
    }

    /// Returns the segment's state for a checkpoint.
    pub(super) fn state(&self) -> SegmentState {
        SegmentState {
            base: self.base,
            next_offset: self.next_offset(),
            first: LogId {
                term: self.term,
                index: self.first_index,
            },
            sealed: self.is_sealed(),
            bytes: self.len(),
            created: self.created,
            generation: self.generation(),
            compacted: self.compacted(),
        }
    }

    pub(super) fn generation(&self) -> u32 {
        let name = self.path.file_name().and_then(|name| name.to_str());
        name.map_or(0, parse_generation)
    }

    pub(super) fn compacted(&self) -> Option<CompactionInfo> {
        *self.compacted.lock()
    }

    pub(super) fn set_compacted(&self, compacted: Option<CompactionInfo>) {
        *self.compacted.lock() = compacted;
    }

    /// Returns whether the last checkpoint may still describe this segment as it was before a
    /// truncation. Such a segment must not be sealed, because after a crash the seal would not
    /// match the checkpoint.
    pub(super) fn is_newly_truncated(&self) -> bool {
        self.newly_truncated.load(Ordering::Acquire)
    }

    /// Marks a segment that was opened again as truncated since the last checkpoint.
    pub(super) fn mark_newly_truncated(&self) {
        self.newly_truncated.store(true, Ordering::Release);
    }

    /// Called when a checkpoint describes the segment in its current state.
    pub(super) fn clear_newly_truncated(&self) {
        self.newly_truncated.store(false, Ordering::Release);
    }

    pub(crate) fn base(&self) -> Offset {
        self.base
    }

    pub(crate) fn len(&self) -> u64 {
        self.len.load(Ordering::Acquire)
    }

    pub(super) fn next_offset(&self) -> Offset {
        Offset::new(self.next_offset.load(Ordering::Acquire))
    }

    pub(super) fn max_timestamp(&self) -> TimestampMs {
        TimestampMs::new(self.max_timestamp.load(Ordering::Acquire))
    }

    pub(super) fn records(&self) -> u64 {
        self.next_offset().since(self.base)
    }

    /// Returns the checksum of the whole segment if it is sealed.
    pub(super) fn checksum(&self) -> Option<u32> {
        self.seal.get().map(Seal::checksum)
    }

    pub(super) fn has_index(&self) -> bool {
        self.index.read().is_some()
    }

    pub(crate) fn is_sealed(&self) -> bool {
        self.seal.get().is_some()
    }

    /// Makes everything up to `len` visible to readers. `len` is stored last, so a reader that sees
    /// the new length also sees the other values.
    pub(super) fn publish(&self, len: u64, next_offset: Offset, max_timestamp: TimestampMs) {
        self.max_timestamp
            .fetch_max(max_timestamp.get(), Ordering::AcqRel);
        self.next_offset.store(next_offset.get(), Ordering::Release);
        self.len.store(len, Ordering::Release);
    }

    pub(super) fn push_index(&self, entry: IndexEntry) {
        if let Some(index) = self.index.write().as_mut() {
            index.push(entry);
        }
    }

    /// Sets a rebuilt index.
    pub(super) fn set_index(&self, index: SparseIndex) {
        *self.index.write() = Some(index);
    }

    pub(crate) fn scrubbed_at(&self) -> Option<Duration> {
        *self.scrubbed_at.lock()
    }

    pub(crate) fn set_scrubbed_at(&self, at: Duration) {
        *self.scrubbed_at.lock() = Some(at);
    }

    pub(super) fn set_unread_at_start(&self, is_unread: bool) {
        self.is_unread_at_start.store(is_unread, Ordering::Relaxed);
    }

    /// Returns whether this process has neither written nor checked some bytes at its start.
    pub(crate) fn is_unread_at_start(&self) -> bool {
        self.is_sealed() || self.is_unread_at_start.load(Ordering::Relaxed)
    }

    /// Calls `use_index` with the index. Rebuilds the index first if it is not loaded.
    pub(super) fn with_index<T>(
        &self,
        use_index: impl FnOnce(&SparseIndex) -> T,
    ) -> Result<T, SegmentError> {
        if let Some(index) = self.index.read().as_ref() {
            return Ok(use_index(index));
        }
        let mut slot = self.index.write();
        let index = match slot.take() {
            Some(index) => index,
            None => self.rebuild_index()?,
        };
        Ok(use_index(slot.insert(index)))
    }

    /// Loads the index from its file if it matches the seal, so that it need not be rebuilt.
    pub(super) fn load_index(&self, disk: &dyn Disk) {
        if let Some(seal) = self.seal.get()
            && let Some(index) = SparseIndex::load(disk, &self.path, seal)
        {
            self.set_index(index);
        }
    }

    /// Rebuilds the index from the segment's batches. The result has no Raft indexes, because the
    /// segment does not contain them.
    fn rebuild_index(&self) -> Result<SparseIndex, SegmentError> {
        tracing::warn!(path = %self.path.display(), "the index does not match the segment's seal: rebuilding the index");
        let mut entries = Vec::new();
        let mut max_timestamp = TimestampMs::NONE;
        let mut next_entry_at = 0;
        let mut scan = BatchScanner::new(self, Position::default());
        while let Some((header, position)) = scan.next_header()? {
            if position.get() >= next_entry_at {
                entries.push(IndexEntry {
                    offset: header.base_offset,
                    raft_index: UNKNOWN_RAFT_INDEX,
                    position,
                    max_timestamp_before: max_timestamp,
                });
                next_entry_at = position.get() + BLOCK_BYTES;
            }
            max_timestamp = max_timestamp.max(header.max_timestamp);
        }
        Ok(SparseIndex::InMemory(entries))
    }

    /// Adds the next batch, which starts at `offset`, to the marker index if it is transactional.
    pub(super) fn record_transactional(
        &self,
        header: &BatchHeader,
        marker: Option<Marker>,
        offset: Offset,
    ) {
        if header.is_transactional()
            && let Some(markers) = self.markers.write().as_mut()
        {
            markers.record(header, marker, offset);
        }
    }

    pub(super) fn set_markers(&self, markers: MarkerIndex) {
        *self.markers.write() = Some(markers);
    }

    /// Returns the indexed markers of the active segment from an offset on, or `None` if it has no
    /// transactional batches.
    pub(super) fn markers_from(&self, offset: Offset) -> Option<Vec<IndexedMarker>> {
        let markers = self.markers.read();
        let all = markers.as_ref()?.in_memory()?;
        Some(all.filter(|marker| marker.offset >= offset).collect())
    }

    /// Returns the number of entries in the marker index, or 0 if it is not loaded.
    pub(super) fn indexed_markers(&self) -> usize {
        self.markers.read().as_ref().map_or(0, MarkerIndex::len)
    }

    /// Returns whether [`Self::next_marker`] needs no file.
    pub(super) fn has_markers_in_memory(&self) -> bool {
        // A rebuild holds the lock while it reads the segment.
        let markers = self.markers.try_read();
        markers
            .is_some_and(|it| matches!(*it, Some(MarkerIndex::Unused | MarkerIndex::InMemory(_))))
    }

    /// Loads the marker index from its file, unless it is loaded or there is no valid file.
    pub(super) fn load_markers(&self, disk: &dyn Disk) {
        if self.markers.read().is_none() {
            self.open_markers(disk);
        }
    }

    fn open_markers(&self, disk: &dyn Disk) {
        if let Some(seal) = self.seal.get()
            && let Some(file) = MarkerFile::load(disk, &self.path, seal)
        {
            self.set_markers(MarkerIndex::Stored(Box::new(file)));
        }
    }

    /// See [`MarkerIndex::next`]. Loads or rebuilds the index first if necessary.
    pub(super) fn next_marker(
        &self,
        disk: &dyn Disk,
        producer: ProducerId,
        offset: Offset,
    ) -> Result<Option<IndexedMarker>, SegmentError> {
        self.load_markers(disk);
        let search = |markers: &Option<MarkerIndex>| markers.as_ref()?.next(producer, offset).ok();
        if let Some(found) = search(&self.markers.read()) {
            return Ok(found);
        }
        let mut markers = self.markers.write();
        loop {
            if let Some(found) = search(&markers) {
                return Ok(found);
            }
            *markers = Some(self.rebuild_markers()?);
        }
    }

    fn rebuild_markers(&self) -> Result<MarkerIndex, SegmentError> {
        let mut markers = MarkerIndex::Unused;
        let mut scan = BatchScanner::new(self, Position::default());
        while let Some((header, marker)) = scan.next_with_marker()? {
            markers.record(&header, marker, header.base_offset);
        }
        Ok(markers)
    }

    /// Returns the start of a search by offset or time: the last index entry for which `before` is
    /// true, or the start of the segment.
    pub(super) fn search_from(
        &self,
        before: impl Fn(&IndexEntry) -> bool,
    ) -> Result<IndexEntry, SegmentError> {
        Ok(self
            .with_index(|index| index.last_where(before))?
            .unwrap_or_else(|| self.start()))
    }

    /// Returns the start of a search by Raft index.
    pub(super) fn search_from_raft(
        &self,
        raft_index: RaftIndex,
    ) -> Result<IndexEntry, SegmentError> {
        let found =
            self.with_index(|index| index.last_where(|entry| entry.raft_index <= raft_index))?;
        Ok(found.unwrap_or_else(|| self.start()))
    }

    fn start(&self) -> IndexEntry {
        IndexEntry {
            offset: self.base,
            raft_index: self.first_index,
            position: Position::default(),
            max_timestamp_before: TimestampMs::NONE,
        }
    }

    /// Returns the seal of a closed segment. Writes the files that the seal refers to, and the seal
    /// under a temporary name. Nothing is synced. Blocks.
    pub(super) fn write_seal(&self, disk: &dyn Disk, producers: Option<&[u8]>) -> io::Result<Seal> {
        let index = self
            .with_index(SparseIndex::encode)
            .map_err(|error| match error {
                SegmentError::Io(error) => error,
                SegmentError::Corrupt { detail, .. } => io::Error::other(detail),
            })?;
        let seal = Seal {
            base: self.base,
            next_offset: self.next_offset(),
            first_index: self.first_index,
            max_timestamp: self.max_timestamp(),
            data_bytes: self.len(),
            index_crc: crc32fast::hash(&index),
            block_crcs: self.block_crcs()?,
        };
        crate::io::write_file(disk, &self.path.with_extension("index"), &index)?;
        let snapshot = self.path.with_extension("producers");
        match producers {
            Some(producers) => crate::io::write_file(disk, &snapshot, producers)?,
            // A snapshot from before a truncation would contain removed batches.
            None if disk.exists(&snapshot) => disk.remove_file(&snapshot)?,
            None => {}
        }
        let markers = self.markers.read().as_ref().and_then(|m| m.encode(&seal));
        if let Some(markers) = &markers {
            crate::io::write_file(disk, &self.path.with_extension("markers"), markers)?;
        }
        crate::io::write_file(disk, &self.path.with_extension("tmp"), &seal.encode())?;
        Ok(seal)
    }

    /// Starts to use a seal whose file is durable.
    pub(super) fn set_sealed(&self, disk: &dyn Disk, seal: Seal) {
        let _ = self.seal.set(seal);
        *self.crcs.lock() = BlockCrcs::default();
        self.tail.release(u64::MAX);
        self.load_index(disk);
        if matches!(*self.markers.read(), Some(MarkerIndex::InMemory(_))) {
            self.open_markers(disk);
        }
        self.file
            .deallocate_from(Position::new(self.len().next_multiple_of(4096)));
    }
}
