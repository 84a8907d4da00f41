//! The segments of a log by their offsets, and reads of their batches.

use std::{ops::Range, sync::Arc};

use quipu_model::{Offset, Position, RecordBatch};

use crate::log::{
    core::LogCore,
    key_index::source::{SegmentId, Source},
    read::corrupt,
    scan::BatchScanner,
    segment::{Segment, SegmentError},
};

/// The offsets from the start of a segment to the start of the next one.
#[derive(Debug)]
pub(super) struct Stretch {
    pub(super) offsets: Range<Offset>,
    /// `None` before the first segment.
    pub(super) segment: Option<Arc<Segment>>,
}

impl Stretch {
    pub(super) fn at(core: &LogCore, offset: Offset) -> Self {
        let segment = core.segment_at(offset).cloned();
        let after = core.closed.partition_point(|it| it.segment.base <= offset);
        let active = core.active.as_ref().map(|it| it.segment.base);
        let next = core.closed.get(after).map(|it| it.segment.base);
        let next = next.or(active.filter(|base| *base > offset));
        let start = segment.as_ref().map_or(Offset::ZERO, |it| it.base);
        Self {
            offsets: start..next.unwrap_or(core.end_offset),
            segment,
        }
    }

    pub(super) fn segment_id(&self) -> SegmentId {
        self.segment
            .as_deref()
            .map_or(SegmentId::NONE, SegmentId::of)
    }
}

/// Returns the current sources of some offsets of a log.
pub(super) fn sources_of(core: &LogCore, mut offsets: Range<Offset>) -> Vec<Source> {
    let mut sources = Vec::new();
    offsets.end = offsets.end.min(core.end_offset);
    while !offsets.is_empty() {
        let stretch = Stretch::at(core, offsets.start);
        let end = stretch.offsets.end.min(offsets.end);
        sources.push(Source {
            offsets: offsets.start..end,
            segment: stretch.segment_id(),
        });
        offsets.start = end;
    }
    sources
}

impl Segment {
    /// Visits the batches with some offsets, until `visit` returns `false`. Returns the offset up
    /// to which it has visited them. Blocks.
    pub(super) fn visit_batches(
        &self,
        mut offsets: Range<Offset>,
        mut visit: impl FnMut(RecordBatch, Position) -> bool,
    ) -> Result<Offset, SegmentError> {
        let mut scan = None;
        while !offsets.is_empty() {
            let in_memory = scan.is_none().then(|| self.tail.batch_with(offsets.start));
            let (batch, position) = match in_memory.flatten() {
                Some(found) => (found.batch, found.position),
                None => {
                    let scan = match &mut scan {
                        Some(scan) => scan,
                        None => {
                            let from = self.search_from(|it| it.offset <= offsets.start)?;
                            scan.insert(BatchScanner::new(self, from.position))
                        }
                    };
                    let next = scan.next_header()?;
                    let Some((header, at)) = next.filter(|it| it.0.base_offset < offsets.end)
                    else {
                        break;
                    };
                    if header.next_offset() <= offsets.start {
                        continue;
                    }
                    let batch = RecordBatch::from_bytes(scan.bytes_at(at, header.total_len())?);
                    (batch.map_err(|error| corrupt(at, &error))?, at)
                }
            };
            offsets.start = batch.header().next_offset();
            if !visit(batch, position) {
                return Ok(offsets.start.min(offsets.end));
            }
        }
        Ok(offsets.end)
    }
}
