//! Puts the write-ahead log of a data directory on another disk.
//!
//! `wal` in the data directory becomes a symbolic link. A start without the option, and every tool
//! that reads the directory, then finds the log too.
#![allow(
    clippy::disallowed_methods,
    reason = "this works across two file systems, before the store is opened"
)]

use std::{
    ffi::OsString,
    fs::{self, DirBuilder, File},
    io,
    os::unix::{
        ffi::{OsStrExt, OsStringExt},
        fs::{DirBuilderExt, symlink},
    },
    path::{Path, PathBuf},
};

use uuid::Uuid;

const LINK: &str = "wal";
/// The link to a complete copy, until it has replaced [`LINK`].
const NEW_LINK: &str = "wal.new";
/// The earlier log, until it is deleted.
const OLD_LOG: &str = "wal.old";
/// The file beside a linked log that contains the path of its data directory.
const OWNER: &str = "OWNER";

/// Checks the link of a locked data directory. If `wal_dir` is set, moves the log to a directory in
/// it that is named by `directory_id`. A move that a crash has interrupted is completed.
///
/// # Errors
/// Returns an error if the linked log is missing or belongs to another copy of the data directory,
/// or if a disk fails.
pub fn place_wal(
    data_dir: &Path,
    directory_id: [u8; 16],
    wal_dir: Option<&Path>,
) -> io::Result<()> {
    let data_dir = &data_dir.canonicalize()?;
    check_link(data_dir, NEW_LINK)?;
    check_link(data_dir, OLD_LOG).or_else(ignore_missing)?;
    check_link(data_dir, LINK)?;
    finish_move(data_dir)?;
    let Some(wal_dir) = wal_dir else {
        return Ok(());
    };
    let target = wal_dir.join(Uuid::from_bytes(directory_id).to_string());
    let at_target = |error: io::Error| {
        io::Error::new(
            error.kind(),
            format!("--wal-dir {}: {error}", wal_dir.display()),
        )
    };
    let mut private = DirBuilder::new();
    let created = private.recursive(true).mode(0o700).create(&target);
    let target = created
        .and_then(|()| target.canonicalize())
        .map_err(at_target)?;
    if data_dir
        .join(LINK)
        .canonicalize()
        .is_ok_and(|it| it == target)
    {
        return Ok(());
    }
    claim(&target, data_dir)?;
    copy_log(&data_dir.join(LINK), &target).map_err(at_target)?;
    symlink(&target, data_dir.join(NEW_LINK))?;
    sync(data_dir)?;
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

fn check_link(data_dir: &Path, name: &str) -> io::Result<()> {
    let Ok(target) = fs::read_link(data_dir.join(name)) else {
        return Ok(());
    };
    let target = data_dir.join(target);
    if !target.is_dir() {
        let message = format!(
            "its write-ahead log {} is missing: mount that disk; if the disk is lost, replace the node",
            target.display()
        );
        return Err(io::Error::new(io::ErrorKind::NotFound, message));
    }
    claim(&target, data_dir)
}

/// Records the data directory that uses a log. A copy of the directory has the same link, and must
/// not write to the log of its original.
fn claim(target: &Path, data_dir: &Path) -> io::Result<()> {
    let file = target.join(OWNER);
    let owner = PathBuf::from(OsString::from_vec(fs::read(&file).unwrap_or_default()));
    if owner == data_dir {
        return Ok(());
    }
    let (owned, target) = (owner.join(LINK).canonicalize(), target.canonicalize()?);
    let is_other = owner.is_absolute() && owner.canonicalize().is_ok_and(|it| it != data_dir);
    if is_other && owned.is_ok_and(|owned| owned == target) {
        return Err(io::Error::other(format!(
            "the write-ahead log {} belongs to the data directory {}: copy a data directory with the files behind its link `wal`, as `cp -aL` does",
            target.display(),
            owner.display()
        )));
    }
    fs::write(&file, data_dir.as_os_str().as_bytes())?;
    sync(&file)
}

fn log_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    if !dir.exists() {
        return Ok(Vec::new());
    }
    let paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path()));
    let mut paths = paths.collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| path.extension().is_some_and(|it| it == "wal"));
    Ok(paths)
}

