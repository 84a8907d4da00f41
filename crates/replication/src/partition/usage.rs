//! The size, the load and the integrity of a replica, for decisions about its placement.

use std::sync::atomic::Ordering::Relaxed;

use futures::future::BoxFuture;
use quipu_model::{Offset, RaftIndex};
use quipu_storage::{ControlKind, ReadError};

use crate::partition::Partition;

impl Partition {
    /// Counts bytes that a client has produced or fetched.
    pub fn count_served(&self, bytes: u64) {
        self.inner().served_bytes.fetch_add(bytes, Relaxed);
    }

    /// Returns the sum of [`Partition::count_served`].
    pub fn served_bytes(&self) -> u64 {
        self.inner().served_bytes.load(Relaxed)
    }

    /// Returns the size of the log, and of the batches that an unfinished catch-up has copied.
    pub fn received_bytes(&self) -> u64 {
        self.size_bytes().max(self.copied_bytes())
    }

    /// Returns the size of the batches that an unfinished catch-up has copied.
    pub fn copied_bytes(&self) -> u64 {
        self.inner().copied_bytes.load(Relaxed)
    }

    /// Returns the first offset on the disk. The bucket can have earlier ones.
    pub fn local_start_offset(&self) -> Offset {
        self.log().state().start_offset
    }

    /// Returns whether this replica has a log with which it can take part in an election.
    pub fn can_vote(&self) -> bool {
        let log = self.log();
        log.damage().is_none() && log.may_vote() && log.state().last.is_some()
    }

    /// Returns the index of the newest entry that has changed the members.
    pub fn membership_index(&self) -> Option<RaftIndex> {
        let last = self.log().state().last?.index;
        Some(
            self.log()
                .newest_control(ControlKind::Membership, last)?
                .0
                .index,
        )
    }

    /// Checks all committed batches against their checksums. A corrupt one starts a repair.
    ///
    /// # Errors
    /// Returns an error if the log is damaged or cannot be read.
    pub fn verify(&self) -> BoxFuture<'_, Result<(), ReadError>> {
        Box::pin(async move {
            let end = self.inner().replica.high_watermark();
            let mut next = self.log().state().start_offset;
            while next < end {
                let from = next;
                let checked = self.blocking(move |log| log.verify(from, end)).await;
                next = match checked {
                    // Retention has deleted these records meanwhile.
                    Err(ReadError::OutOfRange { start, .. }) if start > from => start,
                    checked => checked?.max(from.plus(1)),
                };
            }
            Ok(())
        })
    }
}
