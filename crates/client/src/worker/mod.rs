//! Workers, which process the messages of a queue in parallel.
//!
//! [`Client::worker`] calls a [`Handler`] for each record. By default, records with the same key
//! are processed in order. The queue retries transient [`Failure`]s, and moves records that keep
//! failing to a dead-letter topic (see [`dead_letters`](crate::dead_letters)).
//!
//! [`Client::transform`] turns records into other records, exactly once. With
//! [`Client::transform_with_state`], its handler also has keyed [`State`] and a periodic tick.

mod attempt;
mod breaker;
mod config;
mod setup;
mod statistics;
mod task;
mod transform;
mod work;

use std::sync::Arc;

use tokio::{sync::oneshot, task::JoinHandle};

pub use self::{
    breaker::CircuitBreakerConfig,
    config::{ProcessingOrder, WorkerConfig, exponential_delays},
    statistics::WorkerStatistics,
    transform::{RejectedOutput, State, StatefulHandler, Tick, TransformConfig},
    work::{Failure, Handler, Work},
};
use self::{
    statistics::Counters,
    task::WorkerTask,
    transform::{Mode, Stateless, TransformTask},
};
use crate::{Client, OwnedRecord, Result, StatisticsHandle, error::Error};

/// A record that the handler of [`Worker::transform`] returns.
pub type OutputRecord = OwnedRecord;

/// Processes the messages of a [`Queue`](crate::Queue) with a [`Handler`] of the application.
///
/// A worker processes up to [`WorkerConfig::concurrency`] records at the same time, and extends
/// their locks until they are finished. Any number of workers can share a partition.
///
/// # Failures
///
/// The queue delivers a failed record again after a delay. After the last attempt, or immediately
/// after a [permanent failure](Failure::Permanent), the broker copies the record to the dead-letter
/// topic (`orders.billing.dead`). Use `quipu dlq` or [`DeadLetterQueue`](crate::DeadLetterQueue) to
/// read it or send it back.
///
/// A panic or a timeout of the handler counts as a transient failure. If most records fail, the
/// worker pauses and then tries a few records at a time. See [`CircuitBreakerConfig`].
///
/// # Guarantees
///
/// Each record is processed at least once, or becomes a dead letter. If a worker crashes, its
/// records return after [`WorkerConfig::lock_duration`], and each has used up one attempt.
///
/// With [`ProcessingOrder::Key`], a record that waits for a retry holds back later records with its
/// key, and no others.
///
/// # Example
///
/// ```
/// use std::sync::Arc;
/// use quipu_client::{Work, WorkerConfig};
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let cluster = quipu_testing::TestCluster::start(1).await?;
/// # let client = cluster.client();
/// let (billed, mut bills) = tokio::sync::mpsc::unbounded_channel();
/// let bill = move |work: Arc<Work>| {
///     let billed = billed.clone();
///     async move {
///         // If the value is not text, the record becomes a dead letter without a retry.
///         billed.send(format!("bill for {}", work.record.text()?))?;
///         Ok(())
///     }
/// };
/// let worker = client.worker(WorkerConfig::new("billing", "orders"), bill).await?;
/// # let producer = client.producer(Default::default()).await?;
/// # producer.send(quipu_client::Record::new("orders").value("2 apples")).await?;
/// assert_eq!(bills.recv().await.as_deref(), Some("bill for 2 apples"));
/// worker.close().await?;
/// # Ok(())
/// # }
/// ```
///
/// # Shutdown
///
/// Call [`Worker::close`] to finish the records in progress. If a worker is dropped, it stops
/// immediately, as in a crash.
#[derive(Debug)]
pub struct Worker {
    close: Option<oneshot::Sender<()>>,
    task: JoinHandle<Result<()>>,
    /// The result of the task, once it has ended.
    result: Option<Result<()>>,
    statistics: StatisticsHandle<WorkerStatistics>,
}

impl Worker {
    /// Starts a worker. Creates its queue if necessary, and a missing topic with one partition. If
    /// a consumer group with the same name has committed offsets, a new queue starts there.
    ///
    /// # Errors
    /// Returns an error if the configuration is invalid, if the names of the topic and the group
    /// are too long for a dead-letter topic, or if the queue is unavailable.
    pub async fn start(
        client: &Client,
        config: WorkerConfig,
        handler: impl Handler,
    ) -> Result<Self> {
        config.check()?;
        let queue = setup::open_queue(client, &config).await?;
        let receiver = queue.receiver(config.receiver()).await?;
        let ((close, closed), counters) = (oneshot::channel(), Counters::default());
        let task = WorkerTask::new(config, receiver, handler, counters.clone());
        let statistics = StatisticsHandle::new(move || counters.get());
        Ok(Self::spawn(task.run(closed), close, statistics))
    }

