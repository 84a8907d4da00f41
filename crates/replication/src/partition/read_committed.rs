//! The state of transactions in a partition, and reads that respect it.

use quipu_model::{Offset, ProducerId, TimestampMs};
use quipu_storage::{AbortedTransaction, PartitionLog, ProducerEntry, ReadBatches, ReadError};

use crate::partition::Partition;

impl Partition {
    /// Returns the last stable offset for a current or earlier high watermark of this replica.
    ///
    /// While transactions are open, this takes the lock of the log. Copy the high watermark out of
    /// its channel first, because a borrowed value blocks the write-ahead log.
    pub fn stable_offset(&self, high_watermark: Offset) -> Offset {
        self.log().stable_offset(high_watermark)
    }

    /// Returns the offset below which all records are committed and all transactions have ended.
    pub fn last_stable_offset(&self) -> Offset {
        self.stable_offset(self.inner().replica.high_watermark())
    }

    /// Like [`Partition::read`], but ends at `stable`, a result of [`Partition::stable_offset`].
    /// The batches include markers and aborted records. The list contains the aborted transactions
    /// that have records in them, ordered by their first offsets. Both are empty if `from` is
    /// between `stable` and the high watermark.
    ///
    /// # Errors
    /// Returns an error if the log does not contain the offset, is damaged, or cannot be read.
    pub async fn read_committed(
        &self,
        from: Offset,
        max_bytes: usize,
        stable: Offset,
    ) -> Result<(ReadBatches, Vec<AbortedTransaction>), ReadError> {
        let up_to = stable.max(from).min(self.inner().replica.high_watermark());
        let in_memory = self.log().try_read_committed(from, max_bytes, up_to);
        let local = match in_memory.transpose() {
            Some(read) => read,
            None => {
                self.read_uncached(from, max_bytes, up_to, PartitionLog::read_committed)
                    .await
            }
        };
        match local {
            Err(ReadError::Evicted { .. }) => self.read_evicted(from, max_bytes, up_to).await,
            local => local,
        }
    }

    /// Returns the producers that the log remembers, ordered by their ids. Uncommitted entries
    /// count.
    pub fn producers(&self) -> Vec<(ProducerId, ProducerEntry)> {
        self.log().producers()
    }

    /// See [`PartitionLog::last_marker`].
    pub fn last_marker(&self) -> Option<Offset> {
        self.log().last_marker()
    }

    /// Returns how many more producers the log can remember, or `None` if it knows this one.
    pub fn places_for_new(&self, id: ProducerId) -> Option<usize> {
        let is_new = self.log().producer_entry(id).is_none();
        is_new.then(|| self.log().producer_places())
    }

    /// See [`PartitionLog::may_have_forgotten`].
    pub fn may_have_forgotten(&self, id: ProducerId) -> Option<TimestampMs> {
        self.log().may_have_forgotten(id)
    }

    /// Returns the producers that have an open transaction, oldest transaction first. Uncommitted
    /// entries count.
    pub fn open_transactions(&self) -> Vec<(ProducerId, ProducerEntry)> {
        self.log().open_transactions()
    }
}