fn copy_log(from: &Path, to: &Path) -> io::Result<()> {
    // An interrupted move can have left files that the log no longer has.
    log_files(to)?.iter().try_for_each(fs::remove_file)?;
    for file in log_files(from)? {
        let copy = to.join(file.file_name().unwrap_or_default());
        fs::copy(&file, &copy)?;
        sync(&copy)?;
    }
    // The directory and its parent may be new. Those above them need not be readable.
    to.ancestors().take(3).try_for_each(sync)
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
    if old.is_symlink() || old.exists() {
        // Only the log's own files are deleted behind a link, which an operator may have made.
        log_files(&old)?.iter().try_for_each(fs::remove_file)?;
        fs::remove_dir_all(&old)?;
        sync(data_dir)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: [u8; 16] = [7; 16];

    fn data_dir(root: &Path) -> PathBuf {
        let data = root.join("data");
        fs::create_dir_all(data.join(LINK)).unwrap();
        fs::write(data.join("wal/1.wal"), "records").unwrap();
        data
    }

    fn assert_log_is_in(data: &Path, dir: &Path) {
        let file = data.join("wal/1.wal").canonicalize().unwrap();
        assert!(file.starts_with(dir.canonicalize().unwrap()), "{file:?}");
        assert_eq!(fs::read(file).unwrap(), b"records");
        assert_eq!(fs::read_dir(data).unwrap().count(), 1);
    }

    #[test]
    fn log_moves_with_the_option_and_stays_without_it() {
        let root = tempfile::tempdir().unwrap();
        let data = data_dir(root.path());
        for disk in ["fast", "fast", "faster", "fast"].map(|name| root.path().join(name)) {
            place_wal(&data, ID, Some(&disk)).unwrap();
            place_wal(&data, ID, None).unwrap();
            assert_log_is_in(&data, &disk);
        }
    }

    #[test]
    fn interrupted_move_is_completed() {
        for steps in 0..3 {
            let root = tempfile::tempdir().unwrap();
            let (data, disk) = (data_dir(root.path()), root.path().join("fast"));
            fs::create_dir(&disk).unwrap();
            copy_log(&data.join(LINK), &disk).unwrap();
            symlink(&disk, data.join(NEW_LINK)).unwrap();
            for (from, to) in [(LINK, OLD_LOG), (NEW_LINK, LINK)].into_iter().take(steps) {
                fs::rename(data.join(from), data.join(to)).unwrap();
            }
            place_wal(&data, ID, None).unwrap();
            assert_log_is_in(&data, &disk);
        }
    }

    #[test]
    fn missing_disk_is_not_replaced_by_an_empty_log() {
        let root = tempfile::tempdir().unwrap();
        let (data, disk) = (data_dir(root.path()), root.path().join("fast"));
        place_wal(&data, ID, Some(&disk)).unwrap();
        fs::remove_dir_all(&disk).unwrap();
        for option in [None, Some(&*disk)] {
            let error = place_wal(&data, ID, option).unwrap_err().to_string();
            assert!(error.contains("is missing: mount that disk"), "{error}");
        }
    }

    #[test]
    fn copy_of_the_data_directory_is_refused_and_a_moved_one_is_accepted() {
        let root = tempfile::tempdir().unwrap();
        let (data, disk) = (data_dir(root.path()), root.path().join("fast"));
        place_wal(&data, ID, Some(&disk)).unwrap();
        let (linked, whole) = (
            root.path().join("linked"),
            data_dir(&root.path().join("whole")),
        );
        fs::create_dir(&linked).unwrap();
        symlink(fs::read_link(data.join(LINK)).unwrap(), linked.join(LINK)).unwrap();
        for (copy, option) in [(&linked, None), (&whole, Some(&*disk))] {
            let error = place_wal(copy, ID, option).unwrap_err().to_string();
            assert!(error.contains("belongs to the data directory"), "{error}");
        }
        let moved = root.path().join("moved");
        fs::rename(&data, &moved).unwrap();
        place_wal(&moved, ID, Some(&disk)).unwrap();
        assert_log_is_in(&moved, &disk);
    }
}
