//! Reads by offset for consumers, by time, and by Raft index for replication.

use std::{ops::Range, sync::Arc};

use quipu_model::{
    LogId, Offset, Position, RaftIndex, RecordBatch, Term, TimestampMs,
    batch::{BatchError, BatchHeader},
};

use super::{
    Inner, PartitionLog, ReadError,
    blocks::Window,
    raft_metadata::RaftMetadata,
    scan::BatchScanner,
    segment::{Segment, SegmentError},
    types::{EntryInfo, EntryKind, LogEntry, Payload, ReadBatches, TimestampedOffset},
};

/// The number of bytes that are read beyond the requested ones. The scan from an index entry to the
/// first batch then needs no second read.
const READ_AHEAD_BYTES: usize = 64 << 10;
const MAX_COUNTED_SEGMENTS: usize = 16;

impl PartitionLog {
    /// Returns complete batches, starting with the one that contains `from`. All of them are below
    /// `up_to`. Returns at most `max_bytes`, but at least one batch. The result is empty if `from`
    /// equals `up_to`. Blocks.
    ///
    /// # Errors
    /// Returns an error if the log does not contain the offset, is damaged, or cannot be read.
    pub fn read(
        &self,
        from: Offset,
        max_bytes: usize,
        up_to: Offset,
    ) -> Result<ReadBatches, ReadError> {
        self.check_undamaged()?;
        let Some(segment) = self.segment_of(from, up_to)? else {
            return Ok(ReadBatches::empty(from));
        };
        self.prepare_index(&segment);
        let failed = |error| self.read_error(&segment, error);
        let start = segment.search_from(|entry| entry.offset <= from);
        let lag_bytes = self.lag_bytes(&segment, start.map_err(failed)?.position);
        self.context.note_read(lag_bytes);
        read_batches(&segment, from, max_bytes, up_to).map_err(failed)
    }

    /// Like [`Self::read`], but for a replica that copies the log. Also returns records below the
    /// log start offset if their segment still exists. Blocks.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::read`].
    pub fn read_for_transfer(
        &self,
        from: Offset,
        max_bytes: usize,
        up_to: Offset,
    ) -> Result<ReadBatches, ReadError> {
        self.check_undamaged()?;
        let segment = {
            let inner = self.inner.lock();
            let core = &inner.core;
            let start = core.segments().next().map_or(core.start_offset, |s| s.base);
            if from < start || up_to > core.end_offset || from > up_to {
                return Err(self.out_of_range(from, start, core.end_offset));
            }
            core.segment_at(from).cloned()
        };
        let Some(segment) = segment.filter(|_| from < up_to) else {
            return Ok(ReadBatches::empty(from));
        };
        let failed = |error| self.read_error(&segment, error);
        self.prepare_index(&segment);
        read_batches(&segment, from, max_bytes, up_to).map_err(failed)
    }

    /// Counts a piece of a backlog that another replica gets. It will need the records that arrive
    /// meanwhile, so they stay in the page cache, where no pace slows them.
    pub fn note_catch_up(&self) {
        self.context.note_catch_up();
        self.context.note_read(u64::MAX);
    }

    /// Returns the bytes from a position to the end of the log. It counts only the newest segments
    /// in between, because it holds the lock.
    fn lag_bytes(&self, segment: &Segment, position: Position) -> u64 {
        let inner = self.inner.lock();
        let newest = inner.core.segments().rev().take(MAX_COUNTED_SEGMENTS);
        let later = newest.take_while(|it| it.base > segment.base);
        segment.len().saturating_sub(position.get()) + later.map(|it| it.len()).sum::<u64>()
    }

    /// Returns the first record below `up_to` whose timestamp is `timestamp` or later.
    ///
    /// # Errors
    /// Returns an error if the log is damaged or cannot be read.
    pub fn offset_for_timestamp(
        &self,
        timestamp: TimestampMs,
        up_to: Offset,
    ) -> Result<Option<TimestampedOffset>, ReadError> {
        let start = self.inner.lock().core.start_offset;
        self.find_time(timestamp, start..up_to)
    }

