//! Syncs the batches that the log refers to instead of containing them.

use std::{collections::BTreeSet, sync::Arc};

use super::{ReferencedRange, shared::Shared};
use crate::error::StorageFailure;

/// Makes the ranges of a group commit durable, with one sync for each file.
pub(super) fn sync<'a>(
    shared: &Shared,
    ranges: impl Iterator<Item = &'a ReferencedRange>,
) -> Result<(), StorageFailure> {
    let mut ranges: Vec<_> = ranges.collect();
    let new_files = ranges.iter().filter(|range| range.needs_dir_sync);
    let dirs: BTreeSet<_> = new_files.filter_map(|range| range.path.parent()).collect();
    ranges.sort_by_key(|range| &range.path);
    // A path can have two files if a repair has replaced the segment.
    ranges.dedup_by(|range, before| Arc::ptr_eq(&range.file, &before.file));
    let files: Vec<_> = ranges.iter().map(|range| &*range.file).collect();
    if !files.is_empty() {
        let synced = shared.disk.sync_files(&files);
        synced.map_err(|(index, error)| shared.fail("sync", &ranges[index].path, error))?;
    }
    for dir in dirs {
        let synced = shared.disk.sync_dir(dir);
        synced.map_err(|error| shared.fail("sync", dir, error))?;
    }
    Ok(())
}
