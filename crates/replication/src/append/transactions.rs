//! Appends the batches and markers of transactions.
//!
//! A batch opens a transaction only after the coordinator has registered the partition, so a marker
//! will follow. Registrations and markers name their transaction by its number, and the log knows
//! the last number that has ended for each producer. A late registration therefore cannot open a
//! transaction that has ended, and a late marker cannot end the next one.

use std::time::Duration;

use futures::{FutureExt, future::BoxFuture};
use quipu_model::{
    Decision, ProducerIdentity, RecordBatch, TimestampMs, TransactionNumber, batch::Marker,
};
use tokio::{
    task::unconstrained,
    time::{Instant, timeout_at},
};

use crate::{
    append::ProposeOutcome,
    error::{Acks, AppendError, Appended},
    partition::Partition,
    producers::batch_sequence::BatchSequence,
};

impl Partition {
    /// Appends a validated batch of a transaction with [`Acks::All`]. If the transaction is not
    /// open in this partition, first awaits `register`, which asks the coordinator. Later batches
    /// of the producer wait in the order of their first poll.
    ///
    /// # Errors
    /// The inner error is that of `register`; nothing was appended then.
    pub async fn append_transactional<E: Send + 'static>(
        &self,
        batch: RecordBatch,
        timeout: Duration,
        register: impl Future<Output = Result<TransactionNumber, E>> + Send + 'static,
    ) -> Result<Result<Appended, E>, AppendError> {
        let deadline = Instant::now() + timeout;
        let proposing = self
            .clone()
            .propose_registered(batch, deadline, register)
            .boxed();
        let timed_out = |_| AppendError::TimedOut(timeout);
        let proposing = timeout_at(deadline, self.propose_independently(proposing));
        match proposing.await.map_err(timed_out)?? {
            Ok(proposed) => {
                let appended = self.acknowledge(proposed, Acks::All, deadline).await;
                appended.map_err(timed_out)?.map(Ok)
            }
            Err(error) => Ok(Err(error)),
        }
    }

    async fn propose_registered<E>(
        self,
        batch: RecordBatch,
        deadline: Instant,
        register: impl Future<Output = Result<TransactionNumber, E>>,
    ) -> Result<Result<ProposeOutcome, E>, AppendError> {
        // Markers do not take this lock, because the registration may wait for a marker.
        let lock = self.inner().producer_locks.of(batch.header().producer_id);
        // A task that yields before it joins the queue of the lock would lose its position.
        let _guard = unconstrained(lock.lock()).await;
        match self
            .propose_batch(None, None, batch.clone(), Acks::All, deadline)
            .await
        {
            Err(AppendError::NotInTransaction { .. }) => {}
            proposed => return proposed.map(Ok),
        }
        let sequence = BatchSequence::of(&batch, None)?;
        if !self.log().can_open_transaction() {
            return Err(self.refuse(sequence, AppendError::TooManyTransactions(self.key())));
        }
        match register.await {
            Ok(number) => self
                .propose_batch(None, Some(number), batch, Acks::All, deadline)
                .await
                .map(Ok),
            Err(error) => Ok(Err(self.refuse(sequence, error))),
        }
    }

    /// Ends a transaction after its in-flight batches, unless it has already ended. Returns when
    /// the marker is committed.
    ///
    /// # Errors
    /// Returns the errors of [`Partition::append`]. A retry is always safe.
    pub fn write_marker(
        &self,
        marker: Marker,
        now: TimestampMs,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<(), AppendError>> {
        Box::pin(async move {
            self.append(marker.to_batch(now), Acks::All, timeout)
                .await
                .map(drop)
        })
    }

    /// Aborts an open transaction without its coordinator.
    ///
    /// # Errors
    /// Returns [`AppendError::NotInTransaction`] if the producer has no open transaction in this
    /// epoch, and the errors of [`Partition::append`].
    pub fn abort_hanging(
        &self,
        producer: ProducerIdentity,
        now: TimestampMs,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<(), AppendError>> {
        Box::pin(async move {
            if !producer.id.is_some() {
                return Err(AppendError::NotInTransaction {
                    key: self.key(),
                    producer: producer.id,
                });
            }
            let marker = Marker {
                producer,
                number: TransactionNumber::default(),
                decision: Decision::Abort,
            };
            self.write_marker(marker, now, timeout).await
        })
    }
}
