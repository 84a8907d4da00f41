//! The transfer of another replica's segments. They are stored in files beside the log, which are
//! not used until all of them are complete.
//!
//! The files are in the subdirectory `incoming` of the partition and have the same names as in a
//! log. A complete segment has a seal. A segment without a seal was interrupted; its valid batches
//! are kept.
//!
//! The newest segments are copied first. Retention deletes the oldest ones meanwhile, so no time is
//! spent on them.

use std::{
    collections::{BTreeMap, HashSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use quipu_model::{
    LeaderEpoch, Offset, Position, Term, TimestampMs,
    batch::{BatchHeader, Marker},
};

use super::{
    InvalidCopy, Manifest, ManifestSegment, PartitionLog, check_copied_batches,
    index::{IndexEntry, UNKNOWN_RAFT_INDEX},
    seal::{BLOCK_BYTES, Seal},
    segment::{EXTENSIONS, Segment, parse_base_offset, segment_path},
    segment_repair::check_blocks,
};
use crate::{
    PartitionDamage, StorageFailure,
    io::{Disk, DiskFile, OpenMode, is_disk_full, is_unreadable, read_file},
};

pub(super) const INCOMING_DIR: &str = "incoming";
/// A disk serves its queue in order, so a flush waits for all bytes that a copy has written.
const MAX_UNSYNCED_BYTES: u64 = 4 << 20;

/// The reason why a transfer cannot continue. Copied data is kept unless it is invalid.
#[derive(Debug, thiserror::Error)]
pub enum LogTransferError {
    /// The received batches are invalid.
    #[error(transparent)]
    InvalidCopy(#[from] InvalidCopy),
    /// A segment is complete, but its checksum differs from the original.
    #[error("the segment at offset {base} does not match its checksum: it will be copied again")]
    Checksum {
        /// The first offset of the segment.
        base: Offset,
    },
    /// A segment is shorter or longer than in the manifest.
    #[error(
        "the segment at offset {base} does not have the length in the manifest: it will be copied again"
    )]
    Length {
        /// The first offset of the segment.
        base: Offset,
    },
    /// The partition is damaged and accepts no writes until it is repaired.
    #[error(transparent)]
    Damaged(#[from] Arc<PartitionDamage>),
    /// The store has failed or was closed.
    #[error(transparent)]
    Failed(#[from] StorageFailure),
    /// The disk is full. Copied data is kept, and the transfer continues once there is space.
    #[error("no room for {path}: {error}; free space on the disk")]
    DiskFull {
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        error: io::Error,
    },
}

/// A complete segment.
#[derive(Debug)]
pub(super) enum ReceivedSegment {
    /// The log itself contains an identical segment.
    Local(Arc<Segment>),
    /// The segment was copied to a file beside the log. The checksum is that of the file.
    Copied(ManifestSegment),
}

/// The transfer of another replica's log. Once it is [complete](Self::is_complete),
/// [`PartitionLog::install`] replaces the log with it.
#[derive(Debug)]
pub struct LogTransfer {
    pub(super) log: Arc<PartitionLog>,
    pub(super) manifest: Manifest,
    /// The complete segments of the manifest, by their base offsets.
    pub(super) received: BTreeMap<Offset, ReceivedSegment>,
    /// The segments of the manifest that an earlier transfer has sealed, and that are not checked
    /// yet, with their sizes.
    unchecked: BTreeMap<Offset, u64>,
    /// The segment that is being copied.
    partial: Option<PartialSegment>,
}

/// An incomplete segment.
#[derive(Debug)]
struct PartialSegment {
    target: ManifestSegment,
    segment: Segment,
    expected_offset: Offset,
    epoch: LeaderEpoch,
    next_index_at: u64,
}

impl LogTransfer {
    /// Starts a transfer, or continues an interrupted one. Reads the existing files. Blocks.
    ///
    /// # Errors
    /// Returns an error if the partition is damaged or the disk fails.
    pub fn open(log: Arc<PartitionLog>, manifest: Manifest) -> Result<Self, LogTransferError> {
        log.check_undamaged()?;
        Self::begin(log, manifest)
    }

    /// Like [`Self::open`], but also works for a damaged log.
    pub(super) fn begin(
        log: Arc<PartitionLog>,
        manifest: Manifest,
    ) -> Result<Self, LogTransferError> {
        let mut transfer = Self {
            log,
            manifest,
            received: BTreeMap::new(),
            unchecked: BTreeMap::new(),
            partial: None,
        };
        transfer.prepare_dir()?;
        let is_sealed = |it: &&ManifestSegment| {
            let seal = transfer_path(&transfer.log, **it, "seal");
            transfer.log.context.disk.exists(&seal)
        };
        let sealed = transfer.manifest.segments.iter().filter(is_sealed);
        transfer.unchecked = sealed.map(|it| (it.base, it.bytes)).collect();
        transfer.advance()?;
        Ok(transfer)
    }

    /// Continues with another manifest of the same partition, or after an error. What is verified
    /// and still needed is neither copied nor read again. Blocks.
    ///
    /// # Errors
    /// Returns an error if the disk fails.
    pub fn retarget(&mut self, manifest: Manifest) -> Result<(), LogTransferError> {
        let wanted = |had: &ManifestSegment| {
            let at = manifest
                .segments
                .binary_search_by_key(&had.base, |it| it.base);
            Some(manifest.segments[at.ok()?]).filter(|it| has_same_extent(it, had))
        };
        self.received.retain(|_, received| match received {
            ReceivedSegment::Local(kept) => {
                let at = manifest
                    .segments
                    .binary_search_by_key(&kept.base, |it| it.base);
                let same = at
                    .ok()
                    .and_then(|at| self.log.find_identical(manifest.segments[at]));
                same.is_some_and(|it| Arc::ptr_eq(&it, kept))
            }
            ReceivedSegment::Copied(had) => {
                wanted(had).is_some_and(|it| it.checksum.is_none() || it.checksum == had.checksum)
            }
        });
        self.partial.take_if(|partial| {
            wanted(&partial.target).is_none_or(|it| it.checksum != partial.target.checksum)
        });
        self.unchecked.retain(|base, _| {
            let found = manifest.segments.binary_search_by_key(base, |it| it.base);
            found.is_ok()
        });
        self.manifest = manifest;
        self.prepare_dir()?;
        self.advance()
    }

    /// Returns the manifest of the log that is transferred.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns whether all segments are complete.
    pub fn is_complete(&self) -> bool {
        self.received.len() == self.manifest.segments.len()
    }

    /// Returns whether the local segments of the transfer still belong to the log. This can change
    /// when a repair reopens the log.
    pub fn is_valid(&self) -> bool {
        let inner = self.log.inner.lock();
        self.received.values().all(|received| match received {
            ReceivedSegment::Local(kept) => inner.core.holds(kept),
            ReceivedSegment::Copied(_) => true,
        })
    }

    /// Returns the offsets that have to be copied next, as a start and an exclusive end. Returns
    /// `None` if the transfer is [complete](Self::is_complete), or after an error. After an error,
    /// call [`Self::retarget`].
    pub fn next_range(&self) -> Option<(Offset, Offset)> {
        let partial = self.partial.as_ref()?;
        Some((partial.expected_offset, partial.target.next_offset))
    }

    /// Returns the size of the [next range](Self::next_range).
    pub fn next_bytes(&self) -> u64 {
        self.partial
            .as_ref()
            .map_or(0, |it| it.target.bytes - it.segment.len())
    }

    /// Returns the size of the batches that wait beside the log.
    pub fn copied_bytes(&self) -> u64 {
        let whole = self.received.values().map(|received| match received {
            ReceivedSegment::Local(_) => 0,
            ReceivedSegment::Copied(segment) => segment.bytes,
        });
        whole
            .chain(self.unchecked.values().copied())
            .chain(self.partial.as_ref().map(|it| it.segment.len()))
            .sum()
    }

    /// Checks and writes batches of the [next range](Self::next_range). Blocks.
    ///
    /// # Errors
    /// Returns an error if the batches are invalid or the disk fails. Invalid batches are not
    /// written.
    pub fn append(&mut self, bytes: &Bytes) -> Result<(), LogTransferError> {
        self.log.context.note_catch_up();
        let last = self.manifest.last.term;
        if let Some(partial) = &mut self.partial {
            let target = partial.target;
            let headers = partial.check(bytes, target, last)?;
            let here = partial.segment.len();
            let too_long = here + bytes.len() as u64 > target.bytes;
            let too_short = bytes.is_empty() && here < target.bytes;
            if too_long || too_short {
                self.partial = None;
                self.remove(target)?;
                return Err(LogTransferError::Length { base: target.base });
            }
            let written = partial.segment.file.write_at(Position::new(here), &[bytes]);
            written.map_err(|error| failed(&self.log, "write", &partial.segment.path, error))?;
            let (file, len) = (&partial.segment.file, bytes.len() as u64);
            file.start_writeback(Position::new(here), len);
            if here % MAX_UNSYNCED_BYTES + len >= MAX_UNSYNCED_BYTES {
                let synced = file.sync();
                synced.map_err(|error| failed(&self.log, "sync", &partial.segment.path, error))?;
            }
            partial.record_batches(bytes, &headers);
        }
        self.advance()
    }

    /// Seals the current segment if it is whole, and moves on to the newest one that is missing.
    fn advance(&mut self) -> Result<(), LogTransferError> {
        self.seal_if_whole()?;
        for at in (0..self.manifest.segments.len()).rev() {
            let target = self.manifest.segments[at];
            if self.partial.is_some() {
                return Ok(());
            }
            if self.received.contains_key(&target.base) {
                continue;
            }
            self.unchecked.remove(&target.base);
            if let Some(received) = self.find(target)? {
                self.received.insert(target.base, received);
                continue;
            }
            let last = self.manifest.last.term;
            self.partial = Some(PartialSegment::open(&self.log, target, last)?);
            self.seal_if_whole()?;
        }
        assert_eq!(
            self.partial.is_none(),
            self.is_complete(),
            "a transfer has exactly the segments of its manifest"
        );
        Ok(())
    }

    /// Returns the segment if the log contains an identical one, or if it was already copied. A
    /// copied file is removed if it does not match the manifest and its seal. If the log is
    /// damaged, its own segments are checked, too, but their files stay.
    fn find(&self, target: ManifestSegment) -> Result<Option<ReceivedSegment>, LogTransferError> {
        let disk = &*self.log.context.disk;
        let kept = self.log.find_identical(target);
        let kept = kept.filter(|kept| self.log.damage().is_none() || is_intact(disk, kept));
        if let Some(kept) = kept {
            return Ok(Some(ReceivedSegment::Local(kept)));
        }
        let Ok(seal) = read_file(disk, &transfer_path(&self.log, target, "seal")) else {
            return Ok(None);
        };
        let same = Seal::decode(&seal).ok().filter(|seal| {
            seal.base == target.base
                && seal.next_offset == target.next_offset
                && seal.data_bytes == target.bytes
                && target.checksum.is_none_or(|sum| sum == seal.checksum())
                && matches_seal(disk, &transfer_path(&self.log, target, "log"), seal)
        });
        let Some(seal) = same else {
            self.remove(target)?;
            return Ok(None);
        };
        let checksum = Some(seal.checksum());
        Ok(Some(ReceivedSegment::Copied(ManifestSegment {
            checksum,
            ..target
        })))
    }

    fn seal_if_whole(&mut self) -> Result<(), LogTransferError> {
        let whole = self
            .partial
            .take_if(|it| it.segment.len() == it.target.bytes);
        let Some(PartialSegment {
            segment, target, ..
        }) = whole
        else {
            return Ok(());
        };
        let is_last = target.next_offset == self.manifest.end_offset;
        let producers = is_last.then(|| self.manifest.producers.clone());
        segment.publish(target.bytes, target.next_offset, TimestampMs::NONE);
        let disk = &*self.log.context.disk;
        let sealed = segment.seal(disk, producers.as_deref());
        sealed.map_err(|error| failed(&self.log, "seal", &segment.path, error))?;
        if target.checksum.is_some() && segment.checksum() != target.checksum {
            self.remove(target)?;
            return Err(LogTransferError::Checksum { base: target.base });
        }
        // A large copy would push the records that consumers need out of the page cache.
        segment
            .file
            .evict_from_cache(Position::new(0), target.bytes);
        let checksum = segment.checksum();
        let copied = ReceivedSegment::Copied(ManifestSegment { checksum, ..target });
        self.received.insert(target.base, copied);
        Ok(())
    }

    fn remove(&self, target: ManifestSegment) -> Result<(), LogTransferError> {
        let disk = &self.log.context.disk;
        // Remove the seal first, so that a crash cannot leave a seal without the data that it
        // describes.
        for extension in EXTENSIONS.into_iter().rev() {
            let path = transfer_path(&self.log, target, extension);
            if disk.exists(&path) {
                let removed = disk.remove_file(&path);
                removed.map_err(|error| failed(&self.log, "remove", &path, error))?;
            }
        }
        Ok(())
    }

    /// Creates the directory, and removes files that the transfer does not need.
    fn prepare_dir(&self) -> Result<(), LogTransferError> {
        let (disk, dir) = (&self.log.context.disk, self.log.dir().join(INCOMING_DIR));
        self.log.inner.lock().check_writable()?;
        let path_of = |it: &ManifestSegment| segment_path(&dir, it.base, it.first.term, "log");
        let targets: HashSet<_> = self.manifest.segments.iter().map(path_of).collect();
        let is_target = |name: &String| targets.contains(&dir.join(name).with_extension("log"));
        let made = || {
            disk.create_dir_all(&dir)?;
            for name in disk.list(&dir)?.iter().filter(|name| !is_target(name)) {
                disk.remove_file(&dir.join(name))?;
            }
            disk.sync_dir(&self.log.dir())
        };
        made().map_err(|error| failed(&self.log, "create", &dir, error))
    }
}

/// Replicas create their segments at different times, so that field does not count.
fn has_same_extent(one: &ManifestSegment, other: &ManifestSegment) -> bool {
    let extent = |it: &ManifestSegment| (it.base, it.next_offset, it.first, it.bytes);
    extent(one) == extent(other)
}

/// Converts the error of a failed operation. As everywhere in the store, failed operations are not
/// retried.
fn failed(
    log: &PartitionLog,
    operation: &'static str,
    path: &Path,
    error: io::Error,
) -> LogTransferError {
    if is_disk_full(&error) {
        let path = path.to_owned();
        return LogTransferError::DiskFull { path, error };
    }
    // If the partition was removed, its directory no longer exists. That is not a failure of the
    // store.
    let stop_reason = log.inner.lock().check_writable().err();
    stop_reason
        .unwrap_or_else(|| log.fail(operation, path.to_owned(), error))
        .into()
}

pub(super) fn transfer_path(
    log: &PartitionLog,
    segment: ManifestSegment,
    extension: &str,
) -> PathBuf {
    let dir = log.dir().join(INCOMING_DIR);
    segment_path(&dir, segment.base, segment.first.term, extension)
}

impl PartialSegment {
    /// Creates a new file, or keeps the valid batches of an interrupted one.
    fn open(
        log: &PartitionLog,
        target: ManifestSegment,
        last: Term,
    ) -> Result<Self, LogTransferError> {
        let disk = &log.context.disk;
        let path = transfer_path(log, target, "log");
        let opened = if disk.exists(&path) {
            disk.open(&path, OpenMode::Write)
        } else {
            disk.open(&path, OpenMode::CreateNew)
        };
        let file = opened
            .and_then(|file| file.allocate(target.bytes).map(|()| file))
            .map_err(|error| failed(log, "create", &path, error))?;
        let named = (path.clone(), Arc::clone(&file));
        let mut partial = Self {
            target,
            segment: Segment::new((target.base, target.first), named, target.created),
            expected_offset: target.base,
            epoch: target.first.term.leader_epoch(),
            next_index_at: 0,
        };
        while let Some(batch) = partial
            .next_batch(&*file, target)
            .or_else(|error| is_unreadable(&error).then_some(None).ok_or(error))
            .map_err(|error| failed(log, "read", &path, error))?
        {
            let Ok(headers) = partial.check(&batch, target, last) else {
                break;
            };
            // Write the batch again. If a sync failed before the restart, the page cache can
            // contain data that is not on the disk, and the next sync would succeed without writing
            // it.
            file.write_at(Position::new(partial.segment.len()), &[&batch])
                .map_err(|error| failed(log, "write", &path, error))?;
            partial.record_batches(&batch, &headers);
        }
        Ok(partial)
    }

    /// Returns the bytes of the next batch in the file, or `None` if there is no valid header.
    fn next_batch(
        &self,
        file: &dyn DiskFile,
        target: ManifestSegment,
    ) -> io::Result<Option<Bytes>> {
        let left = target.bytes - self.segment.len();
        let mut header = [0; BatchHeader::LEN];
        if left < header.len() as u64 {
            return Ok(None);
        }
        let position = Position::new(self.segment.len());
        file.read_into(position, &mut header)?;
        let len = match BatchHeader::parse(&header) {
            Ok(header) if header.total_len() as u64 <= left => header.total_len(),
            _ => return Ok(None),
        };
        let mut batch = vec![0; len];
        file.read_into(position, &mut batch)?;
        Ok(Some(batch.into()))
    }

    fn check(
        &self,
        bytes: &Bytes,
        target: ManifestSegment,
        last: Term,
    ) -> Result<Vec<BatchHeader>, InvalidCopy> {
        check_copied_batches(
            bytes,
            (self.expected_offset, target.next_offset),
            (self.epoch, last.leader_epoch()),
        )
    }

    /// Updates the state for batches that were written to the file.
    fn record_batches(&mut self, bytes: &Bytes, headers: &[BatchHeader]) {
        let (mut position, mut max_timestamp) = (self.segment.len(), self.segment.max_timestamp());
        for header in headers {
            if position >= self.next_index_at {
                self.segment.push_index(IndexEntry {
                    offset: header.base_offset,
                    raft_index: UNKNOWN_RAFT_INDEX,
                    position: Position::new(position),
                    max_timestamp_before: max_timestamp,
                });
                self.next_index_at = position + BLOCK_BYTES / 4;
            }
            let batch = &bytes[(position - self.segment.len()) as usize..];
            self.segment.record_transactional(
                header,
                Marker::parse(header, batch),
                header.base_offset,
            );
            position += header.total_len() as u64;
            max_timestamp = max_timestamp.max(header.max_timestamp);
            self.expected_offset = header.next_offset();
            self.epoch = header.leader_epoch;
        }
        self.segment.extend_crcs(&[bytes]);
        self.segment
            .publish(position, self.expected_offset, max_timestamp);
    }
}

fn matches_seal(disk: &dyn Disk, log: &Path, seal: &Seal) -> bool {
    let opened = disk.open(log, OpenMode::Read);
    opened.is_ok_and(|file| check_blocks(&*file, seal).is_ok())
}

/// Returns whether the data of a segment matches its seal.
fn is_intact(disk: &dyn Disk, segment: &Segment) -> bool {
    let seal = read_file(disk, &segment.path.with_extension("seal"));
    let seal = seal.ok().and_then(|bytes| Seal::decode(&bytes).ok());
    seal.is_some_and(|seal| {
        Some(seal.checksum()) == segment.checksum() && matches_seal(disk, &segment.path, &seal)
    })
}

/// Removes an interrupted transfer if the log's newest segment starts after all copied ones. The
/// log has then continued in another way, and the transfer is not resumed.
///
/// # Errors
/// Returns an error if the disk fails.
pub(super) fn remove_stale_transfer(
    disk: &dyn Disk,
    log: &Path,
    newest_base: Option<Offset>,
) -> io::Result<()> {
    let dir = log.join(INCOMING_DIR);
    if !disk.exists(&dir) {
        return Ok(());
    }
    let names = disk.list(&dir)?;
    let copied = names
        .iter()
        .filter_map(|name| parse_base_offset(name))
        .max();
    if copied.is_none() || copied < newest_base {
        tracing::info!(path = %dir.display(), "removing an obsolete copy of segments");
        disk.remove_dir_all(&dir)?;
    }
    Ok(())
}

impl PartitionLog {
    fn dir(&self) -> PathBuf {
        self.inner.lock().core.dir.clone()
    }

    /// Returns a sealed segment of this log that is identical to one of another replica.
    fn find_identical(&self, target: ManifestSegment) -> Option<Arc<Segment>> {
        let inner = self.inner.lock();
        let same = |segment: &&Arc<Segment>| {
            segment.next_offset() == target.next_offset
                && segment.len() == target.bytes
                && segment.checksum().is_some()
                && segment.checksum() == target.checksum
        };
        inner.core.starting_at(target.base).find(same).cloned()
    }
}
