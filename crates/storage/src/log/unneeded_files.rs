//! Files in a partition's directory that the log no longer refers to.

use std::{collections::HashSet, io, path::PathBuf};

use super::{
    Inner,
    compact::PROGRESS_FILE,
    core::{LogCore, SPARE_FILE},
    damage::DAMAGE_MARKER_FILE,
    segment::EXTENSIONS,
    segment_repair,
    summary::SUMMARY_FILE,
    transfer::INCOMING_DIR,
};
use crate::context::Context;

/// Returns the files of removed segments, and files from after the checkpoint whose batches the
/// replay wrote to other files. They are not removed until the next checkpoint, because the last
/// checkpoint may still refer to them.
pub(super) fn orphaned_files(core: &LogCore) -> io::Result<Vec<PathBuf>> {
    let mut kept = HashSet::new();
    for segment in core.segments() {
        let beside: &[&str] = if segment.is_sealed() {
            &EXTENSIONS
        } else {
            &["log"]
        };
        kept.extend(
            beside
                .iter()
                .map(|extension| segment.path.with_extension(extension)),
        );
    }
    kept.insert(core.dir.join(SPARE_FILE));
    kept.insert(core.dir.join(DAMAGE_MARKER_FILE));
    kept.insert(core.dir.join(INCOMING_DIR));
    kept.insert(core.dir.join(SUMMARY_FILE));
    kept.insert(core.dir.join(PROGRESS_FILE));
    let is_copy_of_kept = |path: &PathBuf| {
        segment_repair::is_damaged_copy(path) && kept.contains(&path.with_extension(""))
    };
    let names = core.disk.list(&core.dir)?;
    Ok(names
        .iter()
        .map(|name| core.dir.join(name))
        .filter(|path| !kept.contains(path) && !is_copy_of_kept(path))
        .collect())
}

/// Removes the obsolete files that no replay of the write-ahead log can need.
///
/// If such a file stayed, and the log grew past its base offset, the next replay would write the
/// batches from there on into it. The file has no room for them.
pub(super) fn remove_unneeded(
    context: &Context,
    inner: &mut Inner,
    referenced: &HashSet<PathBuf>,
) -> io::Result<()> {
    let (needed, unneeded) = std::mem::take(&mut inner.obsolete)
        .into_iter()
        .partition::<Vec<_>, _>(|path| referenced.contains(&path.with_extension("")));
    inner.obsolete = needed;
    if unneeded.is_empty() {
        return Ok(());
    }
    context.remove_files_now(&unneeded);
    context.disk.sync_dir(&inner.core.dir)
}
