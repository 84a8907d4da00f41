//! Recovery of the log: finds the valid records, and distinguishes a torn end from corruption.

use std::{
    collections::VecDeque,
    io,
    path::Path,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use parking_lot::Mutex;
use quipu_model::{LogId, Offset, PartitionKey, Position};

use super::{
    DIRECTORY, Lsn, RecordKind, Wal, WalConfig, WalFile,
    active_file::ActiveFile,
    file_path,
    format::{FILE_HEADER_LEN, FORMAT_VERSION, FileHeader, FrameHeader, decode_file_header},
    metrics::WalMetrics,
    parse_file_name, preallocated,
    scan::{FrameScanner, Tail},
    shared::{Backlog, LiveFile, Shared, State},
    tails::Tails,
    writer::Writer,
};
use crate::{
    OpenError,
    io::{Clock, Disk, DiskFile, OpenMode, Workers, is_disk_full},
};

const REWRITE_BYTES: usize = 1 << 20;

/// A record that was read from the log during recovery.
#[derive(Clone, Debug)]
pub(crate) struct ReplayedRecord {
    pub(crate) lsn: Lsn,
    pub(crate) key: PartitionKey,
    pub(crate) kind: RecordKind,
    pub(crate) log_id: LogId,
    pub(crate) base_offset: Offset,
    pub(crate) payload: Bytes,
}

impl ReplayedRecord {
    pub(super) fn new(header: &FrameHeader, payload: Bytes) -> Self {
        Self {
            lsn: header.lsn,
            key: header.key,
            kind: header.kind,
            log_id: header.log_id,
            base_offset: header.base_offset,
            payload,
        }
    }
}

/// The result of a replay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WalReport {
    /// The number of visited records, including marks.
    pub(crate) records: u64,
    /// The size of these records in bytes, including their headers.
    pub(crate) bytes: u64,
    /// The size of the torn end in bytes. It was never acknowledged.
    pub(crate) torn_bytes: u64,
}

/// A log whose files have supported formats, but whose records are not read yet.
#[derive(Debug)]
pub(crate) struct UnrecoveredWal {
    disk: Arc<dyn Disk>,
    clock: Arc<dyn Clock>,
    config: WalConfig,
    pub(crate) metrics: WalMetrics,
    /// The files, ordered by their sequence numbers.
    files: Vec<(WalFile, FileHeader)>,
}

/// A file with records.
#[derive(Clone, Debug)]
struct UsedFile {
    file: WalFile,
    first: Lsn,
}

/// The end of the valid records.
struct LogEnd {
    /// The position in the last file with records.
    position: u64,
    /// The LSN of the first missing record.
    missing: Lsn,
    /// The position of the first record that is not known to be durable.
    unconfirmed_from: Option<u64>,
    /// The number of bytes that a torn write left after the position.
    torn: u64,
}

/// A log whose records were replayed, and whose files have not changed yet.
pub(crate) struct ReplayedWal {
    wal: UnrecoveredWal,
    after: Lsn,
    report: WalReport,
    end: LogEnd,
    backlog: Backlog,
}

impl ReplayedWal {
    /// Visits the replayed records once more.
    ///
    /// # Errors
    /// Returns the same errors as [`UnrecoveredWal::replay`].
    pub(crate) fn read_again(
        &self,
        visit: &mut dyn FnMut(ReplayedRecord) -> Result<(), OpenError>,
    ) -> Result<(), OpenError> {
        self.wal.verify(self.after, visit).map(drop)
    }

    /// Cuts off a torn end, and opens the log for writing. `workers` run its background work.
    ///
    /// # Errors
    /// Returns an error if the disk fails.
    pub(crate) fn resume(self, workers: &dyn Workers) -> Result<(Wal, WalReport), OpenError> {
        let wal = self
            .wal
            .resume(&self.end, self.after, self.backlog, workers)?;
        Ok((wal, self.report))
    }
}

