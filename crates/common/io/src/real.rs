//! The real disk and clock of the machine.
#![allow(
    clippy::disallowed_methods,
    reason = "only this module accesses the file system and the clock; all other code uses the traits"
)]

use std::{
    fmt,
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, IoSlice},
    ops::Range,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use quipu_model::{Position, TimestampMs};
use rustix::{
    fs::statvfs,
    io::{Errno, pwritev},
};

use super::{
    Clock, Disk, DiskFile, OpenMode, SharedWork, WRITE_BLOCK_BYTES,
    concurrent::Pool,
    descriptors::{Descriptor, Descriptors, open_file},
    file_system::{FileSystem, sync_error},
    is_unsupported,
    kernel::{Kernel, Portable},
    mmap::Map,
    reclaim::{MIN_FILE_BYTES, Reclaimer},
    reserved_fds::Refill,
    turns::Turns,
};

/// The maximum number of slices in one `pwritev` call on Linux and macOS.
const MAX_SLICES: usize = 1024;
const MIN_WAL_DISK_BYTES: u64 = 64 << 20;
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// A directory in the file system of the machine.
///
/// Files and directories are synced through the standard library. On macOS it uses `F_FULLFSYNC`,
/// because `fsync` leaves the data in the cache of the drive there.
#[derive(Debug)]
pub struct RealDisk {
    root: PathBuf,
    file_system: Arc<FileSystem>,
    descriptors: Arc<Descriptors>,
    turns: Arc<Turns>,
    reclaimer: Reclaimer,
    pool: Arc<Pool>,
}

impl RealDisk {
    /// Creates a disk whose paths are relative to `root`. Creates `root` if it does not exist.
    ///
    /// From then on, a write that exceeds the process's file size limit (`RLIMIT_FSIZE`) returns an
    /// error instead of ending the process with a signal.
    ///
    /// # Errors
    /// Returns an error if `root` cannot be created.
    pub fn new(root: &Path) -> io::Result<Self> {
        Self::with_kernel(root, super::NATIVE_KERNEL)
    }

    fn with_kernel(root: &Path, kernel: &'static dyn Kernel) -> io::Result<Self> {
        ignore_file_size_signal()?;
        create_dirs_durably(root)?;
        let turns = Arc::new(Turns::new(SystemClock::default()));
        Ok(Self {
            root: root.to_path_buf(),
            file_system: Arc::new(FileSystem::new(File::open(root)?, kernel)?),
            descriptors: Descriptors::of_process(),
            reclaimer: Reclaimer::new(kernel, Arc::clone(&turns)),
            turns,
            pool: Arc::default(),
        })
    }

    /// Like [`RealDisk::new`], but uses no call that only Linux has. Such a disk runs the same code
    /// as a disk on macOS, so tests on Linux can cover that code.
    ///
    /// # Errors
    /// Returns an error if `root` cannot be created.
    pub fn portable(root: &Path) -> io::Result<Self> {
        Self::with_kernel(root, &Portable)
    }
}

fn ignore_file_size_signal() -> io::Result<()> {
    static CAUGHT: OnceLock<Arc<AtomicBool>> = OnceLock::new();
    let caught = Arc::clone(CAUGHT.get_or_init(Arc::default));
    // Registering the handler twice is harmless. The flag only records that it is registered.
    if !caught.swap(true, Ordering::Relaxed) {
        signal_hook::flag::register(signal_hook::consts::SIGXFSZ, caught)?;
    }
    Ok(())
}

fn create_dirs_durably(dir: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = dir
        .ancestors()
        .filter(|path| !path.as_os_str().is_empty())
        .take_while(|path| !path.exists())
        .collect();
    fs::create_dir_all(dir)?;
    for created in missing {
        match created.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => File::open(parent)?.sync_all()?,
            _ => File::open(".")?.sync_all()?,
        }
    }
    Ok(())
}

