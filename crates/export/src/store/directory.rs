//! A store in a local file system.
#![allow(clippy::disallowed_methods, reason = "the user's own files")]

use std::{
    fs::{self, File, TryLockError},
    io::{self, ErrorKind, Read, Seek, SeekFrom, Write as _},
    path::{Path, PathBuf},
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};

use super::{Listed, Object, Write};
use crate::transient::Transient;

/// The writers of a directory take turns, because file systems have no conditional replacement.
const LOCK_FILE: &str = ".lock";
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);
const LOCK_BACKOFF: Duration = Duration::from_millis(10);
/// Only the holder of the lock writes this file, so a crash leaves at most one of them.
const PENDING_FILE: &str = ".pending";

#[derive(Clone, Debug)]
pub(super) struct Directory(PathBuf);

impl Directory {
    pub(super) fn new(path: &Path) -> io::Result<Self> {
        std::path::absolute(path).map(Self)
    }

    /// Returns at most the last `length` bytes of a file.
    pub(super) fn read(&self, path: &str, length: u64) -> io::Result<Option<Object>> {
        let mut file = match File::open(self.0.join(path)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let start = file.metadata()?.len().saturating_sub(length);
        file.seek(SeekFrom::Start(start))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        let bytes = bytes.into();
        Ok(Some(Object {
            bytes,
            version: None,
        }))
    }

    pub(super) fn list(&self, path: &str) -> io::Result<Vec<String>> {
        match fs::read_dir(self.0.join(path)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            entries => entries?
                .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
                .collect(),
        }
    }

    pub(super) fn parent(&self) -> Option<String> {
        // A link or `..` can lead into another export.
        let resolved = self
            .0
            .ancestors()
            .find_map(|it| Some((it, fs::canonicalize(it).ok()?)));
        let path =
            resolved.and_then(|(start, real)| Some(real.join(self.0.strip_prefix(start).ok()?)))?;
        Some(path.parent()?.to_str()?.to_owned())
    }

    pub(super) fn find(&self, matches: fn(&str) -> bool) -> io::Result<Option<String>> {
        for name in self.list("")? {
            let path = self.0.join(&name);
            let found = match fs::symlink_metadata(&path).is_ok_and(|it| it.is_dir()) {
                true => Self(path).find(matches)?,
                false => Some(name).filter(|it| matches(it)),
            };
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }

    pub(super) fn list_times(&self, path: &str) -> io::Result<Vec<Listed>> {
        let mut files = Vec::new();
        for name in self.list(path)? {
            match fs::metadata(self.0.join(path).join(&name)).and_then(|it| it.modified()) {
                Ok(modified) => files.push(Listed { name, modified }),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(files)
    }

    pub(super) fn location(&self) -> Result<String> {
        create_durably(&self.0)?;
        let path = fs::canonicalize(&self.0)?;
        Ok(path.to_str().context("its path is not UTF-8")?.to_owned())
    }

    pub(super) fn delete(&self, path: &str) -> io::Result<()> {
        match fs::remove_file(self.0.join(path)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    pub(super) fn put(&self, path: &str, bytes: &[u8]) -> io::Result<()> {
        let mut file = self.create(path)?;
        self.append(path, &mut file, bytes)?;
        self.sync(path, &file)
    }

    pub(super) fn create(&self, path: &str) -> io::Result<File> {
        let target = self.0.join(path);
        create_durably(target.parent().unwrap_or(&self.0))?;
        File::create(target)
    }

    /// The disk may be full, so a failure removes the file.
    pub(super) fn append(&self, path: &str, file: &mut File, bytes: &[u8]) -> io::Result<()> {
        file.write_all(bytes)
            .inspect_err(|_| drop(self.delete(path)))
    }

    pub(super) fn sync(&self, path: &str, file: &File) -> io::Result<()> {
        file.sync_all().inspect_err(|_| drop(self.delete(path)))?;
        File::open(self.0.join(path).parent().unwrap_or(&self.0))?.sync_all()
    }

    pub(super) fn write(
        &self,
        path: &str,
        bytes: &[u8],
        expected: Option<&Object>,
    ) -> Result<Write> {
        let target = self.0.join(path);
        let directory = target.parent().unwrap_or(&self.0);
        create_durably(directory)?;
        let _lock = lock(directory)?;
        let current = self.read(path, if expected.is_some() { u64::MAX } else { 0 })?;
        if current.as_ref().map(|it| &it.bytes) != expected.map(|it| &it.bytes) {
            return Ok(Write::Conflict);
        }
        let pending = directory.join(PENDING_FILE);
        write_file(&pending, bytes)?;
        fs::rename(pending, &target)?;
        File::open(directory)?.sync_all()?;
        Ok(Write::Done)
    }
}

fn write_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    let written = file.write_all(bytes).and_then(|()| file.sync_all());
    // The disk may be full, and the first error is the one to report.
    written.inspect_err(|_| drop(fs::remove_file(path)))
}

/// Locks a directory until the result is dropped. A suspended process keeps its lock, so the wait
/// has a limit.
fn lock(directory: &Path) -> Result<File> {
    let file = File::create(directory.join(LOCK_FILE))?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(error.into()),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => sleep(LOCK_BACKOFF),
            Err(TryLockError::WouldBlock) => bail!(Transient(format!(
                "another exporter has locked the directory for {LOCK_TIMEOUT:?}: check if it is suspended"
            ))),
        }
    }
}

/// Creates a directory and its parents, so that they survive a power failure.
fn create_durably(directory: &Path) -> io::Result<()> {
    let missing = directory.ancestors().take_while(|it| !it.exists()).count();
    fs::create_dir_all(directory)?;
    let mut parents = directory.ancestors().skip(1).take(missing);
    parents.try_for_each(|parent| File::open(parent)?.sync_all())
}
