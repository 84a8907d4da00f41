//! The interface to the outside. Disk, clock and threads are behind traits, so a whole node can run
//! on a faulty in-memory disk under a virtual clock, in one thread.

mod block_buffer;
mod clock;
mod concurrent;
mod descriptors;
mod faulty;
mod file_system;
mod kernel;
#[cfg(target_os = "linux")]
mod linux;
mod mmap;
mod pace;
mod real;
mod reclaim;
mod reserved_fds;
mod small_files;
mod supervised;
mod threads;
mod turns;
mod wal_link;
mod workers;

pub use block_buffer::{WRITE_BLOCK_BYTES, block_buffer};
pub use clock::ManualClock;
pub use concurrent::overlapped;
pub use faulty::FaultyDisk;
pub use pace::Pace;
pub use real::{RealDisk, SystemClock};
pub use small_files::{create_file, read_file, replace_file, write_file};
pub use supervised::Supervised;
pub use supervised::panic_message;
pub use threads::Threads;
pub use wal_link::{check_wal_link, place_wal};
pub use workers::{Schedule, Worker, WorkerHandle, Workers};

use std::{fmt, io, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use quipu_model::{Position, TimestampMs};

/// The calls of the system that the program was built for.
#[cfg(target_os = "linux")]
const NATIVE_KERNEL: &dyn kernel::Kernel = &linux::Linux;
#[cfg(not(target_os = "linux"))]
const NATIVE_KERNEL: &dyn kernel::Kernel = &kernel::Portable;

/// For more files than this, one sync of the whole file system is cheaper than a sync of each,
/// although it also waits for the data of other processes.
pub const MAX_FILE_SYNCS: usize = 8;

/// Work that several threads share. Each call returns once nothing is left to begin.
pub type SharedWork = Arc<dyn Fn() + Send + Sync>;

/// The mode in which [`Disk::open`] opens a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file for reading.
    Read,
    /// Opens an existing file for reading and writing.
    Write,
    /// Creates an empty file for reading and writing. The file must not exist.
    CreateNew,
}

/// The file system operations that a log needs. Paths are relative to a root directory that the
/// implementation knows.
///
/// File contents and lengths are durable only after [`DiskFile::sync`], and file names only after
/// [`Disk::sync_dir`].
pub trait Disk: fmt::Debug + Send + Sync {
    /// Opens a file.
    ///
    /// # Errors
    /// Returns `StorageFull` if the process has reached its limit of open files. Callers treat this
    /// like a full disk, because both conditions can end without a restart.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens a file that is closed again soon. This works even if [`Disk::open`] would exceed the
    /// process's limit of open files.
    fn open_briefly(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        self.open(path, mode)
    }
    /// Returns the names of a directory's entries, sorted.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Creates a directory and its parents. Does nothing if it exists.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    /// Removes a file whose space the caller does not need at once. The disk may free it later,
    /// between its flushes.
    fn discard_file(&self, path: &Path) -> io::Result<()> {
        self.remove_file(path)
    }
    /// Removes a directory and its contents. Does nothing if it does not exist.
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Renames a file or directory. An existing file with the new name is replaced.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Makes the creations, removals and renames in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Calls `work` on at least one and at most `threads` threads, and waits for all of them.
    fn overlap(&self, _threads: usize, work: SharedWork) {
        work();
    }
    /// Counts a flush that producers have waited for. See [`Pace`].
    fn record_flush(&self, _latency: Duration) {}
    /// Counts a piece of a replica's catch-up, beside which flushes may take longer.
    fn note_catch_up(&self) {}
    /// Counts a piece of background work, and returns the factor by which it must stretch its time.
    fn slowdown(&self) -> f64 {
        1.0
    }
    /// Writes files back between the flushes, while `has_time` allows it. This makes nothing
    /// durable, but leaves a later sync little to write at once. Blocks.
    ///
    /// # Errors
    /// Returns the index of a file whose sync has failed, and the error.
    fn write_back(
        &self,
        _files: &[&dyn DiskFile],
        _has_time: &dyn Fn() -> bool,
    ) -> Result<(), (usize, io::Error)> {
        Ok(())
    }
    /// Makes everything written so far durable: the contents and names of all files. This is
    /// cheaper than syncing many files one by one.
    ///
    /// # Errors
    /// Returns `Unsupported` if the system cannot do this, or would not report a lost write. The
    /// caller must then sync each file and directory.
    fn sync_all(&self) -> io::Result<()>;
    /// Returns whether a file or directory exists.
    fn exists(&self, path: &Path) -> bool;
    /// Takes the exclusive lock of a file, and creates the file if needed. The lock is held until
    /// the guard is dropped or the process ends.
    ///
    /// # Errors
    /// Returns `WouldBlock` if another process holds the lock.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn fmt::Debug + Send + Sync>>;
    /// Returns the number of bytes that an unprivileged process can still write.
    fn free_bytes(&self) -> io::Result<u64>;
    /// Returns the same for the disk of the write-ahead log, or 0 if that is unknown.
    fn free_wal_bytes(&self) -> u64 {
        0
    }
}

