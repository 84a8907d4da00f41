//! A file that only reserves disk space, so that a checkpoint can be written on a full disk. Only a
//! checkpoint allows the files of deleted segments to be removed.

use std::{io, path::Path};

use quipu_model::Position;

use super::RAFT_STATE_FILE;
use crate::io::{Disk, OpenMode, is_disk_full};

const FILE: &str = "ballast";

/// This is enough for the states of some thousand partitions.
const MIN_BYTES: u64 = 4 << 20;
/// The file gives and regains its space in this many parts.
const PARTS: u64 = 64;

/// Repeats `write` with more of the file's space until it finds room. Appends can take any free
/// space at once, so the file gives little at first.
pub(super) fn lend<T>(disk: &dyn Disk, write: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let (path, mut parts) = (Path::new(FILE), 1);
    loop {
        let full = match write() {
            Err(error) if is_disk_full(&error) => error,
            written => return written,
        };
        if parts > PARTS {
            // Some file systems cannot free a part of a file.
            return disk.remove_file(path).map_or(Err(full), |()| write());
        }
        let file = disk.open_briefly(path, OpenMode::Write).map_err(|_| full)?;
        let kept = file.len()? / PARTS * (PARTS - parts);
        file.deallocate_from(Position::new(kept));
        parts *= 2;
    }
}

/// Creates the file, or takes back the space that it has lent. If the disk is still full, the next
/// checkpoint tries again.
pub(super) fn reserve(disk: &dyn Disk) {
    if let Err(error) = allocate(disk) {
        tracing::debug!(%error, "no room for the ballast file");
    }
}

fn allocate(disk: &dyn Disk) -> io::Result<()> {
    let state = disk.open_briefly(Path::new(RAFT_STATE_FILE), OpenMode::Read)?;
    let bytes = (2 * state.len()?).next_power_of_two().max(MIN_BYTES);
    let mode = match disk.exists(Path::new(FILE)) {
        true => OpenMode::Write,
        false => OpenMode::CreateNew,
    };
    let file = disk.open_briefly(Path::new(FILE), mode)?;
    let whole = file.allocate(bytes);
    if whole.as_ref().is_err_and(is_disk_full) {
        let part = file.len()? / PARTS;
        (1..=PARTS)
            .rev()
            .find(|parts| file.allocate(parts * part).is_ok());
    }
    whole
}
