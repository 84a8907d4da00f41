//! The check of a recovered log. It reads the unsealed batches that no summary describes.

use std::{io, path::PathBuf, sync::Arc};

use quipu_model::{Position, TimestampMs};

use super::{
    check::CheckedPrefix,
    contiguous::check_contiguous,
    core::{CoreError, LogCore},
    producer_snapshots::SummarizedProducers,
    producers::ProducerTable,
    segment::{Segment, SegmentError},
    summarize::{SummaryEnd, SummaryFile},
    summary::{SUMMARY_FILE, SummaryPart},
};
use crate::io::read_file;

/// The parts of a summary that are true for the log.
struct Summary {
    prefix: CheckedPrefix,
    producers: SummarizedProducers,
}

impl LogCore {
    /// Checks the log, and sets the indexes and the checksums of its unsealed segments and the
    /// state of its producers. Blocks.
    pub(super) fn check(
        &mut self,
        now: TimestampMs,
    ) -> Result<SummaryFile, (PathBuf, SegmentError)> {
        check_contiguous(self)?;
        let (file, summary) = self.read_summary();
        let (mut prefix, producers) = summary.map(|it| (it.prefix, it.producers)).unzip();
        for segment in self.segments().filter(|segment| !segment.is_sealed()) {
            let is_summarized = producers.as_ref().is_some_and(|it| it.base == segment.base);
            let prefix = prefix.take_if(|_| is_summarized);
            let prefix = prefix.unwrap_or_else(|| CheckedPrefix::empty(segment, &self.raft));
            let index = prefix.check_rest(segment, &self.raft);
            segment.set_index(index.map_err(|error| (segment.path.clone(), error))?);
            segment.set_unread_at_start(is_summarized);
        }
        let rebuilt = self.producer_snapshots().rebuild_with(producers, now);
        self.set_producers(rebuilt.map_err(|error| match error {
            CoreError::Segment(path, error) => (path, error),
            CoreError::Io(_, path, error) => (path, error.into()),
        })?);
        Ok(file)
    }

    fn read_summary(&self) -> (SummaryFile, Option<Summary>) {
        let bytes = match read_file(&*self.disk, &self.dir.join(SUMMARY_FILE)) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return (SummaryFile::Absent, None);
            }
            Err(_) => return (SummaryFile::Stale, None),
        };
        let Some((summary, end)) = self.join_parts(&bytes) else {
            return (SummaryFile::Stale, None);
        };
        match end.file_bytes == bytes.len() as u64 {
            true => (SummaryFile::Valid(Box::new(end)), Some(summary)),
            false => (SummaryFile::Stale, Some(summary)),
        }
    }

    /// Joins the parts up to the first one that a crash has torn, or whose batches are gone.
    fn join_parts(&self, bytes: &[u8]) -> Option<(Summary, SummaryEnd)> {
        let mut rest = bytes;
        let first = SummaryPart::decode(&mut rest)?;
        let mut named = self.starting_at(first.segment.base);
        let segment = named.find(|it| it.generation() == 0 && !it.is_sealed())?;
        let mut prefix = CheckedPrefix::empty(segment, &self.raft);
        let mut changed = ProducerTable::default();
        let mut end = SummaryEnd {
            segment: Arc::downgrade(segment),
            position: 0,
            next_offset: segment.base,
            file_bytes: 0,
            first_part_bytes: (bytes.len() - rest.len()) as u64,
        };
        let mut next = Some(first);
        while let Some(part) = next.filter(|it| self.continues(segment, end.position, it)) {
            (end.position, end.next_offset) = (part.positions.end, part.next_offset);
            end.file_bytes = (bytes.len() - rest.len()) as u64;
            prefix.extend(&part, &self.raft);
            changed.apply_changes(part.producers);
            next = SummaryPart::decode(&mut rest);
        }
        let producers = SummarizedProducers {
            base: segment.base,
            end: Position::new(end.position),
            changed,
        };
        (end.position > 0).then_some((Summary { prefix, producers }, end))
    }

    /// Returns whether a part describes the bytes of `segment` from `position` on.
    fn continues(&self, segment: &Segment, position: u64, part: &SummaryPart) -> bool {
        (part.key, part.segment.base, part.segment.term) == (self.key, segment.base, segment.term)
            && part.positions.start == position
            && part.positions.end <= segment.len()
            && self.last.is_some_and(|last| part.last.index <= last.index)
            && self.raft.is_complete_from(segment.first_index)
            && self.raft.term_of(part.last.index) == Some(part.last.term)
    }
}
