//! Syncs the whole file system of a data directory.

use std::{
    fs::File,
    io,
    os::unix::fs::MetadataExt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
};

use parking_lot::Mutex;

use super::{is_unsupported, kernel::Kernel, reserved_fds::ReservedFds};

#[derive(Debug)]
pub(super) struct FileSystem {
    /// It is opened before the first write, because the kernel reports failed writes only to
    /// descriptors that were open when they failed.
    root: File,
    device: u64,
    pub(super) can_sync: bool,
    pub(super) kernel: &'static dyn Kernel,
    pub(super) reserved: Arc<ReservedFds>,
    /// The kernel reports a lost write only once, so each sync holds this lock.
    has_failed: Mutex<bool>,
    /// The number of the next sync, which covers the writes that end now. The first one is 1.
    next_sync: AtomicU64,
    last_synced: AtomicU64,
}

impl FileSystem {
    pub(super) fn new(root: File, kernel: &'static dyn Kernel) -> io::Result<Self> {
        Ok(Self {
            device: root.metadata()?.dev(),
            can_sync: kernel.can_sync_file_system(&root),
            reserved: ReservedFds::new(root.try_clone()?),
            root,
            kernel,
            has_failed: Mutex::default(),
            next_sync: AtomicU64::new(1),
            last_synced: AtomicU64::new(0),
        })
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        if !self.can_sync {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let mut has_failed = self.has_failed.lock();
        if *has_failed {
            return Err(io::Error::other(
                "an earlier sync of the file system has failed",
            ));
        }
        let number = self.next_sync.fetch_add(1, SeqCst);
        match self.kernel.sync_file_system(&self.root) {
            Ok(()) => self.last_synced.store(number, SeqCst),
            Err(error) if is_unsupported(&error) => return Err(error),
            Err(error) => {
                *has_failed = true;
                return Err(sync_error(error));
            }
        }
        Ok(())
    }

    pub(super) fn next_sync(&self) -> u64 {
        self.next_sync.load(SeqCst)
    }

    /// Returns whether the sync with this number has succeeded. That is true for 0.
    pub(super) fn has_synced(&self, number: u64) -> bool {
        number <= self.last_synced.load(SeqCst)
    }

    /// Returns whether a sync reports the lost writes of the closed files on a device.
    pub(super) fn covers(&self, device: u64) -> bool {
        device == self.device && self.can_sync
    }
}

/// Converts the error of a failed sync. A failed sync is never reported as
/// [`is_disk_full`](super::is_disk_full), even if the disk is full: the written bytes are lost, and
/// the next sync would succeed without them.
pub(super) fn sync_error(error: io::Error) -> io::Error {
    io::Error::other(error)
}
