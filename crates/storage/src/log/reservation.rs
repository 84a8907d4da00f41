//! Reserves disk space for a batch before it is proposed.

use std::sync::Arc;

use super::{PartitionLog, active::FS_BLOCK_BYTES, core::LogCore, space::Growth};
use crate::{error::ReserveError, io::is_disk_full, wal::WalReservation};

/// Disk space for a batch, reserved before the batch is proposed, so that its append cannot fail
/// because of a full disk. Drop it once the batch has been appended or rejected.
///
/// The space in the write-ahead log also limits the batches that wait in memory for the disk.
#[derive(Debug)]
pub struct Reservation {
    log: Arc<PartitionLog>,
    bytes: u64,
    _wal: WalReservation,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.log.inner.lock().core.reserved_bytes -= self.bytes;
    }
}

impl LogCore {
    fn active_can_take(&self, bytes: u64) -> bool {
        let active = self.active.as_ref();
        active.is_some_and(|active| active.len() > 0 && !active.is_too_full_for(bytes))
    }

    /// Returns what the files lack for a further reservation.
    fn growth_to_reserve(&self, bytes: u64) -> Option<Growth> {
        let total_bytes = self.reserved_bytes.saturating_add(bytes);
        // Pending batches may go partly to the active segment and partly to the next one, so both
        // need space for all of them.
        let spare = self.growth_of_spare(total_bytes);
        let spare = spare.filter(|_| !self.active_can_take(total_bytes));
        // Rounding may lose a block when the reserved space moves to another file.
        spare.or_else(|| self.growth_of_active(total_bytes.saturating_add(FS_BLOCK_BYTES)))
    }
}

impl PartitionLog {
    /// Reserves space for a batch of `bytes` bytes. Blocks if a file must be created or grown.
    ///
    /// # Errors
    /// Returns an error if the space is not available. After an error, nothing is reserved. All
    /// errors except damage and failures are temporary.
    pub fn reserve(self: &Arc<Self>, bytes: u64) -> Result<Reservation, ReserveError> {
        loop {
            if let Some(reservation) = self.try_reserve(bytes)? {
                return Ok(reservation);
            }
            let files = self.lock_files()?;
            let grown = self.lock_with_space(&files, |core| core.growth_to_reserve(bytes));
            match grown.map(drop) {
                Ok(()) => {}
                Err(error) if is_disk_full(&error) => {
                    let path = self.inner.lock().core.dir.clone();
                    return Err(ReserveError::disk_full(path, bytes, &error));
                }
                Err(error) => return Err(self.fail_to_allocate(error).into()),
            }
        }
    }

    /// Like [`Self::reserve`], but returns `None` instead of blocking.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::reserve`].
    pub fn try_reserve(self: &Arc<Self>, bytes: u64) -> Result<Option<Reservation>, ReserveError> {
        self.check_undamaged()?;
        let wal = self.context.wal.reserve(bytes).inspect_err(|error| {
            let gives_files_back = || self.context.wal.can_recycle();
            match error {
                ReserveError::Busy => self.context.checkpoint_if_due(),
                ReserveError::DiskFull { .. } if gives_files_back() => {
                    self.context.request_checkpoint();
                }
                _ => {}
            }
        })?;
        let mut inner = self.inner.lock();
        inner.check_writable()?;
        let core = &mut inner.core;
        let total_bytes = core.reserved_bytes.saturating_add(bytes);
        let fits_into_next = total_bytes == bytes || total_bytes <= core.config.segment_bytes;
        if !fits_into_next && !core.active_can_take(total_bytes) {
            return Err(ReserveError::Busy);
        }
        if core.growth_to_reserve(bytes).is_some() {
            return Ok(None);
        }
        core.reserved_bytes = total_bytes;
        Ok(Some(Reservation {
            log: Arc::clone(self),
            bytes,
            _wal: wal,
        }))
    }
}
