//! Writes the records of a coordinator in order, and sends the replies when the records are stored.

use std::{collections::VecDeque, fmt, mem, time::Duration};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesOrdered};
use quipu_coordinator::StoredRecord;
use quipu_model::{
    LeaderEpoch, TimestampMs,
    batch::{BatchBuilder, Compression},
};
use quipu_replication::{AppendError, Partition};

use crate::error::BrokerError;

/// Called when all earlier records are stored, or with an error when a write has failed.
pub(super) type Completion = Box<dyn FnOnce(Result<(), BrokerError>) + Send>;

type Write = BoxFuture<'static, Result<(), AppendError>>;

/// Writes only in the leader epoch in which the coordinator loaded its state. In any other epoch,
/// writes fail.
pub(super) struct Writer {
    partition: Partition,
    epoch: LeaderEpoch,
    batch_builder: BatchBuilder,
    /// The completions that wait for the open batch.
    batch_completions: Vec<Completion>,
    writes: FuturesOrdered<Write>,
    /// The completions that wait for each in-flight write.
    completions: VecDeque<Vec<Completion>>,
}

impl fmt::Debug for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writer")
            .field("epoch", &self.epoch)
            .field("writes", &self.completions.len())
            .finish_non_exhaustive()
    }
}

impl Writer {
    /// The maximum number of in-flight batches. While one is synced, the next ones are filled.
    const MAX_IN_FLIGHT_WRITES: usize = 4;
    /// The size at which a batch is full, in bytes.
    const TARGET_BATCH_BYTES: usize = 512 << 10;
    const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

    pub(super) fn new(partition: Partition, epoch: LeaderEpoch) -> Self {
        Self {
            partition,
            epoch,
            batch_builder: BatchBuilder::new(Compression::None),
            batch_completions: Vec::new(),
            writes: FuturesOrdered::new(),
            completions: VecDeque::new(),
        }
    }

    /// Returns whether the open batch accepts more records.
    pub(super) fn has_capacity(&self) -> bool {
        self.batch_builder.len_bytes() < Self::TARGET_BATCH_BYTES
    }

    /// Adds the records of an event.
    pub(super) fn append(&mut self, records: &[impl StoredRecord], now: TimestampMs) {
        for record in records {
            let (key, value) = record.encode();
            self.batch_builder
                .append(now, Some(&key), value.as_deref(), &[]);
        }
    }

    /// Calls `completion` when all records that were added so far are stored.
    pub(super) fn when_stored(&mut self, completion: Completion) {
        if !self.batch_builder.is_empty() {
            self.batch_completions.push(completion);
        } else if let Some(last) = self.completions.back_mut() {
            last.push(completion);
        } else {
            completion(Ok(()));
        }
    }

    /// Starts to write the open batch, unless it is empty or too many writes are in flight.
    ///
    /// # Errors
    /// Returns an error if the batch cannot be built.
    pub(super) fn flush(&mut self) -> Result<(), BrokerError> {
        if self.batch_builder.is_empty() || self.completions.len() >= Self::MAX_IN_FLIGHT_WRITES {
            return Ok(());
        }
        let batch_builder = mem::replace(
            &mut self.batch_builder,
            BatchBuilder::new(Compression::None),
        );
        let batch = batch_builder.build()?;
        let (partition, epoch) = (self.partition.clone(), self.epoch);
        let write = async move {
            partition
                .append_in_epoch(epoch, batch, Self::WRITE_TIMEOUT)
                .await
                .map(drop)
        };
        self.writes.push_back(write.boxed());
        self.completions
            .push_back(mem::take(&mut self.batch_completions));
        Ok(())
    }

    /// Waits until the next write is finished, and calls its completions. Never resolves if no
    /// write is in flight.
    ///
    /// # Errors
    /// Returns an error if the write failed or its outcome is unknown. Later records are then not
    /// stored either.
    pub(super) async fn complete_next(&mut self) -> Result<(), AppendError> {
        match self.writes.next().await {
            Some(Ok(())) => {
                for completion in self.completions.pop_front().unwrap_or_default() {
                    completion(Ok(()));
                }
                Ok(())
            }
            Some(Err(error)) => Err(error),
            None => std::future::pending().await,
        }
    }

    /// Fails all completions whose records are not stored yet.
    pub(super) fn fail(self, error: &BrokerError) {
        for completion in self
            .completions
            .into_iter()
            .flatten()
            .chain(self.batch_completions)
        {
            completion(Err(error.clone()));
        }
    }
}
