//! Read-only inspection of a data directory, without opening it as a store.
//!
//! [`dump`] prints the content of one file, even if the directory is in use. [`verify`] checks a
//! whole directory that is not in use.

mod dump;
mod item;
mod references;
mod verify;

pub use dump::dump;
pub use item::DumpItem;
pub use verify::{Problem, VerifyReport, verify};

use std::path::Path;

use quipu_model::{Offset, Position, RecordBatch, batch::BatchHeader};

use crate::{
    OpenError,
    io::{Disk, DiskFile, OpenMode},
};

fn io_error(path: &Path, error: std::io::Error) -> OpenError {
    OpenError::Io {
        operation: "reading",
        path: path.to_owned(),
        error,
    }
}

fn damaged(path: &Path, position: u64, detail: impl Into<String>) -> OpenError {
    OpenError::Damaged {
        path: path.to_owned(),
        position,
        detail: detail.into(),
    }
}

/// Visits the batches of a segment file and checks their checksums. Reads from `start` up to `end`,
/// or up to the unused zeros at the end of the file if `end` is unknown. Each batch must start at
/// the end offset of the one before it, or later if compaction may have written the file.
fn batches(
    disk: &dyn Disk,
    path: &Path,
    start: u64,
    end: Option<u64>,
    mut visit: impl FnMut(Position, &RecordBatch),
) -> Result<(), OpenError> {
    let file = disk
        .open(path, OpenMode::Read)
        .map_err(|error| io_error(path, error))?;
    let len = file.len().map_err(|error| io_error(path, error))?;
    if let Some(end) = end
        && len < end
    {
        return Err(damaged(
            path,
            len,
            format!("the file should have {end} bytes, but has {len}"),
        ));
    }
    let (limit, mut position) = (end.unwrap_or(len), start);
    let has_gaps = may_have_gaps(path);
    let mut expected_offset: Option<Offset> = None;
    while position < limit {
        let head = read(
            &*file,
            path,
            position,
            (BatchHeader::LEN as u64).min(limit - position),
        )?;
        if end.is_none() && head.iter().all(|byte| *byte == 0) {
            break;
        }
        let corrupt = |detail: String| damaged(path, position, detail);
        let header = BatchHeader::parse(&head).map_err(|error| corrupt(error.to_string()))?;
        let next = position + header.total_len() as u64;
        if next > limit {
            return Err(corrupt(
                "a batch extends past the end of the segment".to_owned(),
            ));
        }
        let fits = |expected: &Offset| match has_gaps {
            true => *expected <= header.base_offset,
            false => *expected == header.base_offset,
        };
        if let Some(expected) = expected_offset.filter(|expected| !fits(expected)) {
            let found = header.base_offset;
            return Err(corrupt(format!(
                "a batch has base offset {found} instead of {expected}"
            )));
        }
        let bytes = read(&*file, path, position, next - position)?;
        let batch =
            RecordBatch::from_bytes(bytes.into()).map_err(|error| corrupt(error.to_string()))?;
        visit(Position::new(position), &batch);
        (expected_offset, position) = (Some(header.next_offset()), next);
    }
    Ok(())
}

/// Returns whether offsets may be missing between the batches of a segment. This is the case if its
/// file name contains a generation after the term: compaction has written it, or it was copied from
/// a replica that may have compacted it.
fn may_have_gaps(path: &Path) -> bool {
    let stem = path.file_stem().and_then(|stem| stem.to_str());
    stem.is_some_and(|stem| stem.split('-').count() > 2)
}

/// Reads a range that is known to exist in the file.
fn read(file: &dyn DiskFile, path: &Path, position: u64, len: u64) -> Result<Vec<u8>, OpenError> {
    let mut bytes = vec![0; len as usize];
    file.read_into(Position::new(position), &mut bytes)
        .map_err(|error| io_error(path, error))?;
    Ok(bytes)
}
