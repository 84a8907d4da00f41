//! The checks that no segment and no record of a log is missing.

use std::path::{Path, PathBuf};

use quipu_model::{Offset, Position};

use super::{core::LogCore, segment::SegmentError};
use crate::wal::{RecordKind, ReplayedRecord};

/// Checks that the segments cover all offsets from the start to the end of the log without gaps
/// or overlaps.
pub(super) fn check_contiguous(core: &LogCore) -> Result<(), (PathBuf, SegmentError)> {
    let mut expected_offset = None;
    for segment in core.segments() {
        let expected_base = expected_offset.unwrap_or(segment.base.min(core.start_offset));
        if segment.base != expected_base {
            return Err(missing(&core.dir, expected_base, segment.base));
        }
        expected_offset = Some(segment.next_offset());
    }
    let end = expected_offset.unwrap_or(core.start_offset);
    if end == core.end_offset {
        Ok(())
    } else {
        Err(missing(&core.dir, end, core.end_offset))
    }
}

/// Returns a description of the problem if a record does not continue the log, because earlier
/// records are missing.
pub(super) fn discontinuity(core: &LogCore, record: &ReplayedRecord) -> Option<String> {
    let (index, end) = (core.next_index(), core.end_offset);
    let entry = matches!(record.kind, RecordKind::Batch | RecordKind::Control);
    let fits = !entry || (record.log_id.index, record.base_offset) == (index, end);
    (!fits).then(|| {
        format!(
            "entry {} at offset {} of the write-ahead log does not continue the log, which expects index {index} at \
             offset {end}",
            record.log_id, record.base_offset
        )
    })
}

fn missing(dir: &Path, from: Offset, to: Offset) -> (PathBuf, SegmentError) {
    let detail = format!("the segment with offsets {from} to {to} is missing");
    (
        dir.to_owned(),
        SegmentError::Corrupt {
            position: Position::default(),
            detail,
        },
    )
}
