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
use parking_lot::Mutex;
use quipu_model::{Position, TimestampMs};
use rustix::{
    fs::statvfs,
    io::{Errno, pwritev},
};

use super::{
    Clock, Disk, DiskFile, OpenMode, is_unsupported,
    kernel::{Kernel, Portable},
    mmap::{Map, MapSlot},
    read_turns::ReadTurns,
    reserved_fds::{Refill, ReservedFds},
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
    /// The root directory. It is opened before the first write, because the kernel reports failed
    /// writes only to descriptors that were open when they failed.
    root_dir: File,
    files: Arc<ReservedFds>,
    turns: Arc<ReadTurns>,
    clock: SystemClock,
    kernel: &'static dyn Kernel,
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
        ignore_file_size_signal()?;
        create_dirs_durably(root)?;
        let root_dir = File::open(root)?;
        Ok(Self {
            root: root.to_path_buf(),
            files: ReservedFds::new(root_dir.try_clone()?),
            root_dir,
            turns: Arc::default(),
            clock: SystemClock::default(),
            kernel: super::NATIVE_KERNEL,
        })
    }

    /// Like [`RealDisk::new`], but uses no call that only Linux has. Such a disk runs the same code
    /// as a disk on macOS, so tests on Linux can cover that code.
    ///
    /// # Errors
    /// Returns an error if `root` cannot be created.
    pub fn portable(root: &Path) -> io::Result<Self> {
        Ok(Self {
            kernel: &Portable,
            ..Self::new(root)?
        })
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
        // The files that exist must open, or a node could not start again.
        if mode == OpenMode::CreateNew {
            self.files.check_room()?;
        }
        let file = self.files.open(|| open(&self.root.join(path), mode))?;
        RealFile::open(file, self, None)
    }

    fn open_briefly(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.root.join(path);
        let file = self.files.open_briefly(|| open(&path, mode))?;
        RealFile::open(file.opened, self, Some(file.refill))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let dir = self.root.join(dir);
        let dir = self.files.open_briefly(|| fs::read_dir(&dir))?;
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
        fs::remove_file(self.root.join(path))
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        let dir = self.root.join(dir);
        match self.files.open_briefly(|| fs::remove_dir_all(&dir)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.map(drop),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(self.root.join(from), self.root.join(to))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let dir = self.root.join(dir);
        let dir = self.files.open_briefly(|| File::open(&dir))?;
        dir.opened.sync_all().map_err(sync_error)
    }

    fn sync_files(&self, files: &[&dyn DiskFile]) -> Result<(), (usize, io::Error)> {
        super::concurrent::sync(files)
    }

    fn sync_all(&self) -> io::Result<()> {
        match self.kernel.sync_file_system(&self.root_dir) {
            Err(error) if !is_unsupported(&error) => Err(sync_error(error)),
            result => result,
        }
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
        let free = |path: &Path| statvfs(path).map(|it| it.f_bavail.saturating_mul(it.f_frsize));
        // The write-ahead log can be on another disk. That disk is full only if it has no room for
        // another file of the log.
        let for_wal = free(&self.root.join("wal")).ok();
        let for_wal = for_wal.filter(|bytes| *bytes < MIN_WAL_DISK_BYTES);
        Ok(free(&self.root)?.min(for_wal.unwrap_or(u64::MAX)))
    }
}

fn open(path: &Path, mode: OpenMode) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(mode != OpenMode::Read)
        .create_new(mode == OpenMode::CreateNew)
        .open(path)
}

/// Converts the error of a failed sync. A failed sync is never reported as
/// [`is_disk_full`](super::is_disk_full), even if the disk is full: the written bytes are lost, and
/// the next sync would succeed without them.
fn sync_error(error: io::Error) -> io::Error {
    io::Error::other(error)
}

struct RealFile {
    file: File,
    kernel: &'static dyn Kernel,
    turns: Arc<ReadTurns>,
    clock: SystemClock,
    /// A length that the file has certainly reached. It never decreases.
    len: AtomicU64,
    map: Mutex<MapSlot>,
    /// Whether a sync has failed. The kernel reports a lost write only once, so the sync of another
    /// thread would succeed without the data. Each sync therefore holds this lock.
    has_failed: Mutex<bool>,
    /// Set if the file is open briefly. Declared after `file`, so that the file is closed first.
    _refill: Option<Refill>,
}

impl fmt::Debug for RealFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file.fmt(f)
    }
}

