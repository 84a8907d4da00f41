//! Puts the write-ahead log of a data directory on another disk.
//!
//! `wal` in the data directory becomes a symbolic link. A start without the option, and every tool
//! that reads the directory, then finds the log too.
#![allow(
    clippy::disallowed_methods,
    reason = "this works across two file systems, before the store is opened"
)]

mod pairing;

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::{DirBuilderExt, symlink},
    path::{Path, PathBuf},
};

use uuid::Uuid;

const LINK: &str = "wal";
/// The link to a complete copy, until it has replaced [`LINK`].
const NEW_LINK: &str = "wal.new";
/// The earlier log, until it is deleted.
const OLD_LOG: &str = "wal.old";

/// Checks the link of a locked data directory. If `wal_dir` is set, moves the log to a new
/// directory in it. A move that a crash has interrupted is completed.
///
/// # Errors
/// Returns an error if [`check_wal_link`] does, if `wal_dir` is inside the log, or if a disk fails.
pub fn place_wal(
    data_dir: &Path,
    directory_id: [u8; 16],
    wal_dir: Option<&Path>,
) -> io::Result<()> {
    let data_dir = &data_dir.canonicalize()?;
    let link = data_dir.join(LINK);
    let at_option = |dir: &Path, error: io::Error| {
        io::Error::new(
            error.kind(),
            format!("--wal-dir {}: {error}", dir.display()),
        )
    };
    if let Some(dir) = wal_dir {
        follow_disk(data_dir, dir).map_err(|error| at_option(dir, error))?;
    }
    check_wal_link(data_dir)?;
    finish_move(data_dir)?;
    if let Some(dir) = wal_dir {
        let id = Uuid::from_bytes(directory_id);
        move_log(data_dir, id, dir).map_err(|error| at_option(dir, error))?;
    }
    match link.is_symlink() {
        true => pairing::renew(data_dir, &link),
        false => Ok(()),
    }
}

/// Checks that a linked log exists and belongs to this data directory. Changes nothing.
///
/// # Errors
/// Returns an error if the log is missing, if another copy of the data directory uses it, or if one
/// of the two is an older copy.
pub fn check_wal_link(data_dir: &Path) -> io::Result<()> {
    for name in [LINK, NEW_LINK] {
        let Ok(target) = fs::read_link(data_dir.join(name)) else {
            continue;
        };
        let target = data_dir.join(target);
        if !target.is_dir() {
            return Err(io::Error::other(format!(
                "its write-ahead log {} is missing: mount that disk, or give its new path with --wal-dir; if the disk is lost, replace the node",
                target.display()
            )));
        }
        pairing::check(&data_dir.canonicalize()?, &target.canonicalize()?)?;
    }
    Ok(())
}

/// Repairs the link if the disk of the log has a new path.
fn follow_disk(data_dir: &Path, wal_dir: &Path) -> io::Result<()> {
    let link = data_dir.join(LINK);
    let lost = fs::read_link(&link).ok().filter(|_| !link.exists());
    let found = lost.and_then(|lost| wal_dir.join(lost.file_name()?).canonicalize().ok());
    match found {
        Some(found) => {
            pairing::check(data_dir, &found)?;
            let temporary = data_dir.join("wal.tmp");
            fs::remove_file(&temporary).or_else(ignore_missing)?;
            symlink(found, &temporary)?;
            fs::rename(temporary, link)?;
            sync(data_dir)
        }
        None => Ok(()),
    }
}

fn move_log(data_dir: &Path, id: Uuid, wal_dir: &Path) -> io::Result<()> {
    let mut private = DirBuilder::new();
    private.recursive(true).mode(0o700).create(wal_dir)?;
    let (wal_dir, link) = (wal_dir.canonicalize()?, data_dir.join(LINK));
    if let Ok(current) = link.canonicalize() {
        if current.parent() == Some(&wal_dir) {
            return Ok(());
        }
        if wal_dir.starts_with(current) {
            return Err(io::Error::other(
                "it is inside the write-ahead log: choose another directory",
            ));
        }
    }
    let partial = wal_dir.join(format!("{id}.tmp"));
    fs::remove_dir_all(&partial).or_else(ignore_missing)?;
    private.create(&partial)?;
    copy_log(&link, &partial)?;
    // A restored backup has the id of its original, whose log may be here and must stay.
    let target = wal_dir.join(format!("{id}.{:08x}", Uuid::new_v4().as_fields().0));
    fs::rename(partial, &target)?;
    // `wal_dir` may be new too. The directories above its parent need not be readable.
    wal_dir.ancestors().take(2).try_for_each(sync)?;
    symlink(&target, data_dir.join(NEW_LINK))?;
    sync(data_dir)?;
    tracing::warn!(data_dir = %data_dir.display(), to = %target.display(), "the write-ahead log has moved: the node needs both directories");
    finish_move(data_dir)
}

fn ignore_missing(error: io::Error) -> io::Result<()> {
    match error.kind() {
        io::ErrorKind::NotFound => Ok(()),
        _ => Err(error),
    }
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

fn log_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    if !dir.exists() {
        return Ok(Vec::new());
    }
    let paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path()));
    let mut paths = paths.collect::<io::Result<Vec<_>>>()?;
    paths.retain(|it| it.extension().is_some_and(|it| it == "wal") || it.ends_with(pairing::TOKEN));
    Ok(paths)
}

fn copy_log(from: &Path, to: &Path) -> io::Result<()> {
    for file in log_files(from)? {
        let copy = to.join(file.file_name().unwrap_or_default());
        fs::copy(&file, &copy)?;
        sync(&copy)?;
    }
    sync(to)
}

/// Replaces the log by the link to its copy, if there is one, and deletes the earlier log.
fn finish_move(data_dir: &Path) -> io::Result<()> {
    let [link, new, old] = [LINK, NEW_LINK, OLD_LOG].map(|name| data_dir.join(name));
    if new.is_symlink() {
        fs::rename(&link, &old).or_else(ignore_missing)?;
        sync(data_dir)?;
        fs::rename(&new, &link)?;
        sync(data_dir)?;
    }
    if let Ok(dir) = old.canonicalize() {
        log_files(&dir)?.iter().try_for_each(fs::remove_file)?;
        fs::remove_file(dir.join(pairing::OWNER)).or_else(ignore_missing)?;
        // Files that an operator has put there stay.
        drop(fs::remove_dir(dir));
    }
    if old.is_symlink() {
        fs::remove_file(&old)?;
    } else if old.exists() {
        fs::rename(&old, data_dir.join(format!("{OLD_LOG}.{}", Uuid::new_v4())))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