/// An open file.
#[allow(
    clippy::len_without_is_empty,
    reason = "no caller needs to know whether a file is empty"
)]
pub trait DiskFile: fmt::Debug + Send + Sync {
    /// Returns the length of the file in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Writes all slices, one after the other, starting at `position`. The write may extend the
    /// file.
    fn write_at(&self, position: Position, slices: &[&[u8]]) -> io::Result<()>;
    /// Like [`DiskFile::write_at`], for bytes that are not read soon. Whole blocks from a
    /// [`block_buffer()`] bypass the page cache where that is possible. They still need a sync. No
    /// other thread may read or write the file during the call.
    fn write_blocks(&self, position: Position, bytes: &[u8]) -> io::Result<()> {
        self.write_at(position, &[bytes])
    }
    /// Returns exactly `len` bytes from `position`. A real disk returns a slice of a read-only
    /// memory map instead of a copy, so the caller may only request bytes that will never change
    /// again.
    ///
    /// # Errors
    /// Returns `UnexpectedEof` if the file is shorter.
    fn read(&self, position: Position, len: usize) -> io::Result<Bytes>;
    /// Like [`DiskFile::read`], but copies the bytes into `buffer` with a system call. Use it for
    /// bytes that may change later, and for scans that must not cause page faults.
    fn read_into(&self, position: Position, buffer: &mut [u8]) -> io::Result<()>;
    /// Like [`DiskFile::read_into`] for bytes in the page cache, so it does not block. Returns
    /// `false` if the caller must use that method instead, which also reports each error.
    fn read_cached(&self, _position: Position, _buffer: &mut [u8]) -> bool {
        false
    }
    /// Reads a range into memory, so that later reads neither fault nor wait. A bad sector causes
    /// an error here; an access through the map would raise a signal instead. Blocks until the disk
    /// has read the range.
    fn populate(&self, position: Position, len: usize) -> io::Result<()>;
    /// Like [`DiskFile::read`] after [`DiskFile::populate`], so that a bad sector is an error.
    fn read_loaded(&self, position: Position, len: usize) -> io::Result<Bytes> {
        self.populate(position, len)?;
        self.read(position, len)
    }
    /// Makes the bytes written so far, and the length, durable.
    fn sync(&self) -> io::Result<()>;
    /// Makes the file at least `len` bytes long, and allocates disk blocks for every byte up to
    /// there, including the holes that [`DiskFile::deallocate_from`] left. New bytes read as zeros.
    /// Never shrinks the file.
    ///
    /// # Errors
    /// Returns `StorageFull`, `QuotaExceeded` or `FileTooLarge` if there is not enough space. The
    /// length of the file is then unchanged.
    fn allocate(&self, len: u64) -> io::Result<()>;
    /// Starts writing a range back to the disk without waiting for it. This hint shortens a later
    /// sync. A length of 0 reaches to the end of the file.
    fn start_writeback(&self, position: Position, len: u64);
    /// Allows the system to drop a range that has been written back from the page cache. This is a
    /// hint.
    fn evict_from_cache(&self, position: Position, len: u64);
    /// Returns the blocks from `position` to the end of the file to the file system. The length
    /// stays the same, because a mapped file must never shrink. This is a hint; if the system
    /// follows it, the bytes read as zeros.
    fn deallocate_from(&self, position: Position);
}

/// Returns whether an error only means that the disk has no space. Such an error loses no write and
/// ends once there is space again.
pub fn is_disk_full(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | FileTooLarge)
}

/// Returns whether the error of a read means that the stored bytes are lost. A map reports a bad
/// sector as `EFAULT`. ext4 and XFS report corrupt metadata as `EBADMSG` or `EUCLEAN`.
pub fn is_unreadable(error: &io::Error) -> bool {
    use rustix::io::Errno;
    match Errno::from_io_error(error) {
        Some(Errno::IO | Errno::FAULT | Errno::BADMSG) => true,
        #[cfg(target_os = "linux")]
        Some(Errno::UCLEAN | Errno::NODATA) => true,
        _ => error.kind() == io::ErrorKind::UnexpectedEof,
    }
}

/// Returns whether an error only means that the system lacks a call.
pub fn is_unsupported(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::Unsupported
}

/// A source of the current time.
pub trait Clock: fmt::Debug + Send + Sync {
    /// Returns the current time in milliseconds since the Unix epoch.
    fn now(&self) -> TimestampMs;
    /// Returns the current time if it is known to be correct. Only such a time may trigger an
    /// irreversible action, for example deletion by age. Clocks that are compared with other
    /// clocks override this method.
    fn confirmed(&self) -> Option<TimestampMs> {
        Some(self.now())
    }
    /// Returns the time since an arbitrary start. It never goes back, so it is suitable for
    /// measuring durations.
    fn monotonic(&self) -> Duration;
}
