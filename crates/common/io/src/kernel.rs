//! The system calls that not every operating system has.

use std::{fmt, fs::File, io, ops::Range};

use super::mmap::Map;

/// Calls that make the disk faster. Durability depends on none of them: a system may ignore a hint,
/// and the caller has a portable replacement for each call that returns `Unsupported`.
pub(super) trait Kernel: fmt::Debug + Send + Sync {
    /// Makes all files of the file system that contains `dir` durable.
    fn sync_file_system(&self, dir: &File) -> io::Result<()>;
    /// Returns whether that sync is known to work for `dir`, and to report lost writes.
    fn can_sync_file_system(&self, dir: &File) -> bool;
    /// Allocates the blocks of the first `len` bytes without writing them.
    fn allocate(&self, file: &File, len: u64) -> io::Result<()>;
    /// Switches a descriptor to calls that bypass the page cache, or back.
    fn set_direct(&self, file: &File, is_direct: bool) -> io::Result<()>;
    /// Reads a range of a map into memory without copying it. A bad sector causes an error.
    fn populate(&self, map: &Map, start: usize, len: usize) -> io::Result<()>;
    /// Returns whether a range of a map is in the page cache. Returns `true` if that is unknown.
    fn is_cached(&self, map: &Map, range: Range<usize>) -> bool;
    /// Fills a buffer from the page cache. Returns `false` instead of waiting for the disk.
    fn read_cached(&self, _file: &File, _position: u64, _buffer: &mut [u8]) -> bool {
        false
    }
    /// A hint to start reading a range, and nothing beyond it.
    fn start_reading(&self, file: &File, range: Range<usize>);
    /// A hint to start writing a range back.
    fn start_writeback(&self, file: &File, position: u64, len: u64);
    /// A hint to drop a range from the page cache.
    fn evict_from_cache(&self, file: &File, position: u64, len: u64);
    /// A hint to free the blocks of a range. The length of the file stays the same.
    fn deallocate(&self, file: &File, range: Range<u64>);
    /// Succeeds only if no other descriptor or map of any process refers to the file, and returns
    /// `WouldBlock` if one does. Until the file is closed, an attempt to open it waits, and makes
    /// the next call return `Interrupted`.
    fn claim(&self, file: &File) -> io::Result<()>;
    /// A hint to run the calling thread, and no other, with a low priority.
    fn lower_thread_priority(&self);
}

/// A system that has none of the calls, such as macOS.
#[derive(Debug)]
pub(super) struct Portable;

impl Kernel for Portable {
    fn sync_file_system(&self, _dir: &File) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn can_sync_file_system(&self, _dir: &File) -> bool {
        false
    }

    fn allocate(&self, _file: &File, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn set_direct(&self, _file: &File, _is_direct: bool) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn populate(&self, _map: &Map, _start: usize, _len: usize) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn is_cached(&self, _map: &Map, _range: Range<usize>) -> bool {
        true
    }

    fn start_reading(&self, _file: &File, _range: Range<usize>) {}

    fn start_writeback(&self, _file: &File, _position: u64, _len: u64) {}

    fn evict_from_cache(&self, _file: &File, _position: u64, _len: u64) {}

    fn deallocate(&self, _file: &File, _range: Range<u64>) {}

    fn claim(&self, _file: &File) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn lower_thread_priority(&self) {}
}