impl UnrecoveredWal {
    /// Lists the files of the log and reads their headers. Changes nothing. Files that are opened
    /// with [`OpenMode::Read`] must not be replayed.
    ///
    /// # Errors
    /// Returns an error if a file cannot be read or has a newer version.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        config: WalConfig,
        mode: OpenMode,
    ) -> Result<Self, OpenError> {
        let directory = Path::new(DIRECTORY);
        let names = match disk.list(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            names => names.map_err(failed("list", directory))?,
        };
        let mut files = Vec::new();
        for sequence in names.iter().filter_map(|name| parse_file_name(name)) {
            let path = file_path(sequence);
            let (file, len, header) = open_file(disk.as_ref(), &path, mode)?;
            let file = WalFile {
                sequence,
                path,
                file,
                len,
            };
            files.push((file, header));
        }
        Ok(Self {
            disk,
            metrics: WalMetrics::default(),
            clock,
            config,
            files,
        })
    }

    /// Visits all records after `after` in order, and finds the end at which the log resumes.
    ///
    /// # Errors
    /// Returns the errors of `visit`, or [`OpenError::Damaged`] if records are missing that were
    /// once durable. After an error, nothing has changed.
    pub(crate) fn replay(
        self,
        after: Lsn,
        visit: &mut dyn FnMut(ReplayedRecord) -> Result<(), OpenError>,
    ) -> Result<ReplayedWal, OpenError> {
        let (report, end, backlog) = self.read(&self.used(), after, visit)?;
        Ok(ReplayedWal {
            wal: self,
            after,
            report,
            end,
            backlog,
        })
    }

    /// Visits all records after `after` in order. Changes nothing.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::replay`].
    pub(crate) fn verify(
        &self,
        after: Lsn,
        visit: &mut dyn FnMut(ReplayedRecord) -> Result<(), OpenError>,
    ) -> Result<WalReport, OpenError> {
        Ok(self.read(&self.used(), after, visit)?.0)
    }

    fn read(
        &self,
        used: &[UsedFile],
        after: Lsn,
        visit: &mut dyn FnMut(ReplayedRecord) -> Result<(), OpenError>,
    ) -> Result<(WalReport, LogEnd, Backlog), OpenError> {
        let mut replay = Replay {
            after,
            visit,
            report: WalReport::default(),
            backlog: Backlog::default(),
            durable: Lsn::default(),
            unconfirmed: VecDeque::new(),
        };
        let mut end = match used.iter().rposition(|used| used.first <= after.next()) {
            Some(start) => self.replay_files(&used[start..], &mut replay)?,
            None if used.is_empty() => LogEnd {
                position: 0,
                missing: Lsn::new(1),
                unconfirmed_from: None,
                torn: 0,
            },
            None => return Err(self.gap(None, after.next(), &used[0])),
        };
        if let Some(last) = used.last() {
            end.torn = inspect_tail(&last.file, end.position, end.missing)?;
        }
        replay.report.torn_bytes = end.torn + self.torn_files(used.last(), end.missing)?;
        if end.missing <= after {
            let path = used
                .last()
                .map_or(DIRECTORY.into(), |used| used.file.path.clone());
            return Err(OpenError::Damaged {
                path,
                position: end.position,
                detail: format!(
                    "the write-ahead log ends before record {}, but a checkpoint covers all records up to {after}",
                    end.missing
                ),
            });
        }
        let Replay {
            report, backlog, ..
        } = replay;
        Ok((report, end, backlog))
    }

    fn used(&self) -> Vec<UsedFile> {
        self.files
            .iter()
            .filter_map(|(file, header)| match header {
                FileHeader::Known {
                    sequence,
                    first: Some(first),
                } if *sequence == file.sequence => Some(UsedFile {
                    file: file.clone(),
                    first: *first,
                }),
                _ => None,
            })
            .collect()
    }

    fn replay_files(
        &self,
        used: &[UsedFile],
        replay: &mut Replay<'_>,
    ) -> Result<LogEnd, OpenError> {
        let mut missing = used[0].first;
        let mut position = 0;
        for (index, current) in used.iter().enumerate() {
            if current.first != missing {
                let before = index.checked_sub(1).map(|index| (&used[index], position));
                return Err(self.gap(before, missing, current));
            }
            (position, missing) = replay.file(current)?;
        }
        // If the first record of a file is not known to be durable, neither is the file's header.
        let unconfirmed_from = replay.unconfirmed.front().map(|(lsn, position)| {
            let is_first = used.last().is_some_and(|used| used.first == *lsn);
            if is_first { 0 } else { *position }
        });
        Ok(LogEnd {
            position,
            missing,
            unconfirmed_from,
            torn: 0,
        })
    }

    /// Returns the error for a missing record that was durable according to the header of a later
    /// file.
    fn gap(&self, before: Option<(&UsedFile, u64)>, missing: Lsn, next: &UsedFile) -> OpenError {
        let from = before.map_or(0, |(used, _)| used.file.sequence);
        let unreadable = self.files.iter().find(|(file, header)| {
            *header == FileHeader::Invalid && (from..next.file.sequence).contains(&file.sequence)
        });
        let (path, position) = match (unreadable, before) {
            (Some((file, _)), _) => (&file.path, 0),
            (None, Some((used, position))) => (&used.file.path, position),
            (None, None) => (&next.file.path, 0),
        };
        OpenError::Damaged {
            path: path.clone(),
            position,
            detail: format!(
                "record {missing} of the write-ahead log cannot be read, but {} begins with record {}, which was written after the missing record was synced",
                next.file.path.display(),
                next.first
            ),
        }
    }

    /// Returns the number of bytes that a torn write left in files after the last one with records.
    fn torn_files(&self, last: Option<&UsedFile>, missing: Lsn) -> Result<u64, OpenError> {
        let mut torn = 0;
        let behind = last.map_or(0, |last| last.file.sequence);
        for (file, header) in &self.files {
            if file.sequence > behind && *header == FileHeader::Invalid {
                torn += inspect_tail(file, 0, missing)?;
            }
        }
        Ok(torn)
    }

    fn resume(
        self,
        end: &LogEnd,
        after: Lsn,
        backlog: Backlog,
        workers: &dyn Workers,
    ) -> Result<Wal, OpenError> {
        let (directory, used) = (Path::new(DIRECTORY), self.used());
        if !self.disk.exists(directory) {
            self.disk
                .create_dir_all(directory)
                .and_then(|()| self.disk.sync_dir(Path::new("")))
                .map_err(failed("create", directory))?;
        }
        // Continue at the end of the last file. A restart on a full disk therefore needs no new
        // file.
        let mut active = None;
        if let Some(UsedFile { file, .. }) = used.last() {
            let from = end.unconfirmed_from.unwrap_or(end.position);
            rewrite_tail(file, from, end.position, end.torn)
                .map_err(failed("write again", &file.path))?;
            let resumed = ActiveFile::resume(file.clone(), end.position);
            active = Some(resumed.map_err(failed("read", &file.path))?);
        }
        let mut state = State {
            active_room: active.as_ref().map_or(0, ActiveFile::room),
            next: end.missing,
            last_submitted: end.missing.previous(),
            flushed: end.missing.previous(),
            backlog,
            next_sequence: self.files.last().map_or(1, |(file, _)| file.sequence + 1),
            ..State::default()
        };
        self.sort_unused(used.last(), &mut state);
        if state.preallocated.is_empty() && active.is_none() {
            self.create_first_file(&mut state)?;
        } else {
            // The name of an existing preallocated file may not be durable yet.
            let synced = self.disk.sync_dir(directory);
            synced.map_err(failed("sync", directory))?;
        }
        state.live = used
            .into_iter()
            .map(|UsedFile { file, first }| LiveFile { file, first })
            .collect();
        state.recycle(after);
        let tails = Tails::new(
            Arc::clone(&self.disk),
            Arc::clone(&self.clock),
            self.config.tail_bytes,
        );
        let shared = Shared {
            tails: Arc::new(tails),
            disk: self.disk,
            clock: self.clock,
            config: self.config,
            metrics: self.metrics,
            state: Mutex::new(state),
            has_failed: false.into(),
            has_catch_up: false.into(),
            writer: OnceLock::new(),
            preallocator: OnceLock::new(),
        };
        let shared = Arc::new(shared);
        let writer = Writer::new(Arc::clone(&shared), active, end.unconfirmed_from.is_none());
        Wal::start(shared, writer, workers).map_err(failed("start the workers of", directory))
    }

    /// Keeps preallocated files, and retires other files without records for reuse.
    fn sort_unused(&self, last: Option<&UsedFile>, state: &mut State) {
        let behind = last.map_or(0, |last| last.file.sequence);
        for (file, header) in &self.files {
            let prepared = FileHeader::Known {
                sequence: file.sequence,
                first: None,
            };
            let fits = file.sequence > behind && file.len == self.config.file_bytes;
            if *header == prepared && fits {
                state.preallocated.push_back(file.clone());
            } else if !matches!(header, FileHeader::Known { sequence, first: Some(_) } if *sequence == file.sequence)
            {
                state.retired.push(file.clone());
            }
        }
    }

    /// Creates the first file without filling it, so that an empty directory opens quickly. If the
    /// disk is full, the log opens but accepts no records.
    fn create_first_file(&self, state: &mut State) -> Result<(), OpenError> {
        let sequence = state.allocate_sequence();
        let disk = self.disk.as_ref();
        let made = preallocated::allocate(disk, sequence, self.config.file_bytes)
            .and_then(|spare| preallocated::finish(disk, &spare).map(|()| spare));
        match made {
            Ok(spare) => state.preallocated.push_back(spare),
            Err(error) if is_disk_full(&error) => state.record_disk_full(&error),
            Err(error) => return Err(failed("create", &file_path(sequence))(error)),
        }
        Ok(())
    }
}

