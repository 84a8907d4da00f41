//! The space of the active segment and of the spare file, which becomes the next segment.
//!
//! Both files grow without the lock of the log, so that nothing waits for the disk behind it. The
//! lock `files` keeps them the same files meanwhile. Only the reserved bytes and the length of the
//! active segment can change, so the need is checked again afterwards.

use std::{io, sync::Arc};

use parking_lot::MutexGuard;
use quipu_model::Position;

use super::{
    Inner, PartitionLog,
    active::{FS_BLOCK_BYTES, grow},
    core::{LogCore, SpareFile, create_spare},
};
use crate::{error::StorageFailure, io::is_disk_full};

/// The guard of [`PartitionLog::files`].
pub(super) type FilesGuard<'a> = MutexGuard<'a, ()>;

/// A file that lacks space, and the size that it needs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Growth {
    Active(u64),
    Spare(u64),
}

impl LogCore {
    /// Returns what the active segment lacks for another `bytes` bytes.
    pub(super) fn growth_of_active(&self, bytes: u64) -> Option<Growth> {
        let active = self.active.as_ref()?;
        let needed = active.len().saturating_add(bytes);
        (needed > active.allocated).then_some(Growth::Active(needed))
    }

    /// Returns what the next segment lacks for all reserved bytes, and for at least `bytes` bytes.
    pub(super) fn growth_of_spare(&self, bytes: u64) -> Option<Growth> {
        let needed = self.reserved_bytes.max(bytes);
        let allocated = self.spare.as_ref().map_or(0, |spare| spare.allocated);
        (needed > allocated).then_some(Growth::Spare(needed))
    }
}

impl PartitionLog {
    /// Takes the lock `files` of a log that accepts writes. Afterwards, no segment has the name of
    /// the spare file. Blocks.
    pub(super) fn lock_files(&self) -> Result<FilesGuard<'_>, StorageFailure> {
        let files = self.files.lock();
        let active = {
            let inner = self.inner.lock();
            inner.check_writable()?;
            let active = inner.core.active.as_ref();
            active.map(|active| Arc::clone(&active.segment))
        };
        let named = active.map_or(Ok(()), |it| it.name_file(&*self.context.disk));
        named.map_err(|(operation, path, error)| self.fail(operation, path, error))?;
        Ok(files)
    }

    /// Grows files until `lacks` finds nothing, and returns the lock under which it did so. Blocks.
    pub(super) fn lock_with_space(
        &self,
        _files: &FilesGuard<'_>,
        lacks: impl Fn(&LogCore) -> Option<Growth>,
    ) -> io::Result<MutexGuard<'_, Inner>> {
        loop {
            let inner = self.inner.lock();
            match lacks(&inner.core) {
                None => return Ok(inner),
                Some(Growth::Active(needed)) => self.grow_active(inner, needed)?,
                Some(Growth::Spare(needed)) => self.grow_spare(inner, needed)?,
            }
        }
    }

    fn grow_active(&self, inner: MutexGuard<'_, Inner>, needed: u64) -> io::Result<()> {
        let active = inner.core.active.as_ref().ok_or(io::ErrorKind::NotFound)?;
        let (file, allocated) = (Arc::clone(&active.segment.file), active.allocated);
        drop(inner);
        let allocated = grow(&*file, allocated, needed)?;
        if let Some(active) = &mut self.inner.lock().core.active {
            active.allocated = allocated;
        }
        Ok(())
    }

    fn grow_spare(&self, inner: MutexGuard<'_, Inner>, needed: u64) -> io::Result<()> {
        let spare = inner.core.spare.as_ref();
        let spare = spare.map(|spare| (Arc::clone(&spare.file), spare.allocated));
        let dir = inner.core.dir.clone();
        drop(inner);
        let (file, allocated) = match spare {
            Some(spare) => spare,
            None => (create_spare(&*self.context.disk, &dir)?, 0),
        };
        let allocated = grow(&*file, allocated, needed)?;
        self.inner.lock().core.spare = Some(SpareFile { file, allocated });
        Ok(())
    }

    /// Returns the lock once the next segment has space for all reserved bytes, and for at least
    /// `bytes` bytes. Returns `None` if the disk is full. The active segment must then stay open,
    /// even beyond its size limit. Blocks.
    pub(super) fn lock_with_next_space(
        &self,
        files: &FilesGuard<'_>,
        bytes: u64,
    ) -> Result<Option<MutexGuard<'_, Inner>>, StorageFailure> {
        match self.lock_with_space(files, |core| core.growth_of_spare(bytes)) {
            Ok(inner) => Ok(Some(inner)),
            Err(error) if is_disk_full(&error) => Ok(None),
            Err(error) => Err(self.fail_to_allocate(error)),
        }
    }

    /// Moves the reserved space to the next segment, because the active one is about to be dropped.
    /// Blocks.
    pub(super) fn move_reserved_space(&self, files: &FilesGuard<'_>) -> Result<(), StorageFailure> {
        let mut inner = self.inner.lock();
        let is_reserved = inner.core.reserved_bytes > 0;
        let Some(active) = &mut inner.core.active else {
            return Ok(());
        };
        // Further reservations and appends find no space, and wait for `files`.
        active.allocated = active.len();
        let segment = Arc::clone(&active.segment);
        drop(inner);
        if is_reserved {
            let end = segment.len().next_multiple_of(FS_BLOCK_BYTES);
            segment.file.deallocate_from(Position::new(end));
            // If another partition takes the space first, the next append fails.
            drop(self.lock_with_next_space(files, 0)?);
        }
        Ok(())
    }

    /// Must not be called while the lock is held.
    pub(super) fn fail_to_allocate(&self, error: io::Error) -> StorageFailure {
        let dir = self.inner.lock().core.dir.clone();
        self.fail("allocate", dir, error)
    }
}
