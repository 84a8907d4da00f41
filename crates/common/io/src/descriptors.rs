//! Keeps the descriptors and maps of files within the limits of the process.
//!
//! A file that was not used for the longest time is closed, and its next use opens it again by its
//! path. So each rename updates the paths, and a file stays open once it is removed.
#![allow(
    clippy::disallowed_methods,
    reason = "this module is a part of the real disk"
)]

use std::{
    collections::{BTreeMap, VecDeque},
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::MetadataExt,
    path::Path,
    sync::{
        Arc, LazyLock, Weak,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
    },
};

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};

use super::{
    OpenMode,
    file_system::{FileSystem, sync_error},
    mmap::MapSlot,
};

/// Each open file can have two maps, and Linux allows 65,530 by default.
const MAX_OPEN_FILES: u64 = 16_384;
/// Other threads can take each descriptor that is freed.
const MAX_ATTEMPTS: usize = 8;

/// The files of all disks, because they share the limits.
static OF_PROCESS: LazyLock<Arc<Descriptors>> = LazyLock::new(Arc::default);

/// The path of a file, and the address of one of its descriptors.
type Name = (Arc<Path>, usize);

#[derive(Debug, Default)]
pub(super) struct Descriptors {
    /// By default, it follows from the limit of the process.
    capacity: Option<usize>,
    /// The files that can be closed, the next candidate first.
    open: Mutex<VecDeque<Weak<Descriptor>>>,
    named: Mutex<BTreeMap<Name, Weak<Descriptor>>>,
}

#[derive(Debug)]
pub(super) struct Descriptor {
    slot: Mutex<Slot>,
    pub(super) map: Mutex<MapSlot>,
    /// Whether a sync has failed. The kernel reports a lost write only once, so the sync of another
    /// thread would succeed without the data. Each sync therefore holds this lock.
    has_failed: Mutex<bool>,
    /// The sync of the file system that covers the writes since the file's last sync, or 0.
    written_before: AtomicU64,
    /// Set by each use, and reset when the file is spared for that reason.
    is_used: AtomicBool,
    /// The device and the inode.
    identity: (u64, u64),
    is_writable: bool,
    pub(super) file_system: Arc<FileSystem>,
    all: Arc<Descriptors>,
}

#[derive(Debug)]
struct Slot {
    file: Option<Arc<File>>,
    /// `None` if the file must stay open.
    path: Option<Arc<Path>>,
    /// The value of `written_before` when the file was closed. Its next descriptor may not learn
    /// that these writes are lost.
    closed_before: u64,
}

pub(super) fn open_file(path: &Path, mode: OpenMode) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(mode != OpenMode::Read)
        .create_new(mode == OpenMode::CreateNew)
        .open(path)
}

fn identity(file: &File) -> io::Result<(u64, u64)> {
    file.metadata().map(|it| (it.dev(), it.ino()))
}

impl Descriptors {
    pub(super) fn of_process() -> Arc<Self> {
        Arc::clone(&OF_PROCESS)
    }

    #[cfg(test)]
    pub(super) fn with_capacity(capacity: usize) -> Arc<Self> {
        let capacity = Some(capacity);
        Arc::new(Self {
            capacity,
            ..Self::default()
        })
    }

    /// Client connections can take half of the limit, and the rest of the node needs some too.
    pub(super) fn capacity(&self) -> usize {
        let limit = || getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        self.capacity
            .unwrap_or_else(|| MAX_OPEN_FILES.min(limit() / 8 * 3) as usize)
    }

    pub(super) fn open(
        self: &Arc<Self>,
        (path, mode): (&Path, OpenMode),
        file_system: &Arc<FileSystem>,
    ) -> io::Result<Arc<Descriptor>> {
        let file = self.with_room(|| file_system.reserved.open(|| open_file(path, mode)))?;
        let mut descriptor = Descriptor::fixed(file, file_system, self)?;
        let path: Arc<Path> = path.into();
        descriptor.is_writable = mode != OpenMode::Read;
        descriptor.slot.get_mut().path = Some(Arc::clone(&path));
        let descriptor = Arc::new(descriptor);
        let weak = Arc::downgrade(&descriptor);
        self.named
            .lock()
            .insert((path, descriptor.address()), weak.clone());
        self.add_candidate(weak);
        Ok(descriptor)
    }

    /// The entry of a dropped file keeps its allocation, so these leave before the queue grows.
    fn add_candidate(&self, descriptor: Weak<Descriptor>) {
        let mut open = self.open.lock();
        if open.len() == open.capacity() {
            open.retain(|it| it.strong_count() > 0);
            // The next pass comes only after as many further files.
            let kept = open.len();
            open.reserve(kept);
        }
        open.push_back(descriptor);
    }

    #[cfg(test)]
    pub(super) fn candidates(&self) -> usize {
        self.open.lock().len()
    }

    fn with_room(&self, open: impl Fn() -> io::Result<File>) -> io::Result<File> {
        let capacity = self.capacity();
        while self.open.lock().len() >= capacity && self.close_one() {}
        for _ in 0..MAX_ATTEMPTS {
            match open() {
                Err(error) if error.kind() == io::ErrorKind::StorageFull && self.close_one() => {}
                opened => return opened,
            }
        }
        open()
    }

    /// Returns `false` if all files are in use.
    fn close_one(&self) -> bool {
        let candidates = self.open.lock().len();
        for _ in 0..2 * candidates {
            let Some(weak) = self.open.lock().pop_front() else {
                return false;
            };
            match weak.upgrade() {
                Some(it) if it.is_used.swap(false, Relaxed) || !it.close() => {
                    self.open.lock().push_back(weak);
                }
                _ => return true,
            }
        }
        false
    }

