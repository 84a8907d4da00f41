//! Syncs the batches that the log refers to instead of containing them.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use super::{ReferencedRange, shared::Shared};
use crate::error::StorageFailure;

/// Makes the ranges of a group commit durable, with one sync for each file.
pub(super) fn sync<'a>(
    shared: &Shared,
    ranges: impl Iterator<Item = &'a ReferencedRange>,
) -> Result<(), StorageFailure> {
    let mut files: BTreeMap<&PathBuf, Vec<&ReferencedRange>> = BTreeMap::new();
    for range in ranges {
        files.entry(&range.path).or_default().push(range);
    }
    // The disk writes the other files while the first one is synced.
    for range in files.values().skip(1).flatten() {
        range.file.start_writeback(range.position, range.bytes);
    }
    for (path, mut ranges) in files {
        let needs_dir_sync = ranges.iter().any(|range| range.needs_dir_sync);
        // A path can have two files if a repair has replaced the segment.
        ranges.dedup_by(|range, before| Arc::ptr_eq(&range.file, &before.file));
        for range in ranges {
            let synced = range.file.sync();
            synced.map_err(|error| shared.fail("sync", path, error))?;
        }
        if let Some(dir) = path.parent().filter(|_| needs_dir_sync) {
            let synced = shared.disk.sync_dir(dir);
            synced.map_err(|error| shared.fail("sync", dir, error))?;
        }
    }
    Ok(())
}
