//! Lookups of the end of a term and of the greatest timestamp. Clients use the end of a term to
//! check whether their position is still valid.

use std::cmp::Reverse;

use quipu_model::{Offset, Position, RaftIndex, Term, TimestampMs};

use super::{
    PartitionLog, ReadError,
    read::{LogView, corrupt, find_timestamp, read_batch},
    scan::BatchScanner,
    segment::{Segment, SegmentError},
    types::TimestampedOffset,
};

/// The end of a term in a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TermEnd {
    /// The requested term. If the log does not contain that term, this is the latest earlier term,
    /// if there is one.
    pub term: Term,
    /// The first offset of the next term. If there is none, the offset up to which records can be
    /// read.
    pub end: Offset,
}

impl PartitionLog {
    /// Returns the end of `term` among the records below `up_to`. If the log does not contain the
    /// term, returns the end of the latest earlier term. Returns `None` if `term` is newer than all
    /// terms in the log.
    ///
    /// # Errors
    /// Returns an error if the log is damaged or cannot be read.
    pub fn end_of_term(&self, term: Term, up_to: Offset) -> Result<Option<TermEnd>, ReadError> {
        self.check_undamaged()?;
        let (view, start) = {
            let inner = self.inner.lock();
            (
                LogView::new(&inner, RaftIndex::default()..inner.core.next_index()),
                inner.core.start_offset,
            )
        };
        let terms = view.raft.terms();
        let after = terms.partition_point(|(begun, _)| *begun <= term);
        let Some((next_term, next)) = terms.get(after) else {
            let newest = terms.last().filter(|(newest, _)| *newest == term);
            return Ok(newest.map(|(term, _)| TermEnd {
                term: *term,
                end: up_to,
            }));
        };
        let known = after.checked_sub(1).and_then(|at| terms.get(at));
        let end = match view.segment_of(*next) {
            None => start,
            Some(segment) => {
                self.prepare_index(segment);
                first_offset_in_term(segment, *next_term, *next)
                    .map_err(|error| self.read_error(segment, error))?
            }
        };
        Ok(Some(TermEnd {
            term: known.map_or(term, |(term, _)| *term),
            end: end.min(up_to).max(start),
        }))
    }

    /// Returns the record with the greatest timestamp below `up_to`. If several records have that
    /// timestamp, returns the first one. Blocks.
    ///
    /// # Errors
    /// Returns an error if the log is damaged or cannot be read.
    pub fn offset_of_max_timestamp(
        &self,
        up_to: Offset,
    ) -> Result<Option<TimestampedOffset>, ReadError> {
        self.check_undamaged()?;
        let (start, mut segments) = {
            let inner = self.inner.lock();
            let segments: Vec<_> = inner.core.segments().cloned().collect();
            (inner.core.start_offset, segments)
        };
        segments.sort_by_key(|segment| Reverse(segment.max_timestamp()));
        let mut newest: Option<TimestampedOffset> = None;
        for segment in segments {
            if newest.is_some_and(|newest| newest.timestamp > segment.max_timestamp()) {
                break;
            }
            self.prepare_index(&segment);
            let found = newest_record(&segment, start, up_to);
            let found = found.map_err(|error| self.read_error(&segment, error))?;
            newest = newest
                .into_iter()
                .chain(found)
                .max_by_key(|record| (record.timestamp, Reverse(record.offset)));
        }
        Ok(newest)
    }
}

/// Returns the offset of the first batch that a leader of `term` or a later term appended. `index`
/// is the first entry of the term. The search compares leader epochs instead of counting batches,
/// because a compacted or copied segment does not have a batch for each Raft index.
fn first_offset_in_term(
    segment: &Segment,
    term: Term,
    index: RaftIndex,
) -> Result<Offset, SegmentError> {
    let from = segment.search_from_raft(index)?;
    let mut scan = BatchScanner::new(segment, from.position);
    while let Some((header, _)) = scan.next_header()? {
        if header.leader_epoch >= term.leader_epoch() {
            return Ok(header.base_offset);
        }
    }
    Ok(segment.next_offset())
}

/// Returns the record with the greatest timestamp from `start` up to `up_to` in a segment. If
/// several records have that timestamp, returns the first one.
fn newest_record(
    segment: &Segment,
    start: Offset,
    up_to: Offset,
) -> Result<Option<TimestampedOffset>, SegmentError> {
    if start <= segment.base {
        let timestamp = match segment.next_offset() <= up_to {
            true => segment.max_timestamp(),
            // The record with the segment's greatest timestamp may be uncommitted. The index gives
            // the greatest timestamp before its last entry below `up_to`. A scan covers the rest.
            false => {
                let known = segment.search_from(|entry| entry.offset < up_to)?;
                let later = max_timestamp_from(segment, known.position, start, up_to)?;
                later.max(known.max_timestamp_before)
            }
        };
        let found = find_timestamp(segment, timestamp, start, up_to)?;
        if found.is_some() {
            return Ok(found);
        }
    }
    // The record with the greatest known timestamp is a marker, or was deleted or compacted.
    let from = segment.search_from(|entry| entry.offset <= start)?;
    let timestamp = max_timestamp_from(segment, from.position, start, up_to)?;
    find_timestamp(segment, timestamp, start, up_to)
}

/// Returns the greatest timestamp of the records from `start` up to `up_to`. `from` is the position
/// of the first batch to read.
pub(super) fn max_timestamp_from(
    segment: &Segment,
    from: Position,
    start: Offset,
    up_to: Offset,
) -> Result<TimestampMs, SegmentError> {
    let mut newest = TimestampMs::NONE;
    let mut scan = BatchScanner::new(segment, from);
    while let Some((header, position)) = scan.next_header()? {
        if header.last_offset() >= up_to {
            break;
        }
        // A batch that lost all records to compaction keeps its timestamp.
        if header.record_count == 0 || header.is_control() || header.last_offset() < start {
            continue;
        }
        if header.base_offset >= start {
            newest = newest.max(header.max_timestamp);
            continue;
        }
        let batch = read_batch(segment, &header, position)?;
        for record in batch.records().map_err(|error| corrupt(position, &error))? {
            let record = record.map_err(|error| corrupt(position, &error))?;
            if record.offset >= start {
                newest = newest.max(record.timestamp);
            }
        }
    }
    Ok(newest)
}