    /// Starts a worker that stores the output of `handler` exactly once for each input record.
    ///
    /// This worker is a member of a consumer group, because queues take no part in transactions. It
    /// processes one record at a time. It writes the collected output and the offsets of the input
    /// in one transaction. After a failed transaction, it reads the input again, so the handler may
    /// run more than once for a record.
    ///
    /// A record that keeps failing goes to its [dead-letter topic](crate::dead_letter_topic) in the
    /// same transaction. The worker continues after outages and rebalances. It stops if it is
    /// fenced or after a permanent error, for example if an output topic does not exist. The error
    /// for output that cannot be written names its input record.
    /// [`Worker::close`] waits for the current attempt and the last transaction.
    ///
    /// # Errors
    /// Returns an error if the configuration is invalid, and the errors of
    /// [`Client::transactional_producer`].
    pub async fn transform<F, Fut>(
        client: &Client,
        config: TransformConfig,
        handler: F,
    ) -> Result<Self>
    where
        F: Fn(Arc<Work>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Vec<OwnedRecord>, Failure>> + Send + 'static,
    {
        Self::transform_with(client, config, RejectedOutput::Stop, handler).await
    }

    /// Like [`Worker::transform`], with a choice of what happens to a record whose output the
    /// topic does not accept.
    ///
    /// # Errors
    /// Returns the errors of [`Worker::transform`].
    pub async fn transform_with<F, Fut>(
        client: &Client,
        config: TransformConfig,
        on_rejected: RejectedOutput,
        handler: F,
    ) -> Result<Self>
    where
        F: Fn(Arc<Work>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Vec<OwnedRecord>, Failure>> + Send + 'static,
    {
        let mode = Mode::Stateless(on_rejected);
        Self::start_transform(client, config, mode, Stateless(handler)).await
    }

    /// Like [`Worker::transform`], for a handler with keyed [`State`] and a periodic tick.
    ///
    /// Each partition of the input has its own state. Its changes commit in one transaction with
    /// the output and the offsets. They go to the compacted topic `TOPIC.GROUP.state`, which the
    /// worker creates, and from which the next owner of a partition restores its state.
    ///
    /// This worker has no dead letters, because its state would lack their records. It stops if a
    /// call fails permanently or in its last attempt, or if a topic rejects the result. The error
    /// names the record, before which all others are committed, and the command that skips it.
    ///
    /// The worker also stops if the state no longer fits the input: after partitions are added, or
    /// if the group's offsets have moved back.
    ///
    /// # Errors
    /// Returns the errors of [`Worker::transform`]. Also returns an error unless the input is one
    /// existing topic, or if the group has committed offsets and its state is missing.
    pub async fn transform_with_state(
        client: &Client,
        config: TransformConfig,
        handler: impl StatefulHandler,
    ) -> Result<Self> {
        Self::start_transform(client, config, Mode::Stateful, handler).await
    }

    async fn start_transform(
        client: &Client,
        config: TransformConfig,
        mode: Mode,
        handler: impl StatefulHandler,
    ) -> Result<Self> {
        let (close, closed) = oneshot::channel();
        let task = TransformTask::start(client, config, mode, handler, closed).await?;
        let statistics = task.statistics_handle();
        Ok(Self::spawn(task.run(), close, statistics))
    }

    /// Runs a task, which must end when `close` sends.
    fn spawn(
        task: impl Future<Output = Result<()>> + Send + 'static,
        close: oneshot::Sender<()>,
        statistics: StatisticsHandle<WorkerStatistics>,
    ) -> Self {
        Self {
            close: Some(close),
            task: tokio::spawn(task),
            result: None,
            statistics,
        }
    }

    /// Returns the counters of the worker. This sends no request.
    pub fn statistics(&self) -> WorkerStatistics {
        self.statistics.get()
    }

    /// Returns a handle with which other tasks read [`Worker::statistics`].
    pub fn statistics_handle(&self) -> StatisticsHandle<WorkerStatistics> {
        self.statistics.clone()
    }

    /// Waits until the worker stops because of an error, for example because its queue was
    /// deleted. Later calls return the same error.
    ///
    /// # Errors
    /// Returns the error that stopped the worker.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is cancelled, the worker continues.
    pub async fn wait(&mut self) -> Result<()> {
        match &self.result {
            Some(result) => result.clone(),
            None => {
                let result = flatten_join((&mut self.task).await);
                self.result.insert(result).clone()
            }
        }
    }

    /// Stops the worker. It starts no more records, waits up to [`WorkerConfig::drain_timeout`] for
    /// those in progress, and requeues the others. If the cluster does not respond, this takes up
    /// to 10 s longer.
    ///
    /// # Errors
    /// Returns an error if the worker had already stopped, or if its last records could not be
    /// settled. These records are then processed again.
    pub async fn close(mut self) -> Result<()> {
        if let Some(close) = self.close.take() {
            // If the task has already ended, its result contains the reason.
            let _ = close.send(());
        }
        self.wait().await
    }
}

fn flatten_join(joined: Result<Result<()>, tokio::task::JoinError>) -> Result<()> {
    joined.unwrap_or_else(|error| {
        Err(Error::unreachable(format_args!(
            "the worker's task failed: {error}"
        )))
    })
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.task.abort();
    }
}