    /// Like [`Self::offset_for_timestamp`], among some offsets. It also finds deleted records whose
    /// segment still exists.
    ///
    /// # Errors
    /// Returns an error if the log is damaged or cannot be read.
    pub fn find_time(
        &self,
        timestamp: TimestampMs,
        offsets: Range<Offset>,
    ) -> Result<Option<TimestampedOffset>, ReadError> {
        self.check_undamaged()?;
        let (start, up_to) = (offsets.start, offsets.end);
        let segments: Vec<_> = self.inner.lock().core.segments().cloned().collect();
        for segment in segments
            .iter()
            .filter(|it| it.max_timestamp() >= timestamp && it.next_offset() > start)
        {
            self.prepare_index(segment);
            let found = find_timestamp(segment, timestamp, start, up_to);
            if let Some(found) = found.map_err(|error| self.read_error(segment, error))? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Returns the term of an entry, or `None` if the log does not contain it.
    pub fn term_of(&self, index: RaftIndex) -> Option<Term> {
        let inner = self.inner.lock();
        inner.core.last.filter(|last| index <= last.index)?;
        LogView::new(&inner, index..index).term_of(index)
    }

    /// Returns the first and the last entry of each term in a range. Raft uses them to find the
    /// last entry that two logs have in common.
    pub fn key_log_ids(&self, first: RaftIndex, last: RaftIndex) -> Vec<LogId> {
        let view = LogView::new(&self.inner.lock(), first..first);
        let mut ids = Vec::new();
        let mut push = |index: RaftIndex| {
            let id = view.term_of(index).map(|term| LogId { term, index });
            if let Some(id) = id
                && ids.last() != Some(&id)
            {
                ids.push(id);
            }
        };
        push(first);
        for (_, start) in view.raft.term_starts(first, last) {
            push(start);
        }
        push(last);
        ids
    }

    /// Returns the entries from `first` up to, but not including, `end`. Returns batches of about
    /// `max_bytes` at most, but at least one entry if there is one. Blocks.
    ///
    /// # Errors
    /// Returns an error if the log is damaged or cannot be read.
    pub fn entries(
        &self,
        first: RaftIndex,
        end: RaftIndex,
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>, ReadError> {
        let mut left = max_bytes;
        self.walk(first, end, |id, found| match found {
            Found::Control(control) => Ok(Some(LogEntry {
                id,
                payload: Payload::Control(control),
            })),
            Found::Batch(scan, header, position) => {
                if left == 0 {
                    return Ok(None);
                }
                left = left.saturating_sub(header.total_len());
                let batch = RecordBatch::from_bytes(scan.bytes_at(position, header.total_len())?)
                    .map_err(|error| corrupt(position, &error))?;
                Ok(Some(LogEntry {
                    id,
                    payload: Payload::Stamped(batch),
                }))
            }
        })
    }

    /// Like [`Self::entries`], but without the bytes of the batches. Entries that are not applied
    /// yet usually come from memory. Blocks otherwise.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::entries`].
    pub fn entry_infos(
        &self,
        first: RaftIndex,
        end: RaftIndex,
    ) -> Result<Vec<EntryInfo>, ReadError> {
        if let Some(infos) = self.try_entry_infos(first, end)? {
            return Ok(infos);
        }
        self.walk(first, end, |id, found| {
            let kind = match found {
                Found::Control(control) => EntryKind::Control(control),
                Found::Batch(_, header, _) => EntryKind::Batch {
                    base: header.base_offset,
                    next: header.next_offset(),
                },
            };
            Ok(Some(EntryInfo { id, kind }))
        })
    }

    /// Calls `visit` for each entry from `first` up to, but not including, `end`, until it returns
    /// `None`. Returns the results.
    fn walk<T>(
        &self,
        first: RaftIndex,
        end: RaftIndex,
        mut visit: impl FnMut(LogId, Found<'_>) -> Result<Option<T>, SegmentError>,
    ) -> Result<Vec<T>, ReadError> {
        self.check_undamaged()?;
        // Take a consistent view and read without the lock. The files in the view stay readable if
        // the log is truncated meanwhile.
        let (view, end) = {
            let inner = self.inner.lock();
            (
                LogView::new(&inner, first..end),
                end.min(inner.core.next_index()),
            )
        };
        let mut out = Vec::new();
        let mut index = first.max(view.first_index());
        let mut walk: Option<(&Arc<Segment>, BatchScanner<'_>)> = None;
        while index < end
            && let Some(term) = view.term_of(index)
        {
            let id = LogId { term, index };
            index = index.next();
            if let Some(control) = view.raft.control(id.index) {
                match visit(id, Found::Control(control.clone())) {
                    Ok(Some(item)) => out.push(item),
                    _ => break,
                }
                continue;
            }
            let Some(segment) = view.segment_of(id.index) else {
                break;
            };
            let failed = |error| self.read_error(segment, error);
            let scan = match &mut walk {
                Some((walked, scan)) if walked.base == segment.base => scan,
                _ => {
                    self.prepare_index(segment);
                    let scan = view.scan_from(segment, id.index).map_err(failed)?;
                    &mut walk.insert((segment, scan)).1
                }
            };
            let Some((header, position)) = scan.next_header().map_err(failed)? else {
                break;
            };
            match visit(id, Found::Batch(scan, header, position)).map_err(failed)? {
                Some(item) => out.push(item),
                None => break,
            }
        }
        Ok(out)
    }

    /// Returns the segment that contains `from`, or `None` if `from` is the end of the readable
    /// records. Checks that `from` is in the readable range.
    pub(super) fn segment_of(
        &self,
        from: Offset,
        up_to: Offset,
    ) -> Result<Option<Arc<Segment>>, ReadError> {
        let inner = self.inner.lock();
        let start = inner.core.local_start();
        if inner.core.is_evicted(from) {
            return Err(ReadError::Evicted {
                key: self.key,
                offset: from,
            });
        }
        // Trimmed records were committed. After a restart, the high watermark can be below them for
        // a moment.
        let end = inner.core.end_offset.min(up_to.max(start));
        if from < start || from > end {
            return Err(self.out_of_range(from, inner.core.log_start(), end));
        }
        if from == end {
            return Ok(None);
        }
        Ok(inner.core.segment_at(from).cloned())
    }

    pub(super) fn prepare_index(&self, segment: &Segment) {
        if !segment.has_index() {
            segment.load_index(&*self.context.disk);
        }
    }
}

/// The entry at a Raft index.
enum Found<'a> {
    Control(super::types::Control),
    Batch(&'a BatchScanner<'a>, BatchHeader, Position),
}

/// A consistent view of the log for reading entries.
pub(super) struct LogView {
    segments: Vec<Arc<Segment>>,
    pub(super) raft: Arc<RaftMetadata>,
    last_purged: Option<LogId>,
}

impl LogView {
    /// Creates a view with the segments that contain `entries`.
    pub(super) fn new(inner: &Inner, entries: Range<RaftIndex>) -> Self {
        let closed = &inner.core.closed;
        let after = closed.partition_point(|it| it.segment.first_index <= entries.start);
        let closed = closed[after.saturating_sub(1)..].iter();
        let active = inner.core.active.as_ref().map(|active| &active.segment);
        let segments = closed.map(|it| &it.segment).chain(active);
        let segments = segments.take_while(|it| it.first_index <= entries.end);
        Self {
            segments: segments.cloned().collect(),
            raft: Arc::clone(&inner.core.raft),
            last_purged: inner.core.last_purged,
        }
    }

    /// Returns the first entry that is not purged.
    pub(super) fn first_index(&self) -> RaftIndex {
        let purged = self.last_purged;
        purged.map_or(RaftIndex::default(), |purged| purged.index.next())
    }

    pub(super) fn term_of(&self, index: RaftIndex) -> Option<Term> {
        let purged = self.last_purged.filter(|purged| purged.index == index);
        purged
            .map(|purged| purged.term)
            .or_else(|| self.raft.term_of(index))
    }

    pub(super) fn segment_of(&self, index: RaftIndex) -> Option<&Arc<Segment>> {
        let after = self
            .segments
            .partition_point(|segment| segment.first_index <= index);
        self.segments.get(after.checked_sub(1)?)
    }

    /// Returns a scanner whose next batch is the one at the Raft index `index`.
    pub(super) fn scan_from<'a>(
        &self,
        segment: &'a Segment,
        index: RaftIndex,
    ) -> Result<BatchScanner<'a>, SegmentError> {
        let from = segment.search_from_raft(index)?;
        let mut scan = BatchScanner::new(segment, from.position);
        let mut at = from.raft_index;
        while at < index && scan.next_header()?.is_some() {
            at = self.raft.batch_index_from(at.next());
        }
        Ok(scan)
    }
}

pub(super) fn read_batches(
    segment: &Segment,
    from: Offset,
    max_bytes: usize,
    up_to: Offset,
) -> Result<ReadBatches, SegmentError> {
    read_batches_with(Segment::open_window, segment, from, max_bytes, up_to)
}

pub(super) fn read_batches_with(
    open: fn(&Segment, Position, usize) -> Result<Window, SegmentError>,
    segment: &Segment,
    from: Offset,
    max_bytes: usize,
    up_to: Offset,
) -> Result<ReadBatches, SegmentError> {
    let mut position = segment.search_from(|entry| entry.offset <= from)?.position;
    loop {
        let window = open(
            segment,
            position,
            max_bytes.saturating_add(READ_AHEAD_BYTES),
        )?;
        // Each check includes the headers that have led to the selection.
        let (place, mut read) =
            select_batches(window.unchecked(), position, from, max_bytes, up_to)?;
        if !place.is_empty() && place.end <= window.unchecked().len() {
            read.bytes = window.checked(place.end)?.slice(place);
            read.is_mapped = window.is_mapped;
            return Ok(read);
        }
        window.checked(place.start + BatchHeader::LEN)?;
        position = position.plus(place.start as u64);
        if !place.is_empty() {
            // The first batch is larger than the window.
            let whole = open(segment, position, place.len())?;
            (read.bytes, read.is_mapped) = (whole.checked(place.len())?, whole.is_mapped);
            return Ok(read);
        }
        if place.start == 0 {
            return Ok(read);
        }
    }
}

/// Returns the place of the matching batches in a window, and their description without the bytes.
/// If there is none, the place is empty and the search continues there.
fn select_batches(
    window: &[u8],
    position: Position,
    from: Offset,
    max_bytes: usize,
    up_to: Offset,
) -> Result<(Range<usize>, ReadBatches), SegmentError> {
    let (mut place, mut read) = (0..0, ReadBatches::empty(from));
    // Batches from `up_to` on may be truncated and their blocks released at any time.
    while place.end + BatchHeader::LEN <= window.len() && read.next_offset < up_to {
        let header = BatchHeader::parse(&window[place.end..])
            .map_err(|error| corrupt(position.plus(place.end as u64), &error))?;
        let end = place.end + header.total_len();
        let fits = end <= window.len() && end - place.start <= max_bytes;
        if header.last_offset() >= up_to || !(fits || place.is_empty()) {
            break;
        }
        if place.is_empty() && header.next_offset() <= from {
            place.start = end;
        } else {
            read.include(&header);
        }
        place.end = end;
    }
    Ok((place, read))
}

/// Returns the first record from `start` up to `up_to` whose timestamp is `timestamp` or later.
pub(super) fn find_timestamp(
    segment: &Segment,
    timestamp: TimestampMs,
    start: Offset,
    up_to: Offset,
) -> Result<Option<TimestampedOffset>, SegmentError> {
    let from = segment
        .search_from(|entry| entry.max_timestamp_before < timestamp || entry.offset <= start)?
        .position;
    let mut scan = BatchScanner::new(segment, from);
    while let Some((header, position)) = scan.next_header()? {
        if header.last_offset() >= up_to {
            break;
        }
        if header.is_control() || header.max_timestamp < timestamp || header.last_offset() < start {
            continue;
        }
        let batch = read_batch(segment, &header, position)?;
        let mut first = None;
        let visited = batch.visit_times(|offset, time| {
            if time >= timestamp && offset >= start {
                first.get_or_insert(TimestampedOffset {
                    offset,
                    timestamp: time,
                });
            }
        });
        if first.is_some() {
            return Ok(first);
        }
        visited.map_err(|error| corrupt(position, &error))?;
    }
    Ok(None)
}

pub(super) fn read_batch(
    segment: &Segment,
    header: &BatchHeader,
    position: Position,
) -> Result<RecordBatch, SegmentError> {
    let bytes = segment.window(position, header.total_len())?;
    RecordBatch::from_bytes(bytes).map_err(|error| corrupt(position, &error))
}

pub(super) fn corrupt(position: Position, error: &BatchError) -> SegmentError {
    SegmentError::Corrupt {
        position,
        detail: error.to_string(),
    }
}
