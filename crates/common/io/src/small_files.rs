//! Functions that read and write small files as a whole.

use std::{io, path::Path, sync::Arc};

use quipu_model::Position;

use super::{Disk, DiskFile, OpenMode, is_disk_full};

/// Reads a file into memory.
pub fn read_file(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    let file = disk.open_briefly(path, OpenMode::Read)?;
    let mut bytes = vec![0; file.len()? as usize];
    file.read_into(Position::default(), &mut bytes)?;
    Ok(bytes)
}

/// Writes a new file without syncing it. Use it for data that can be rebuilt. If the disk is full,
/// the incomplete file is removed.
pub fn write_file(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    create_file(disk, path, bytes).map(drop)
}

/// Replaces a file atomically and durably. Every later read, even after a crash, returns either the
/// old bytes or the new ones.
pub fn replace_file(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    create_file(disk, &temporary, bytes)?.sync()?;
    disk.rename(&temporary, path)?;
    disk.sync_dir(path.parent().unwrap_or(Path::new("")))
}

/// Like [`write_file`], but returns the open file.
pub fn create_file(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<Arc<dyn DiskFile>> {
    if disk.exists(path) {
        disk.remove_file(path)?;
    }
    let file = disk.open_briefly(path, OpenMode::CreateNew)?;
    let written = file.write_at(Position::default(), &[bytes]);
    if written.as_ref().is_err_and(is_disk_full) {
        disk.remove_file(path)?;
    }
    written.map(|()| file)
}