impl Disk for RealDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let descriptor = self
            .descriptors
            .open((&self.root.join(path), mode), &self.file_system)?;
        RealFile::open(descriptor, self, None)
    }

    fn open_briefly(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.root.join(path);
        let file = self
            .file_system
            .reserved
            .open_briefly(|| open_file(&path, mode))?;
        let descriptor = Descriptor::fixed(file.opened, &self.file_system, &self.descriptors)?;
        RealFile::open(Arc::new(descriptor), self, Some(file.refill))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let dir = self.root.join(dir);
        let dir = self
            .file_system
            .reserved
            .open_briefly(|| fs::read_dir(&dir))?;
        let mut names = dir
            .opened
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect::<io::Result<Vec<_>>>()?;
        names.sort_unstable();
        Ok(names)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        fs::create_dir_all(self.root.join(dir))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let path = self.root.join(path);
        self.descriptors.detach(&path);
        fs::remove_file(path)
    }

    fn discard_file(&self, path: &Path) -> io::Result<()> {
        let whole = self.root.join(path);
        let has_room = self.reclaimer.waiting_files() < self.descriptors.capacity() / 8;
        let is_large = fs::metadata(&whole).is_ok_and(|it| it.len() >= MIN_FILE_BYTES);
        let file = (has_room && is_large).then(|| open_file(&whole, OpenMode::Write));
        self.remove_file(path)?;
        if let Some(Ok(file)) = file {
            self.reclaimer.add(file);
        }
        Ok(())
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        let dir = self.root.join(dir);
        self.descriptors.detach(&dir);
        match self
            .file_system
            .reserved
            .open_briefly(|| fs::remove_dir_all(&dir))
        {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.map(drop),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.descriptors
            .rename(&self.root.join(from), &self.root.join(to))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let dir = self.root.join(dir);
        let dir = self
            .file_system
            .reserved
            .open_briefly(|| File::open(&dir))?;
        dir.opened.sync_all().map_err(sync_error)
    }

    fn overlap(&self, threads: usize, work: SharedWork) {
        self.pool.overlap(threads, &work);
    }

    fn record_flush(&self, latency: Duration) {
        self.turns.record_flush(latency);
    }

    fn note_catch_up(&self) {
        self.turns.note_catch_up();
    }

    fn slowdown(&self) -> f64 {
        self.turns.slowdown()
    }

    fn write_back(
        &self,
        files: &[&dyn DiskFile],
        has_time: &dyn Fn() -> bool,
    ) -> Result<(), (usize, io::Error)> {
        self.turns.write_back(files, has_time)
    }

    fn sync_all(&self) -> io::Result<()> {
        self.file_system.sync()
    }

    fn exists(&self, path: &Path) -> bool {
        self.root.join(path).exists()
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn fmt::Debug + Send + Sync>> {
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .open(self.root.join(path))?;
        match file.try_lock() {
            Ok(()) => Ok(Box::new(file)),
            Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn free_bytes(&self) -> io::Result<u64> {
        // The write-ahead log can be on another disk. That disk is full only if it has no room for
        // another file of the log.
        let for_wal = free_space(&self.root.join("wal")).ok();
        let for_wal = for_wal.filter(|bytes| *bytes < MIN_WAL_DISK_BYTES);
        Ok(free_space(&self.root)?.min(for_wal.unwrap_or(u64::MAX)))
    }

    fn free_wal_bytes(&self) -> u64 {
        // A new data directory has no log yet.
        let free = free_space(&self.root.join("wal")).or_else(|_| free_space(&self.root));
        free.unwrap_or(0)
    }
}

fn free_space(path: &Path) -> io::Result<u64> {
    let space = statvfs(path)?;
    Ok(space.f_bavail.saturating_mul(space.f_frsize))
}

struct RealFile {
    descriptor: Arc<Descriptor>,
    kernel: &'static dyn Kernel,
    turns: Arc<Turns>,
    /// A length that the file has certainly reached. It never decreases.
    len: AtomicU64,
    /// Whether the file system has refused a direct write.
    needs_cache: AtomicBool,
    /// Set if the file is open briefly. It follows `descriptor`, so that the file is closed first.
    _refill: Option<Refill>,
}

impl fmt::Debug for RealFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RealFile")
    }
}

impl RealFile {
    fn open(
        descriptor: Arc<Descriptor>,
        disk: &RealDisk,
        refill: Option<Refill>,
    ) -> io::Result<Arc<dyn DiskFile>> {
        let len = AtomicU64::new(descriptor.file()?.metadata()?.len());
        Ok(Arc::new(Self {
            descriptor,
            kernel: disk.file_system.kernel,
            turns: Arc::clone(&disk.turns),
            len,
            needs_cache: AtomicBool::new(false),
            _refill: refill,
        }))
    }

    /// Returns a map that covers at least `end` bytes. If the file has grown, it is mapped again.
    fn map_to(&self, end: u64) -> io::Result<Map> {
        self.descriptor.note_use();
        let mut slot = self.descriptor.map.lock();
        match &slot.current {
            Some(map) if map.bytes().len() as u64 >= end => Ok(map.clone()),
            _ => {
                // Map only a length that is permanent. A concurrent allocation may fail and shrink
                // the file again.
                let mut len = self.len.load(Ordering::Acquire);
                if len < end {
                    len = self.len()?;
                }
                if len < end {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                let len = usize::try_from(len).map_err(|_| io::ErrorKind::FileTooLarge)?;
                let map = Map::new(&*self.descriptor.file()?, len)?;
                slot.current = Some(map.clone());
                Ok(map)
            }
        }
    }

    /// Returns `false` if the file system does not support the write.
    fn write_directly(&self, position: Position, bytes: &[u8]) -> io::Result<bool> {
        // The mode lasts for one write, because all other calls need the page cache.
        let file = self.descriptor.file()?;
        if self.kernel.set_direct(&file, true).is_err() {
            return Ok(false);
        }
        let written = self.write_at(position, &[bytes]);
        self.kernel.set_direct(&file, false)?;
        match written {
            // A disk with larger blocks refuses the alignment.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput || is_unsupported(&error) => {
                Ok(false)
            }
            written => written.map(|()| true),
        }
    }

    fn load(&self, map: &Map, range: Range<usize>) -> io::Result<()> {
        match self.kernel.populate(map, range.start, range.len()) {
            // Reading the range has the same effect but copies the bytes.
            Err(error) if is_unsupported(&error) => {
                self.read_into_cache(range.start as u64, range.end as u64)
            }
            result => result,
        }
    }

    fn read_into_cache(&self, mut position: u64, end: u64) -> io::Result<()> {
        let mut scratch = vec![0; ZEROS.len()];
        while position < end {
            let step = scratch.len().min((end - position) as usize);
            self.descriptor
                .file()?
                .read_exact_at(&mut scratch[..step], position)?;
            position += step as u64;
        }
        Ok(())
    }
}

fn fill_with_zeros(file: &File, mut position: u64, end: u64) -> io::Result<()> {
    while position < end {
        let step = ZEROS.len().min((end - position) as usize);
        file.write_all_at(&ZEROS[..step], position)?;
        position += step as u64;
    }
    Ok(())
}

/// Returns the start of a range as an index, and its exclusive end as a file position.
fn range(position: Position, len: usize) -> io::Result<(usize, u64)> {
    let start = usize::try_from(position.get()).map_err(|_| io::ErrorKind::InvalidInput)?;
    let end = position
        .get()
        .checked_add(len as u64)
        .ok_or(io::ErrorKind::InvalidInput)?;
    Ok((start, end))
}

impl DiskFile for RealFile {
    fn len(&self) -> io::Result<u64> {
        let len = self.descriptor.file()?.metadata()?.len();
        self.len.fetch_max(len, Ordering::Release);
        Ok(len)
    }

    fn write_at(&self, position: Position, slices: &[&[u8]]) -> io::Result<()> {
        let mut position = position.get();
        self.descriptor.change(|file| {
            for group in slices.chunks(MAX_SLICES) {
                let mut slices: Vec<IoSlice<'_>> = group.iter().map(|s| IoSlice::new(s)).collect();
                let mut rest = slices.as_mut_slice();
                // Remove empty slices at the front. If only empty slices were left, `pwritev` would
                // return 0, which looks like a failed write.
                IoSlice::advance_slices(&mut rest, 0);
                while !rest.is_empty() {
                    match pwritev(file, rest, position) {
                        Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                        Ok(written) => {
                            position += written as u64;
                            IoSlice::advance_slices(&mut rest, written);
                        }
                        Err(Errno::INTR) => {}
                        Err(error) => return Err(error.into()),
                    }
                }
            }
            self.len.fetch_max(position, Ordering::Release);
            Ok(())
        })
    }

    fn write_blocks(&self, position: Position, bytes: &[u8]) -> io::Result<()> {
        let bounds = [position.get() as usize, bytes.as_ptr().addr(), bytes.len()];
        let is_aligned = bounds.iter().all(|it| it.is_multiple_of(WRITE_BLOCK_BYTES));
        if is_aligned && !self.needs_cache.load(Ordering::Relaxed) {
            if self.write_directly(position, bytes)? {
                return Ok(());
            }
            self.needs_cache.store(true, Ordering::Relaxed);
        }
        self.write_at(position, &[bytes])
    }

    fn read(&self, position: Position, len: usize) -> io::Result<Bytes> {
        let (start, end) = range(position, len)?;
        if len == 0 {
            return Ok(Bytes::new());
        }
        let bytes = self.map_to(end)?.bytes().slice(start..start + len);
        self.descriptor.map.lock().count_read(len);
        Ok(bytes)
    }

    fn read_into(&self, position: Position, buffer: &mut [u8]) -> io::Result<()> {
        self.descriptor
            .file()?
            .read_exact_at(buffer, position.get())
    }

    fn read_cached(&self, position: Position, buffer: &mut [u8]) -> bool {
        let file = self.descriptor.file_if_open();
        file.is_some_and(|file| self.kernel.read_cached(&file, position.get(), buffer))
    }

    fn populate(&self, position: Position, len: usize) -> io::Result<()> {
        let (start, end) = range(position, len)?;
        if len == 0 {
            return Ok(());
        }
        let (map, range) = (self.map_to(end)?, start..start + len);
        if self.turns.are_needed() {
            let is_cached = |piece| self.kernel.is_cached(&map, piece);
            self.turns.read(range.clone(), is_cached, |pieces| {
                // A page fault would read far ahead.
                let file = self.descriptor.file()?;
                for piece in pieces {
                    self.kernel.start_reading(&file, piece.clone());
                }
                pieces
                    .iter()
                    .try_for_each(|piece| self.load(&map, piece.clone()))
            })?;
        }
        self.load(&map, range)
    }

    fn sync(&self) -> io::Result<()> {
        self.descriptor.sync()
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        if len == 0 {
            return Ok(());
        }
        self.descriptor.change(|file| {
            let current = file.metadata()?.len();
            let result = match self.kernel.allocate(file, len) {
                Err(error) if is_unsupported(&error) => fill_with_zeros(file, current, len),
                result => result,
            };
            // Undo a partial allocation. The added range is not visible to anyone yet.
            if result.is_err()
                && let Err(trim) = file.set_len(current)
            {
                tracing::warn!(error = %trim, "could not release the space of a failed allocation");
            }
            result
        })?;
        self.len.fetch_max(len, Ordering::Release);
        Ok(())
    }

    fn start_writeback(&self, position: Position, len: u64) {
        if let Ok(file) = self.descriptor.file() {
            self.kernel.start_writeback(&file, position.get(), len);
        }
    }

    fn evict_from_cache(&self, position: Position, len: u64) {
        // The kernel keeps the pages that a map has.
        self.descriptor.map.lock().count_read(0);
        if let Ok(file) = self.descriptor.file() {
            self.kernel.evict_from_cache(&file, position.get(), len);
        }
    }

    fn deallocate_from(&self, position: Position) {
        if let (Ok(len), Ok(file)) = (self.len(), self.descriptor.file())
            && position.get() < len
        {
            self.kernel.deallocate(&file, position.get()..len);
        }
    }
}

/// The clock of the machine.
#[derive(Clone, Copy, Debug)]
pub struct SystemClock {
    start: Instant,
}

impl Default for SystemClock {
    fn default() -> Self {
        Self {
            start: Instant::now(),
        }
    }
}

impl Clock for SystemClock {
    fn now(&self) -> TimestampMs {
        let since_epoch = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        TimestampMs::new(i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX))
    }

    fn monotonic(&self) -> Duration {
        self.start.elapsed()
    }
}

#[cfg(test)]
mod tests;