/// The state of a running replay.
struct Replay<'a> {
    after: Lsn,
    visit: &'a mut dyn FnMut(ReplayedRecord) -> Result<(), OpenError>,
    report: WalReport,
    backlog: Backlog,
    /// The last record that is known to be durable.
    durable: Lsn,
    /// The LSN and the position of each later record in the current file.
    unconfirmed: VecDeque<(Lsn, u64)>,
}

impl Replay<'_> {
    /// Reads the records of a file. Returns the position after the last one, and the LSN that is
    /// expected there.
    fn file(&mut self, used: &UsedFile) -> Result<(u64, Lsn), OpenError> {
        self.durable = self.durable.max(used.first.previous());
        self.unconfirmed.clear();
        let mut scan = FrameScanner::new(&used.file);
        let mut position = FILE_HEADER_LEN as u64;
        let mut expected = used.first;
        while let Some((header, payload)) = scan.frame(position)? {
            if header.lsn != expected {
                break;
            }
            self.durable = self.durable.max(header.durable_to);
            self.unconfirmed.push_back((header.lsn, position));
            let durable = self.durable;
            while self
                .unconfirmed
                .pop_front_if(|(lsn, _)| *lsn <= durable)
                .is_some()
            {}
            position += header.frame_len();
            expected = expected.next();
            if header.lsn > self.after {
                self.record(&header, payload)?;
            }
        }
        Ok((position, expected))
    }

    fn record(&mut self, header: &FrameHeader, payload: Bytes) -> Result<(), OpenError> {
        self.report.records += 1;
        self.report.bytes += header.frame_len();
        self.backlog.add(header.lsn, header.frame_len());
        (self.visit)(ReplayedRecord::new(header, payload))
    }
}