impl RealFile {
    fn open(file: File, disk: &RealDisk, refill: Option<Refill>) -> io::Result<Arc<dyn DiskFile>> {
        let len = AtomicU64::new(file.metadata()?.len());
        Ok(Arc::new(Self {
            file,
            kernel: disk.kernel,
            turns: Arc::clone(&disk.turns),
            clock: disk.clock,
            len,
            map: Mutex::default(),
            has_failed: Mutex::default(),
            _refill: refill,
        }))
    }

    /// Returns a map that covers at least `end` bytes. If the file has grown, it is mapped again.
    fn map_to(&self, end: u64) -> io::Result<Map> {
        let mut slot = self.map.lock();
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
                let map = Map::new(&self.file, len)?;
                slot.current = Some(map.clone());
                Ok(map)
            }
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
            self.file.read_exact_at(&mut scratch[..step], position)?;
            position += step as u64;
        }
        Ok(())
    }

    fn fill_with_zeros(&self, mut position: u64, end: u64) -> io::Result<()> {
        while position < end {
            let step = ZEROS.len().min((end - position) as usize);
            self.file.write_all_at(&ZEROS[..step], position)?;
            position += step as u64;
        }
        Ok(())
    }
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
        let len = self.file.metadata()?.len();
        self.len.fetch_max(len, Ordering::Release);
        Ok(len)
    }

    fn write_at(&self, position: Position, slices: &[&[u8]]) -> io::Result<()> {
        let mut position = position.get();
        for group in slices.chunks(MAX_SLICES) {
            let mut slices: Vec<IoSlice<'_>> = group.iter().map(|s| IoSlice::new(s)).collect();
            let mut rest = slices.as_mut_slice();
            // Remove empty slices at the front. If only empty slices were left, `pwritev` would
            // return 0, which looks like a failed write.
            IoSlice::advance_slices(&mut rest, 0);
            while !rest.is_empty() {
                match pwritev(&self.file, rest, position) {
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
    }

    fn read(&self, position: Position, len: usize) -> io::Result<Bytes> {
        let (start, end) = range(position, len)?;
        if len == 0 {
            return Ok(Bytes::new());
        }
        let bytes = self.map_to(end)?.bytes().slice(start..start + len);
        self.map.lock().count_read(len);
        Ok(bytes)
    }

    fn read_into(&self, position: Position, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buffer, position.get())
    }

    fn populate(&self, position: Position, len: usize) -> io::Result<()> {
        let (start, end) = range(position, len)?;
        if len == 0 {
            return Ok(());
        }
        let (map, range) = (self.map_to(end)?, start..start + len);
        if self.turns.are_needed(self.clock.monotonic()) {
            let is_cached = |piece| self.kernel.is_cached(&map, piece);
            self.turns.read(range.clone(), is_cached, |piece| {
                // A page fault would read far ahead.
                self.kernel.start_reading(&self.file, piece.clone());
                self.load(&map, piece)
            })?;
        }
        self.load(&map, range)
    }

    fn release_map(&self) {
        self.map.lock().current = None;
    }

    fn sync(&self) -> io::Result<()> {
        let mut has_failed = self.has_failed.lock();
        if *has_failed {
            return Err(io::Error::other("an earlier sync of the file has failed"));
        }
        self.turns.note_sync(self.clock.monotonic());
        let synced = self.file.sync_data();
        *has_failed = synced.is_err();
        synced.map_err(sync_error)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        let current = self.file.metadata()?.len();
        if len == 0 {
            return Ok(());
        }
        let result = match self.kernel.allocate(&self.file, len) {
            Err(error) if is_unsupported(&error) => self.fill_with_zeros(current, len),
            result => result,
        };
        if let Err(error) = result {
            // Undo the partial allocation. The added range is not visible to anyone yet.
            if let Err(trim) = self.file.set_len(current) {
                tracing::warn!(error = %trim, "could not release the space of a failed allocation");
            }
            return Err(error);
        }
        self.len.fetch_max(len, Ordering::Release);
        Ok(())
    }

    fn start_writeback(&self, position: Position, len: u64) {
        self.kernel.start_writeback(&self.file, position.get(), len);
    }

    fn evict_from_cache(&self, position: Position, len: u64) {
        self.kernel
            .evict_from_cache(&self.file, position.get(), len);
    }

    fn deallocate_from(&self, position: Position) {
        if let Ok(len) = self.len()
            && position.get() < len
        {
            self.kernel.deallocate(&self.file, position.get()..len);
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
