//! Ties a linked write-ahead log to its data directory.
//!
//! The two lie on different disks, so either can be restored alone, and a copy of the data
//! directory has the same link. Each start therefore stores a new random token on both sides, and
//! the log names the path of its data directory.

use std::{
    ffi::OsString,
    fs::{self, OpenOptions},
    io::{self, Write},
    os::unix::ffi::{OsStrExt, OsStringExt},
    path::{Path, PathBuf},
};

use uuid::Uuid;

use super::{LINK, sync};
use crate::is_disk_full;

pub(super) const OWNER: &str = "OWNER";
pub(super) const TOKEN: &str = "TOKEN";
/// The file of the data directory with the two tokens that the log may have. They differ only while
/// the token changes.
const ACCEPTED_TOKENS: &str = "wal.tokens";
const TOKEN_BYTES: usize = 16;

/// Reads a file of tokens. A missing file counts as zeros.
fn read<const N: usize>(path: &Path) -> io::Result<[u8; N]> {
    match fs::read(path) {
        Ok(bytes) => Ok(bytes.try_into().unwrap_or([0; N])),
        Err(error) => super::ignore_missing(error).map(|()| [0; N]),
    }
}

/// Overwrites a file in place, which needs no free space and changes one sector.
fn write(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let mut options = OpenOptions::new();
    let mut file = options
        .write(true)
        .create(true)
        .truncate(false)
        .open(dir.join(name))?;
    file.write_all(bytes)?;
    file.set_len(bytes.len() as u64)?;
    file.sync_all()?;
    sync(dir)
}

/// Both paths must be canonical.
pub(super) fn check(data_dir: &Path, log: &Path) -> io::Result<()> {
    let owner = PathBuf::from(OsString::from_vec(
        fs::read(log.join(OWNER)).unwrap_or_default(),
    ));
    let is_other = owner.is_absolute() && owner.canonicalize().is_ok_and(|it| it != data_dir);
    if is_other && owner.join(LINK).canonicalize().is_ok_and(|it| it == log) {
        return Err(io::Error::other(format!(
            "the write-ahead log {} belongs to the data directory {}: rename that directory if this one replaces it, or copy it with `cp -aL`, which includes the log",
            log.display(),
            owner.display()
        )));
    }
    let accepted: [u8; 2 * TOKEN_BYTES] = read(&data_dir.join(ACCEPTED_TOKENS))?;
    let token: [u8; TOKEN_BYTES] = read(&log.join(TOKEN))?;
    if !accepted.chunks(TOKEN_BYTES).any(|it| it == token) {
        return Err(io::Error::other(format!(
            "it and its write-ahead log {} are from different times, so one is an older copy: mount the latest state of both; if that is lost, keep them, and replace the node or restore both from one time elsewhere",
            log.display()
        )));
    }
    Ok(())
}

pub(super) fn renew(data_dir: &Path, log: &Path) -> io::Result<()> {
    let (old, new) = (read(&log.join(TOKEN))?, Uuid::new_v4().into_bytes());
    let renewed = write(log, OWNER, data_dir.as_os_str().as_bytes())
        .and_then(|()| write(data_dir, ACCEPTED_TOKENS, [old, new].as_flattened()))
        .and_then(|()| write(log, TOKEN, &new))
        .and_then(|()| write(data_dir, ACCEPTED_TOKENS, [new, new].as_flattened()));
    match renewed {
        // The two sides match after each step, and a node with a full disk must start.
        Err(error) if is_disk_full(&error) => Ok(()),
        renewed => renewed,
    }
}
