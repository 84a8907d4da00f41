//! Writes the records of a coordinator in order, and sends the replies when the records are stored.

use std::{fmt, mem, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use quipu_coordinator::StoredRecord;
use quipu_metadata::BrokerError;
use quipu_model::{
    LeaderEpoch, TimestampMs,
    batch::{BatchBuilder, Compression},
};
use quipu_replication::{AppendError, Partition};
use tokio::time::Instant;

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
    /// The time until which the open batch waits for more records, because no caller waits for it.
    held_until: Option<Instant>,
    /// The write in flight and its completions. There is only one, because a later write could
    /// succeed after an earlier one has failed, which would leave a gap in the state.
    in_flight: Option<(Write, Vec<Completion>)>,
}

impl fmt::Debug for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writer")
            .field("epoch", &self.epoch)
            .finish_non_exhaustive()
    }
}

impl Writer {
    /// The size at which a batch is full, in bytes.
    const TARGET_BATCH_BYTES: usize = 512 << 10;
    const MAX_HOLD: Duration = Duration::from_millis(1);
    const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

    pub(super) fn new(partition: Partition, epoch: LeaderEpoch) -> Self {
        Self {
            partition,
            epoch,
            batch_builder: BatchBuilder::new(Compression::None),
            batch_completions: Vec::new(),
            held_until: None,
            in_flight: None,
        }
    }

    /// Returns whether the open batch accepts more records.
    pub(super) fn has_capacity(&self) -> bool {
        self.batch_builder.len_bytes() < Self::TARGET_BATCH_BYTES
    }

    /// Returns whether all records are stored.
    pub(super) fn is_idle(&self) -> bool {
        self.batch_builder.is_empty() && self.in_flight.is_none()
    }

    /// Adds the records of an event.
    pub(super) fn append(&mut self, records: &[impl StoredRecord], now: TimestampMs) {
        for record in records {
            let (key, value) = record.encode();
            self.batch_builder
                .append(now, Some(&key), value.as_deref(), &[]);
        }
    }

    /// Lets the records that are added next wait for others, unless they join an open batch.
    pub(super) fn hold(&mut self) {
        if self.batch_builder.is_empty() {
            self.held_until = Some(Instant::now() + Self::MAX_HOLD);
        }
    }

    /// Ends the wait of the open batch.
    pub(super) fn release(&mut self) {
        self.held_until = None;
    }

    pub(super) fn held_until(&self) -> Option<Instant> {
        self.held_until
    }

    /// Calls `completion` when all records that were added so far are stored.
    pub(super) fn when_stored(&mut self, completion: Completion) {
        if !self.batch_builder.is_empty() {
            self.batch_completions.push(completion);
        } else if let Some((_, last)) = &mut self.in_flight {
            last.push(completion);
        } else {
            completion(Ok(()));
        }
    }

    /// Starts to write the open batch, unless it is empty or held, or a write is in flight.
    ///
    /// # Errors
    /// Returns an error if the batch cannot be built.
    pub(super) fn flush(&mut self) -> Result<(), BrokerError> {
        let is_held = self.held_until.is_some() && self.has_capacity();
        if self.batch_builder.is_empty() || is_held || self.in_flight.is_some() {
            return Ok(());
        }
        let batch_builder = mem::replace(
            &mut self.batch_builder,
            BatchBuilder::new(Compression::None),
        );
        self.release();
        let batch = batch_builder.build()?;
        let (partition, epoch) = (self.partition.clone(), self.epoch);
        let write = async move {
            partition
                .append_in_epoch(epoch, batch, Self::WRITE_TIMEOUT)
                .await
                .map(drop)
        };
        self.in_flight = Some((write.boxed(), mem::take(&mut self.batch_completions)));
        Ok(())
    }

    /// Waits until the next write is finished, and calls its completions. Never resolves if no
    /// write is in flight.
    ///
    /// # Errors
    /// Returns an error if the write failed or its outcome is unknown. Later records are then not
    /// stored either.
    pub(super) async fn complete_next(&mut self) -> Result<(), AppendError> {
        let Some((write, completions)) = &mut self.in_flight else {
            return std::future::pending().await;
        };
        write.await?;
        for completion in completions.drain(..) {
            completion(Ok(()));
        }
        self.in_flight = None;
        Ok(())
    }

    /// Fails all completions whose records are not stored yet.
    pub(super) fn fail(&mut self, error: &BrokerError) {
        for completion in self
            .in_flight
            .take()
            .into_iter()
            .flat_map(|(_, completions)| completions)
            .chain(self.batch_completions.drain(..))
        {
            completion(Err(error.clone()));
        }
    }
}
