//! Calls of a replica's log that usually need no disk. If they do, they wait for another thread.

use std::{io, sync::Arc};

use quipu_model::{LogId, Offset, RaftIndex};
use quipu_storage::{
    AppendError, Completion, EntryInfo, LogEntry, PartitionLog, ReadError, Reservation,
    ReserveError, StorageFailure, UnfinishedAppend,
};
use tokio::sync::oneshot;

use crate::{
    blocking::blocking,
    log::replica::{Replica, offset_after, try_offset_after},
    node::timing::Timing,
};

impl Replica {
    /// See [`PartitionLog::reserve`].
    pub(crate) async fn reserve(
        &self,
        bytes: u64,
        timing: &Arc<Timing>,
    ) -> Result<Reservation, ReserveError> {
        if let Some(reservation) = self.log.try_reserve(bytes)? {
            return Ok(reservation);
        }
        let timed = timing.time_allocation();
        let allocating = self.change_files(move |log| {
            let _timed = timed;
            log.reserve(bytes)
        });
        allocating.await?
    }

    /// See [`PartitionLog::append`]. The reservations last until the entries are appended.
    pub(crate) async fn append(
        &self,
        entries: Vec<LogEntry>,
        reservations: Vec<Reservation>,
        done: Completion,
    ) -> Result<(), AppendError> {
        let Some(UnfinishedAppend { entries, done }) = self.log.try_append(entries, done)? else {
            return Ok(());
        };
        let appending = self.change_files(move |log| {
            let _reservations = reservations;
            log.append(entries, done)
        });
        appending.await?
    }

    /// Runs `change` on the disk's thread for files.
    async fn change_files<T: Send + 'static>(
        &self,
        change: impl FnOnce(&Arc<PartitionLog>) -> T + Send + 'static,
    ) -> Result<T, StorageFailure> {
        let (log, (tx, changed)) = (Arc::clone(&self.log), oneshot::channel());
        let job = move || drop(tx.send(change(&log)));
        self.store.run_file_job(Box::new(job));
        changed.await.map_err(|_| {
            self.store.failure().unwrap_or_else(|| StorageFailure {
                operation: "allocate",
                path: self.log.key().to_string().into(),
                error: Arc::new(io::Error::other("the store was closed")),
            })
        })
    }

    /// Runs `read` on a thread that may block.
    pub(crate) async fn read_disk<T: Send + 'static>(
        &self,
        read: impl FnOnce(&PartitionLog) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, ReadError> {
        let log = Arc::clone(&self.log);
        let reading = blocking(&self.store, move || read(&log));
        reading.await.unwrap_or_else(|error| {
            Err(ReadError::Io {
                path: self.log.key().to_string().into(),
                error: io::Error::other(error),
            })
        })
    }

    /// See [`PartitionLog::entry_infos`].
    pub(crate) async fn entry_infos(
        &self,
        first: RaftIndex,
        end: RaftIndex,
    ) -> Result<Vec<EntryInfo>, ReadError> {
        match self.log.try_entry_infos(first, end)? {
            Some(infos) => Ok(infos),
            None => self.read_disk(move |log| log.entry_infos(first, end)).await,
        }
    }

    /// See [`offset_after`].
    pub(crate) async fn offset_after(&self, id: LogId) -> Result<Offset, ReadError> {
        match try_offset_after(&self.log, id) {
            Some(offset) => Ok(offset),
            None => self.read_disk(move |log| offset_after(log, Some(id))).await,
        }
    }
}
