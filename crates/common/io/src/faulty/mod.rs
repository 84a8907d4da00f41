//! An in-memory disk that loses, tears and rejects writes like a real disk. A seed determines the
//! faults.

mod nodes;

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;
use quipu_model::Position;

use self::nodes::{NodeId, State};
use super::{Disk, DiskFile, OpenMode, WRITE_BLOCK_BYTES};

/// An in-memory disk for tests and simulations. The same seed and the same calls always give the
/// same result.
///
/// Clones share one state; [`FaultyDisk::fork`] creates an independent copy. After a
/// [`FaultyDisk::crash`], data that was not synced is complete, missing, or partly present (torn
/// between sectors of 512 bytes). A file name whose directory was not synced may be lost.
#[derive(Clone)]
pub struct FaultyDisk {
    state: Arc<Mutex<State>>,
}

impl fmt::Debug for FaultyDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FaultyDisk")
    }
}

impl FaultyDisk {
    /// Creates an empty disk without a size limit.
    pub fn new(seed: u64) -> Self {
        Self {
            state: Arc::new(Mutex::new(State::new(seed))),
        }
    }

    /// Simulates a power failure and a restart. Files and locks that were open before return an
    /// error on every call. Threads that still use the disk itself must have ended before the
    /// crash; otherwise, crash a [`FaultyDisk::fork`] and let them use the original.
    pub fn crash(&self) {
        self.state.lock().crash();
    }

    /// Returns a copy of the current state without open files. Its random decisions follow `seed`.
    /// Planned faults are not copied.
    pub fn fork(&self, seed: u64) -> Self {
        Self {
            state: Arc::new(Mutex::new(self.state.lock().fork(seed))),
        }
    }

    /// Makes the `n`-th sync from now on fail with `EIO`. The next sync is number 1, and syncs of
    /// files and directories both count. As on Linux, the data of the failed sync may be lost, and
    /// later syncs succeed without it.
    pub fn fail_sync_at(&self, n: u64) {
        let mut state = self.state.lock();
        state.failing_sync = Some(state.syncs + n);
    }

    /// Makes the `n`-th write or allocation from now on fail with `EIO` and without effect. The
    /// next one is number 1.
    pub fn fail_write_at(&self, n: u64) {
        let mut state = self.state.lock();
        state.failing_write = Some(state.writes + n);
    }

    /// Makes [`Disk::sync_all`] return `Unsupported`, as on macOS and on Linux before 5.8. A fork
    /// inherits this.
    pub fn disable_sync_all(&self) {
        self.state.lock().has_sync_all = false;
    }

    /// Limits the total length of all files.
    pub fn set_capacity(&self, bytes: u64) {
        self.state.lock().capacity = bytes;
    }

    /// Flips one bit (0 to 7) of a byte in a file, in the durable data too.
    ///
    /// # Panics
    /// Panics if the file or the byte does not exist.
    pub fn flip_bit(&self, path: impl AsRef<Path>, byte: u64, bit: u8) {
        self.state.lock().flip_bit(path.as_ref(), byte, bit);
    }

    /// Makes each read of a byte fail with `EIO` until the byte is written again. A mapped read
    /// panics instead, because a real one ends the process with a signal.
    ///
    /// # Panics
    /// Panics if the file does not exist.
    pub fn break_sector(&self, path: impl AsRef<Path>, byte: u64) {
        let mut state = self.state.lock();
        let file = state.file(path.as_ref()).expect("the file should exist");
        state.bad_sectors.push((file, byte));
    }

    /// Returns the number of bytes that were read so far.
    pub fn read_bytes(&self) -> u64 {
        self.state.lock().read_bytes
    }

    /// Returns the bytes of a file as a reader sees them, or `None` if there is no such file.
    pub fn file_bytes(&self, path: impl AsRef<Path>) -> Option<Vec<u8>> {
        self.state.lock().file_bytes(path.as_ref())
    }

    /// Returns the number of writes and allocations so far.
    pub fn writes(&self) -> u64 {
        self.state.lock().writes
    }

    /// Returns the number of file and directory syncs so far.
    pub fn syncs(&self) -> u64 {
        self.state.lock().syncs
    }
}

