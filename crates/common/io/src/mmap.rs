//! Kernel functions without a safe wrapper: read-only maps, the start of a writeback, and leases.
#![allow(
    unsafe_code,
    reason = "maps, mincore, sync_file_range and leases have no safe interface; nothing else in the workspace is unsafe"
)]

use std::{
    fs::File,
    io,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use memmap2::{Mmap, MmapOptions};

/// A file releases its map after reads of this many bytes.
pub(super) const RELEASE_AFTER_BYTES: usize = 8 << 20;

/// The first bytes of a file, mapped read-only. Clones share the map. It is unmapped when the last
/// clone and the last [`Bytes`] slice of it are dropped.
#[derive(Clone, Debug)]
pub(super) struct Map {
    map: Arc<Mmap>,
    bytes: Bytes,
}

struct Owner(Arc<Mmap>);

impl AsRef<[u8]> for Owner {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Map {
    /// Maps the first `len` bytes of a file. The file must be at least that long.
    pub(super) fn new(file: &File, len: usize) -> io::Result<Self> {
        // SAFETY: a map is unsound if its file shrinks (an access past the end raises a signal), or
        // if bytes behind a live reference change. The caller has checked the length, and a file
        // behind `Disk` is shortened only under a lease, which excludes maps. `DiskFile::read` is
        // called only for bytes that never change again, and `Map` provides no other access.
        let map = Arc::new(unsafe { MmapOptions::new().len(len).map(file)? });
        let bytes = Bytes::from_owner(Owner(Arc::clone(&map)));
        Ok(Self { map, bytes })
    }

    /// The mapped bytes.
    pub(super) fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns whether all pages of a range are in the page cache.
    #[cfg(target_os = "linux")]
    pub(super) fn is_cached(&self, range: std::ops::Range<usize>) -> bool {
        let page_bytes = rustix::param::page_size();
        let bytes = &self.map[range.start / page_bytes * page_bytes..range.end];
        let mut pages = vec![0_u8; bytes.len().div_ceil(page_bytes)];
        let start = bytes.as_ptr().cast_mut().cast();
        // SAFETY: the range is mapped and starts at a page. The call does not access it, and writes
        // one byte for each page to `pages`.
        let result = unsafe { libc::mincore(start, bytes.len(), pages.as_mut_ptr()) };
        result != 0 || pages.iter().all(|page| page & 1 == 1)
    }

    /// Advises the kernel on the use of a range.
    #[cfg(target_os = "linux")]
    pub(super) fn advise(
        &self,
        advice: memmap2::Advice,
        start: usize,
        len: usize,
    ) -> io::Result<()> {
        self.map.advise_range(advice, start, len)
    }
}

/// The map from which a file serves reads. Pages that were read stay resident as long as their map
/// exists, and the page cache cannot evict them on request. The map is therefore replaced
/// regularly.
#[derive(Debug, Default)]
pub(super) struct MapSlot {
    pub(super) current: Option<Map>,
    read_bytes: usize,
    released: Weak<Mmap>,
}

impl MapSlot {
    /// Counts a read, and releases the map if that is due. A slice of the last released map delays
    /// this, so that slices that live long cannot exhaust the maps of the process.
    pub(super) fn count_read(&mut self, len: usize) {
        self.read_bytes = self.read_bytes.saturating_add(len);
        if self.read_bytes >= RELEASE_AFTER_BYTES
            && self.released.strong_count() == 0
            && let Some(current) = self.current.take()
        {
            self.released = Arc::downgrade(&current.map);
            self.read_bytes = 0;
        }
    }
}

/// Asks the kernel to start writing a range back, without waiting for it. This is a hint: errors
/// are ignored, because a later sync reports them.
#[cfg(target_os = "linux")]
pub(super) fn start_writeback(file: &File, position: u64, len: u64) {
    use std::os::fd::AsRawFd;

    let (Ok(position), Ok(len)) = (i64::try_from(position), i64::try_from(len)) else {
        return;
    };
    // SAFETY: the call takes only numbers and accesses no memory of this process. The descriptor
    // stays open as long as `file` exists.
    let _hint = unsafe {
        libc::sync_file_range(file.as_raw_fd(), position, len, libc::SYNC_FILE_RANGE_WRITE)
    };
}

/// Takes or confirms a write lease. See [`super::kernel::Kernel::claim`].
#[cfg(target_os = "linux")]
pub(super) fn take_lease(file: &File) -> io::Result<()> {
    use std::os::fd::AsRawFd;

    // The crate libc lacks these commands.
    const F_SETSIG: i32 = 10;
    const F_GETSIG: i32 = 11;
    // SAFETY: these commands take only numbers and access no memory of this process. The
    // descriptor stays open as long as `file` exists.
    let fcntl = |command, value: i32| match unsafe { libc::fcntl(file.as_raw_fd(), command, value) }
    {
        -1 => Err(io::Error::last_os_error()),
        result => Ok(result),
    };
    // The signal is set only together with a lease.
    if fcntl(F_GETSIG, 0)? != 0 {
        return match fcntl(libc::F_GETLEASE, 0)? {
            libc::F_WRLCK => Ok(()),
            _ => Err(io::ErrorKind::Interrupted.into()),
        };
    }
    // An open sends a signal to the holder. The default one ends the process; this one is ignored.
    fcntl(F_SETSIG, libc::SIGURG)?;
    let leased = fcntl(libc::F_SETLEASE, libc::F_WRLCK);
    leased
        .map(drop)
        .or_else(|error| fcntl(F_SETSIG, 0).and(Err(error)))
}