/// Returns the number of torn bytes from `from` on, where the record `missing` was expected.
///
/// # Errors
/// Returns [`OpenError::Damaged`] if the missing record was once durable.
pub(super) fn inspect_tail(file: &WalFile, from: u64, missing: Lsn) -> Result<u64, OpenError> {
    match FrameScanner::new(file).inspect_tail(from, missing)? {
        Tail::Torn { end } => Ok(end - from),
        Tail::SyncedRecord { position, lsn } => Err(OpenError::Damaged {
            path: file.path.clone(),
            position: from,
            detail: format!(
                "record {missing} of the write-ahead log cannot be read, but record {lsn} at {position} was written after the missing record was synced"
            ),
        }),
    }
}

fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> OpenError {
    let path = path.to_path_buf();
    move |error| OpenError::Io {
        operation,
        path,
        error,
    }
}

/// Opens a file, and returns it with its length and header.
///
/// # Errors
/// Returns an error if the file cannot be read or has a newer version.
pub(super) fn open_file(
    disk: &dyn Disk,
    path: &Path,
    mode: OpenMode,
) -> Result<(Arc<dyn DiskFile>, u64, FileHeader), OpenError> {
    let file = disk.open(path, mode).map_err(failed("open", path))?;
    let len = file.len().map_err(failed("measure", path))?;
    let mut bytes = [0; FILE_HEADER_LEN];
    let header = if len < FILE_HEADER_LEN as u64 {
        FileHeader::Invalid
    } else {
        file.read_into(Position::new(0), &mut bytes)
            .map_err(failed("read", path))?;
        decode_file_header(&bytes)
    };
    if let FileHeader::Newer { version } = header {
        return Err(OpenError::NewerFormat {
            path: path.to_owned(),
            found: version,
            supported: FORMAT_VERSION,
        });
    }
    Ok((file, len, header))
}

/// Writes the records from `from` to `end` again, erases the `torn` bytes after them, and syncs the
/// file.
///
/// The records were read from the page cache and may never have reached the disk. After a failed
/// sync, another sync alone does not write them. The torn bytes are erased because a later recovery
/// could take them for records that follow the new ones.
fn rewrite_tail(file: &WalFile, mut from: u64, end: u64, torn: u64) -> io::Result<()> {
    if from == end && torn == 0 {
        return Ok(());
    }
    let mut buffer = vec![0; REWRITE_BYTES];
    while from < end + torn {
        let stretch = if from < end { end } else { end + torn };
        let step = (stretch - from).min(REWRITE_BYTES as u64);
        let piece = &mut buffer[..step as usize];
        if from < end {
            file.file.read_into(Position::new(from), piece)?;
        } else {
            piece.fill(0);
        }
        file.file.write_at(Position::new(from), &[piece])?;
        from += step;
    }
    file.file.sync()
}
