//! Reads of committed batches.

use quipu_model::Offset;
use quipu_storage::{PartitionLog, ReadBatches, ReadError};

use super::Partition;

impl Partition {
    /// Returns committed batches, starting with the one that contains `from`. Data that is not in
    /// memory is first read on a thread that may block.
    pub async fn read(&self, from: Offset, max_bytes: usize) -> Result<ReadBatches, ReadError> {
        let up_to = self.inner.replica.high_watermark();
        let local = match self.log().try_read(from, max_bytes, up_to).transpose() {
            Some(read) => read,
            None => {
                self.read_uncached(from, max_bytes, up_to, PartitionLog::read)
                    .await
            }
        };
        match local {
            Err(ReadError::Evicted { .. }) => {
                Ok(self.read_evicted(from, max_bytes, up_to).await?.0)
            }
            local => local,
        }
    }

    /// Calls `read` on a thread that may block.
    pub(crate) async fn read_uncached<T: Send + 'static>(
        &self,
        from: Offset,
        max_bytes: usize,
        up_to: Offset,
        read: fn(&PartitionLog, Offset, usize, Offset) -> Result<T, ReadError>,
    ) -> Result<T, ReadError> {
        if self.is_evicted(from) {
            return Err(ReadError::Evicted {
                key: self.key(),
                offset: from,
            });
        }
        self.blocking(move |log| read(log, from, max_bytes, up_to))
            .await
    }

    /// Returns whether a read from this offset needs no other thread.
    pub fn is_cached(&self, from: Offset) -> bool {
        self.log().is_cached(from)
    }
}