impl Disk for FaultyDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state.lock();
        let node = match mode {
            OpenMode::CreateNew => state.create(path)?,
            OpenMode::Read | OpenMode::Write => state.file(path)?,
        };
        Ok(Arc::new(FaultyFile {
            state: Arc::clone(&self.state),
            node,
            boot_id: state.boot_id,
            writable: mode != OpenMode::Read,
        }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.state.lock().list(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.state.lock().create_dir_all(dir)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.file(path)?;
        state.unlink(path)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        match self.state.lock().unlink(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.state.lock().rename(from, to)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.state.lock().sync_dir(dir)
    }

    fn sync_all(&self) -> io::Result<()> {
        self.state.lock().sync_all()
    }

    fn exists(&self, path: &Path) -> bool {
        self.state.lock().exists(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn fmt::Debug + Send + Sync>> {
        let mut state = self.state.lock();
        if !state.exists(path) {
            state.create(path)?;
        }
        if !state.locked.insert(path.to_path_buf()) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(Box::new(FileLock {
            state: Arc::clone(&self.state),
            path: path.to_path_buf(),
            boot_id: state.boot_id,
        }))
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let state = self.state.lock();
        Ok(state.capacity.saturating_sub(state.used()))
    }
}

struct FileLock {
    state: Arc<Mutex<State>>,
    path: PathBuf,
    boot_id: u64,
}

impl fmt::Debug for FileLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("FileLock").field(&self.path).finish()
    }
}

impl Drop for FileLock {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        if state.boot_id == self.boot_id {
            state.locked.remove(&self.path);
        }
    }
}

struct FaultyFile {
    state: Arc<Mutex<State>>,
    node: NodeId,
    /// The value of `State::boot_id` when the file was opened.
    boot_id: u64,
    writable: bool,
}

impl fmt::Debug for FaultyFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("FaultyFile").field(&self.node).finish()
    }
}

impl FaultyFile {
    fn with<T>(&self, f: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.state.lock();
        if state.boot_id != self.boot_id {
            return Err(io::Error::other(
                "the machine has crashed since the file was opened",
            ));
        }
        f(&mut state)
    }

    fn with_writable(&self, f: impl FnOnce(&mut State) -> io::Result<()>) -> io::Result<()> {
        if !self.writable {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        self.with(f)
    }
}

impl DiskFile for FaultyFile {
    fn len(&self) -> io::Result<u64> {
        self.with(|state| Ok(state.bytes(self.node).len() as u64))
    }

    fn write_at(&self, position: Position, slices: &[&[u8]]) -> io::Result<()> {
        self.with_writable(|state| state.write(self.node, position.get(), slices.concat()))
    }

    /// Panics if a real disk would need its page cache, and could have to read.
    fn write_blocks(&self, position: Position, bytes: &[u8]) -> io::Result<()> {
        let (start, end) = (position.get(), position.get() + bytes.len() as u64);
        let is_aligned = |at: u64| at.is_multiple_of(WRITE_BLOCK_BYTES as u64);
        assert!(
            is_aligned(bytes.as_ptr().addr() as u64),
            "the memory is not aligned"
        );
        assert!(
            is_aligned(start) && (is_aligned(end) || end == self.len()?),
            "{start}..{end} has a part of a block"
        );
        self.write_at(position, &[bytes])
    }

    fn read(&self, position: Position, len: usize) -> io::Result<Bytes> {
        let mut buffer = Vec::new();
        self.with(|state| {
            let readable = state.check_readable(self.node, position.get(), len);
            assert!(readable.is_ok(), "a bad sector was read through a map");
            state.read_bytes += len as u64;
            buffer.extend_from_slice(state.range(self.node, position.get(), len)?);
            Ok(Bytes::from(buffer))
        })
    }

    fn read_into(&self, position: Position, buffer: &mut [u8]) -> io::Result<()> {
        self.with(|state| {
            state.check_readable(self.node, position.get(), buffer.len())?;
            state.read_bytes += buffer.len() as u64;
            buffer.copy_from_slice(state.range(self.node, position.get(), buffer.len())?);
            Ok(())
        })
    }

    fn read_cached(&self, position: Position, buffer: &mut [u8]) -> bool {
        // The cache lacks every fourth page, so that tests take both ways.
        position.get() / 4096 % 4 != 3 && self.read_into(position, buffer).is_ok()
    }

    fn populate(&self, position: Position, len: usize) -> io::Result<()> {
        self.with(|state| {
            state.range(self.node, position.get(), len)?;
            state.check_readable(self.node, position.get(), len)
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.with(|state| state.sync(self.node))
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.with_writable(|state| state.allocate(self.node, len))
    }

    fn start_writeback(&self, _position: Position, _len: u64) {}

    fn evict_from_cache(&self, _position: Position, _len: u64) {}

    fn deallocate_from(&self, position: Position) {
        // This is a hint, so the caller does not handle an error (after a crash).
        let _taken = self.with_writable(|state| {
            state.deallocate(self.node, position.get());
            Ok(())
        });
    }
}

#[cfg(test)]
mod tests;
