//! Keeps the [summary](super::summary) of a partition close to the end of its active segment.

use std::{
    io,
    path::PathBuf,
    sync::{Arc, Weak},
};

use quipu_model::{Offset, Position};

use super::{
    PartitionLog,
    check::CHECK_INDEX_INTERVAL,
    core::LogCore,
    reference::SegmentName,
    segment::Segment,
    summary::{SUMMARY_FILE, SummaryPart, blocks_of},
};
use crate::io::{Disk, OpenMode, is_disk_full, write_file};

/// The summary lacks at most this part of its segment, or the minimum of the store's settings.
const MAX_LACKING_DIVISOR: u64 = 256;

/// Parts repeat the producers that go on writing. A file that has doubled is therefore replaced by
/// one part, unless it is smaller than this.
const MIN_REPLACED_BYTES: u64 = 8 << 10;

/// What the log knows about its file `summary`.
#[derive(Debug, Default)]
pub(super) enum SummaryFile {
    #[default]
    Absent,
    /// The file may exist, and no part can follow it.
    Stale,
    Valid(Box<SummaryEnd>),
}

/// The point at which the next part continues.
#[derive(Clone, Debug)]
pub(super) struct SummaryEnd {
    pub(super) segment: Weak<Segment>,
    pub(super) position: u64,
    pub(super) next_offset: Offset,
    pub(super) file_bytes: u64,
    pub(super) first_part_bytes: u64,
}

enum Change {
    Remove,
    /// A part, and the end of the file with it. A part that is the whole file replaces it.
    Write(Vec<u8>, SummaryEnd),
}

impl PartitionLog {
    /// Adds new batches to the summary if they are worth a write. The caller must prevent the
    /// removal of the partition's directory. Blocks.
    ///
    /// # Errors
    /// Returns the file and the error if a write fails, unless the disk is full.
    pub(crate) fn summarize(&self) -> Result<(), (PathBuf, io::Error)> {
        let (path, change) = {
            let inner = &mut *self.inner.lock();
            let min_bytes = self.context.config.min_summarized_bytes;
            let change = match inner.removed || self.damage().is_some() {
                true => None,
                false => next_change(&inner.core, &inner.summary, min_bytes),
            };
            let Some(change) = change else {
                return Ok(());
            };
            inner.summary = SummaryFile::Stale;
            (inner.core.dir.join(SUMMARY_FILE), change)
        };
        match apply(&*self.context.disk, &path, change) {
            Ok(file) => self.inner.lock().summary = file,
            // The next call replaces the file.
            Err(error) if is_disk_full(&error) || error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err((path, error)),
        }
        Ok(())
    }
}

fn apply(disk: &dyn Disk, path: &std::path::Path, change: Change) -> io::Result<SummaryFile> {
    let Change::Write(part, end) = change else {
        if disk.exists(path) {
            disk.remove_file(path)?;
        }
        return Ok(SummaryFile::Absent);
    };
    match end.file_bytes - part.len() as u64 {
        0 => write_file(disk, path, &part)?,
        at => {
            let file = disk.open_briefly(path, OpenMode::Write)?;
            file.write_at(Position::new(at), &[&part])?;
        }
    }
    Ok(SummaryFile::Valid(Box::new(end)))
}

fn next_change(core: &LogCore, file: &SummaryFile, min_bytes: u64) -> Option<Change> {
    let segment = core.active.as_ref().map(|active| &active.segment);
    let end = match (file, segment) {
        (SummaryFile::Valid(end), Some(segment))
            if end.segment.as_ptr() == Arc::as_ptr(segment) =>
        {
            Some(&**end)
        }
        _ => None,
    };
    let is_due = |segment: &&Arc<Segment>| {
        let lacking = segment.len() - end.map_or(0, |end| end.position);
        lacking > min_bytes.max(segment.len() / MAX_LACKING_DIVISOR)
    };
    let Some(segment) = segment.filter(is_due) else {
        let is_useless = end.is_none() && !matches!(file, SummaryFile::Absent);
        return is_useless.then_some(Change::Remove);
    };
    let end = end.filter(|it| it.file_bytes < MIN_REPLACED_BYTES.max(2 * it.first_part_bytes));
    let from = end.map_or((0, segment.base), |end| (end.position, end.next_offset));
    let part = describe(core, segment, from)?.encode();
    let bytes = part.len() as u64;
    let end = SummaryEnd {
        segment: Arc::downgrade(segment),
        position: segment.len(),
        next_offset: segment.next_offset(),
        file_bytes: end.map_or(0, |end| end.file_bytes) + bytes,
        first_part_bytes: end.map_or(bytes, |end| end.first_part_bytes),
    };
    Some(Change::Write(part, end))
}

/// Describes the batches of the active segment from a position and its offset on.
fn describe(
    core: &LogCore,
    segment: &Segment,
    (position, offset): (u64, Offset),
) -> Option<SummaryPart> {
    let positions = position..segment.len();
    let block_crcs = {
        let crcs = segment.crcs.lock();
        assert_eq!(crcs.len(), positions.end, "{} is unchecked", core.key);
        crcs.of(blocks_of(&positions))
    };
    let index = segment.with_index(|index| {
        let entries = index.entries();
        entries[entries.partition_point(|it| it.position.get() < position)..].to_vec()
    });
    let mut index = index.ok()?;
    // A small `index.interval.bytes` must not make a start read more.
    index.dedup_by_key(|entry| entry.position.get() / CHECK_INDEX_INTERVAL);
    let markers = segment.markers_from(offset);
    let marked = markers.iter().flatten().map(|marker| marker.producer);
    Some(SummaryPart {
        key: core.key,
        segment: SegmentName {
            base: segment.base,
            term: segment.term,
        },
        positions,
        next_offset: segment.next_offset(),
        last: core.last?,
        max_timestamp: segment.max_timestamp(),
        block_crcs,
        index,
        producers: core.producers.changed_from(offset, &marked.collect()),
        markers,
    })
}