    /// Returns the files at a path or below it.
    fn below(&self, path: &Path) -> Vec<Arc<Descriptor>> {
        let named = self.named.lock();
        let later = named.range((Arc::from(path), 0)..);
        let found = later.take_while(|it| it.0.0.starts_with(path));
        found.filter_map(|it| it.1.upgrade()).collect()
    }

    /// Keeps the files at a path or below it open, because they are about to lose their names.
    pub(super) fn detach(&self, path: &Path) {
        // The readers of further files get an error, which only a removed partition can cause.
        for descriptor in self.below(path).iter().take(self.capacity() / 4 + 1) {
            let _in_use = descriptor.file();
            let path = descriptor.slot.lock().path.take();
            if let Some(path) = path {
                self.named.lock().remove(&(path, descriptor.address()));
            }
        }
    }

    pub(super) fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.detach(to);
        let moving = self.below(from);
        let slots: Vec<_> = moving.iter().map(|it| (it, it.slot.lock())).collect();
        fs::rename(from, to)?;
        for (descriptor, mut slot) in slots {
            let Some(old) = slot.path.take() else {
                continue;
            };
            let new: Arc<Path> = match old.strip_prefix(from) {
                // A join with an empty path would append a slash.
                Ok(rest) => to.iter().chain(rest).collect::<std::path::PathBuf>().into(),
                Err(_) => Arc::clone(&old),
            };
            let mut named = self.named.lock();
            named.remove(&(old, descriptor.address()));
            named.insert(
                (Arc::clone(&new), descriptor.address()),
                Arc::downgrade(descriptor),
            );
            slot.path = Some(new);
        }
        Ok(())
    }
}

impl Descriptor {
    /// Wraps a file that is never closed early.
    pub(super) fn fixed(
        file: File,
        file_system: &Arc<FileSystem>,
        all: &Arc<Descriptors>,
    ) -> io::Result<Self> {
        Ok(Self {
            identity: identity(&file)?,
            slot: Mutex::new(Slot {
                file: Some(Arc::new(file)),
                path: None,
                closed_before: 0,
            }),
            map: Mutex::default(),
            has_failed: Mutex::default(),
            written_before: AtomicU64::new(0),
            is_used: AtomicBool::new(false),
            is_writable: true,
            file_system: Arc::clone(file_system),
            all: Arc::clone(all),
        })
    }

    fn address(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    pub(super) fn note_use(&self) {
        self.is_used.store(true, Relaxed);
    }

    /// Like [`Self::file`], but neither opens the file nor waits for a thread that does.
    pub(super) fn file_if_open(&self) -> Option<Arc<File>> {
        self.note_use();
        self.slot.try_lock()?.file.clone()
    }

    /// Returns the open file, which stays open while the caller has it.
    pub(super) fn file(self: &Arc<Self>) -> io::Result<Arc<File>> {
        self.note_use();
        let mut slot = self.slot.lock();
        if let Some(file) = &slot.file {
            return Ok(Arc::clone(file));
        }
        let gone = || io::Error::new(io::ErrorKind::NotFound, "the file was removed or replaced");
        let path = slot.path.as_deref().ok_or_else(gone)?;
        let mode = if self.is_writable {
            OpenMode::Write
        } else {
            OpenMode::Read
        };
        let (reserved, open) = (&self.file_system.reserved, || open_file(path, mode));
        // A write that was accepted must not fail for lack of a descriptor.
        let file = (self.all.with_room(|| reserved.open(open)))
            .or_else(|_| reserved.open_briefly(open).map(|it| it.opened))?;
        if identity(&file)? != self.identity {
            return Err(gone());
        }
        self.all.add_candidate(Arc::downgrade(self));
        Ok(Arc::clone(slot.file.insert(Arc::new(file))))
    }

    /// Changes the file in a way that needs a sync.
    pub(super) fn change(
        self: &Arc<Self>,
        change: impl FnOnce(&File) -> io::Result<()>,
    ) -> io::Result<()> {
        let file = self.file()?;
        let changed = change(&file);
        self.written_before
            .fetch_max(self.file_system.next_sync(), SeqCst);
        changed
    }

    pub(super) fn sync(self: &Arc<Self>) -> io::Result<()> {
        let file = self.file().map_err(sync_error)?;
        let mut has_failed = self.has_failed.lock();
        if *has_failed {
            return Err(io::Error::other("an earlier sync of the file has failed"));
        }
        self.written_before.store(0, SeqCst);
        let closed_before = self.slot.lock().closed_before;
        let synced = match self.file_system.has_synced(closed_before) {
            true => file.sync_data(),
            false => self.file_system.sync(),
        };
        *has_failed = synced.is_err();
        synced.map_err(sync_error)
    }

    /// Returns `false` if the file is in use. A file that must stay open is only forgotten.
    fn close(&self) -> bool {
        let (Some(mut slot), Some(mut map)) = (self.slot.try_lock(), self.map.try_lock()) else {
            return false;
        };
        let (Some(file), Some(_)) = (&slot.file, &slot.path) else {
            return true;
        };
        if Arc::strong_count(file) > 1 {
            return false;
        }
        let written_before = self.written_before.swap(0, SeqCst);
        if self.file_system.covers(self.identity.0) {
            slot.closed_before = slot.closed_before.max(written_before);
        } else if written_before > 0 && file.sync_data().is_err() {
            *self.has_failed.lock() = true;
        }
        (slot.file, map.current) = (None, None);
        true
    }
}

impl Drop for Descriptor {
    fn drop(&mut self) {
        if let Some(path) = self.slot.get_mut().path.take() {
            self.all.named.lock().remove(&(path, self.address()));
        }
    }
}
