//! Producers, which send records to topics.
//!
//! Create a [`Producer`] with [`Client::producer`](crate::Client::producer) and pass it
//! [`Record`]s. It batches records and retries failed requests. [`ProducerConfig`] trades latency
//! against throughput. Use a [`SequencedProducer`] to avoid duplicates across restarts of the
//! application.

mod accumulator;
mod compressor;
mod config;
mod connection;
mod current_transaction;
mod delivery;
mod event;
pub(crate) mod identity;
mod owned_record;
mod pipeline;
mod record;
mod sender;
mod sequenced;
mod sink;
mod statistics;
mod unreported;
mod wave;

use std::{pin::pin, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use quipu_model::{ProducerIdentity, TimestampMs, TopicConfig};
use tokio::{
    sync::{SemaphorePermit, mpsc, oneshot},
    time::sleep,
};

pub(crate) use self::current_transaction::CurrentTransaction;
use self::{accumulator::Accumulator, sender::Command};
pub use quipu_model::{murmur2, partition_for_key};

pub use self::{
    config::{Acks, ProducerConfig},
    delivery::{DeliveryFuture, RecordMetadata},
    owned_record::OwnedRecord,
    record::{Payload, Record},
    sequenced::SequencedProducer,
    sink::ProducerSink,
    statistics::ProducerStatistics,
};
use crate::{Result, cluster::Cluster, error::Error, retry::retry};

/// If a caller has waited this long for buffer space, lingering batches are sent early.
const MAX_LINGER_WITH_FULL_BUFFER: Duration = Duration::from_millis(10);

/// Sends records to topics, in batches.
///
/// A producer is cheap to clone, and all clones share one buffer and its connections. Use one
/// producer for the whole application: more records then share a batch.
///
/// - [`Producer::send`] waits until the record is stored. For throughput, call it from several
///   tasks.
/// - [`Producer::enqueue`] does not wait for the acknowledgement, so one task can send many records
///   at a time.
/// - [`Producer::sink`] returns a [`Sink`](futures::Sink), to which a stream can be forwarded.
///
/// # Guarantees
///
/// With the default settings, an acknowledged record is on disk on a majority of the partition's
/// replicas. The producer is idempotent: each record is stored once, and the records of a partition
/// keep the order of the calls, even if connections break or brokers restart.
///
/// A record that is not acknowledged within [`ProducerConfig::delivery_timeout`] fails, and the
/// following ones are still sent. [`Error::outcome`] shows whether the failed record may be stored
/// nevertheless. If the failed record reaches the broker after later records of its partition, the
/// broker rejects it.
///
/// While it writes to a topic, the producer checks it for new partitions every 30 s. Some keys then
/// move to another partition, so their order is not kept across this change.
///
/// # Shutdown
///
/// Call [`Producer::close`] before the application exits, unless it has awaited every record. After
/// a producer is dropped, it still sends its buffered records, but only while the tokio runtime
/// exists. It logs a warning with the number of unacknowledged records.
///
/// # Example
///
/// ```
/// use quipu_client::{ProducerConfig, Record};
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let cluster = quipu_testing::TestCluster::start(1).await?;
/// # cluster.create_topic("orders", 1).await?;
/// # let client = cluster.client();
/// let producer = client.producer(ProducerConfig::default()).await?;
/// let mut deliveries = Vec::new();
/// for number in 0..1000 {
///     let record = Record::new("orders").value(format!("{number} apples"));
///     deliveries.push(producer.enqueue(record).await?);
/// }
/// // Each one says where its record was stored, or why it was not.
/// for delivery in deliveries {
///     delivery.await?;
/// }
/// assert_eq!(producer.statistics().acknowledged_records, 1000);
/// producer.close().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Producer {
    accumulator: Arc<Accumulator>,
    cluster: Arc<Cluster>,
    commands: mpsc::UnboundedSender<Command>,
}

impl Producer {
    pub(crate) fn start(
        cluster: Arc<Cluster>,
        config: ProducerConfig,
    ) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            config.check()?;
            let config = config.bounded();
            let identity = if config.is_idempotent() {
                Some(identity::init(&cluster, config.delivery_timeout).await?)
            } else {
                None
            };
            Ok(Self::spawn(cluster, Accumulator::new(config), identity))
        })
    }

    /// Starts a producer whose records belong to `transaction`. `config` must be valid.
    pub(crate) fn transactional(
        cluster: Arc<Cluster>,
        config: ProducerConfig,
        transaction: Arc<CurrentTransaction>,
    ) -> Self {
        let mut accumulator = Accumulator::new(config.bounded());
        accumulator.transaction = Some(transaction);
        Self::spawn(cluster, accumulator, None)
    }

    fn spawn(
        cluster: Arc<Cluster>,
        accumulator: Accumulator,
        identity: Option<ProducerIdentity>,
    ) -> Self {
        let accumulator = Arc::new(accumulator);
        let commands = sender::spawn(Arc::clone(&accumulator), Arc::clone(&cluster), identity);
        Self {
            accumulator,
            cluster,
            commands,
        }
    }

    /// Sends a record, waits for its acknowledgement and returns its position.
    ///
    /// The records that other tasks send meanwhile share its batch.
    ///
    /// # Errors
    /// Returns the errors of [`Producer::enqueue`]. Also returns an error if the broker rejects the
    /// record, or does not acknowledge it within [`ProducerConfig::delivery_timeout`].
    /// [`Error::outcome`] shows whether the record may be stored nevertheless.
    pub async fn send(&self, record: Record<'_>) -> Result<RecordMetadata> {
        self.enqueue(record).await?.await
    }

    /// Adds a record to the buffer and returns a future of its acknowledgement.
    ///
    /// This method waits only while the buffer is full and, for the first record of a topic, for
    /// the topic's metadata. When it returns, the record is not stored yet. To learn whether the
    /// record is stored, await the [`DeliveryFuture`] or call [`Producer::flush`].
    ///
    /// # Errors
    /// Returns an error if the record is larger than [`ProducerConfig::buffer_bytes`] or 32 MiB, if
    /// the topic or partition does not exist, if no broker returns the topic's metadata within
    /// [`ProducerConfig::delivery_timeout`], or if the producer is closed. The record is not sent
    /// in any of these cases.
    pub async fn enqueue(&self, record: Record<'_>) -> Result<DeliveryFuture> {
        #[cfg(feature = "otel")]
        return self.buffer_in_span(record).await;
        #[cfg(not(feature = "otel"))]
        self.buffer(record).await
    }

    #[cfg(feature = "otel")]
    async fn buffer_in_span(&self, record: Record<'_>) -> Result<DeliveryFuture> {
        let existing = record.existing_trace();
        let span = crate::otel::MessagingSpan::send(record.topic, existing.clone());
        let trace = existing.or_else(|| span.trace());
        let record = Record {
            trace: trace.as_ref().or(record.trace),
            ..record
        };
        let buffered = self.buffer(record).await;
        let mut delivery = buffered.inspect_err(|error| span.end(Some(error)))?;
        delivery.span = Some(span);
        Ok(delivery)
    }

    async fn buffer(&self, record: Record<'_>) -> Result<DeliveryFuture> {
        let named = record.partition.unwrap_or(0) as usize;
        let topic = match self.accumulator.topic(record.topic) {
            Some(topic) if named < topic.partitions.len() => topic,
            _ => self.fetch_topic(record.topic).await?,
        };
        let bytes = record.size();
        let permits = self.permits(bytes)?;
        let permit = match self.accumulator.buffer_space.try_acquire_many(permits) {
            Ok(permit) => permit,
            Err(_) => self.wait_for_space(permits).await?,
        };
        let partition = topic.partition_for(&record)?;
        let timestamp = record.timestamp.unwrap_or_else(now);
        let appended = partition.append(&self.accumulator.config, &record, timestamp, bytes)?;
        permit.forget();
        if appended.notify_sender {
            // This cannot fail: a partition accepts records only while the background task runs.
            let _ = self.commands.send(Command::Wake(Arc::clone(partition)));
            if topic.start_check() {
                self.check_partitions(Arc::clone(&partition.topic));
            }
        }
        Ok(DeliveryFuture::new(
            appended.batch,
            partition.id,
            appended.index,
            timestamp,
        ))
    }

    /// Returns a [`Sink`](futures::Sink) that sends its records through this producer.
    pub fn sink(&self) -> ProducerSink {
        ProducerSink::new(self.clone())
    }

    /// Sends all buffered records without waiting for full batches. Returns when each record that
    /// was enqueued before is acknowledged or has failed.
    ///
    /// # Errors
    /// Returns the first error of these records, including those that failed before this call and
    /// whose [`DeliveryFuture`] has not returned the error. All clones share these failures, and
    /// only one `flush` or `close` reports them. [`Producer::statistics`] has their number.
    pub async fn flush(&self) -> Result<()> {
        let flushed = self.send_buffered().await;
        self.accumulator.unreported.take().and(flushed)
    }

    /// Waits for the records without a result, and returns their first error.
    async fn send_buffered(&self) -> Result<()> {
        let (reply, batches) = oneshot::channel();
        if self.commands.send(Command::Flush(reply)).is_err() {
            return Ok(());
        }
        let mut first_failure = Ok(());
        for batch in batches.await.unwrap_or_default() {
            first_failure = first_failure.and(batch.settled().await);
        }
        first_failure
    }

    /// Flushes the buffer and closes the producer and its clones. They reject all later records.
    ///
    /// # Errors
    /// Returns the errors of [`Producer::flush`].
    pub async fn close(&self) -> Result<()> {
        let flushed = self.send_buffered().await;
        let (reply, closed) = oneshot::channel();
        if self.commands.send(Command::Close(reply)).is_ok() {
            // If this fails, the background task has already ended.
            let _ = closed.await;
        }
        // Clones can enqueue records until the background task ends.
        self.accumulator.unreported.take().and(flushed)
    }

    /// Returns the counters of the producer and its clones. This sends no request.
    pub fn statistics(&self) -> ProducerStatistics {
        self.accumulator.statistics()
    }

    /// Sends all lingering batches, and does not wait for them.
    pub(crate) fn start_flush(&self) {
        // The reply is not needed. If this fails, the producer is closed.
        let _ = self.commands.send(Command::Flush(oneshot::channel().0));
    }

    /// Fails all unacknowledged records. Afterwards, the producer sends none of them.
    pub(crate) async fn discard(&self) {
        let (reply, discarded) = oneshot::channel();
        // If one of these fails, the background task has ended and has failed the records.
        let _ = self.commands.send(Command::Discard(reply));
        let _ = discarded.await;
    }

    async fn fetch_topic(&self, topic: &str) -> Result<Arc<accumulator::Topic>> {
        let time = self.accumulator.config.delivery_timeout;
        let look_up = |_| self.cluster.topic_summary(topic);
        let summary = retry(time, Error::is_retryable, look_up).await?;
        if summary.partitions == 0 {
            return Err(Error::malformed(format_args!(
                "the broker reports no partitions for topic {topic:?}"
            )));
        }
        self.accumulator.update_topic(topic, summary)
    }

    /// Looks for new partitions and a new limit in the background. After an error, the next check
    /// does.
    fn check_partitions(&self, topic: Arc<str>) {
        let (cluster, accumulator) = (Arc::clone(&self.cluster), Arc::clone(&self.accumulator));
        tokio::spawn(async move {
            if let Ok(summary) = cluster.topic_summary(&topic).await
                && summary.partitions > 0
            {
                let _ = accumulator.update_topic(&topic, summary);
            }
        });
    }

    /// Waits for buffer space. If the wait is long, sends lingering batches early to free space.
    async fn wait_for_space(&self, permits: u32) -> Result<SemaphorePermit<'_>> {
        // A timer for each wait would wake the driver of the runtime.
        let lingers_long = self.accumulator.config.linger > MAX_LINGER_WITH_FULL_BUFFER;
        let mut acquired = pin!(self.accumulator.buffer_space.acquire_many(permits));
        let permit = tokio::select! {
            permit = &mut acquired => permit,
            () = sleep(MAX_LINGER_WITH_FULL_BUFFER), if lingers_long => {
                self.start_flush();
                acquired.await
            }
        };
        permit.map_err(|_| Error::closed())
    }

    /// Returns the number of semaphore permits for a record, one for each byte.
    ///
    /// # Errors
    /// Returns an error if the record is larger than the buffer or the largest possible batch.
    fn permits(&self, bytes: usize) -> Result<u32> {
        let largest = TopicConfig::MAX_MESSAGE_BYTES_LIMIT as usize;
        let most = largest.min(self.accumulator.config.buffer_bytes);
        match u32::try_from(bytes) {
            Ok(permits) if bytes <= most => Ok(permits),
            _ if bytes <= largest => Err(Error::invalid(format_args!(
                "a record of {bytes} bytes exceeds the producer's buffer of {most} bytes: raise ProducerConfig::buffer_bytes"
            ))),
            _ => Err(Error::invalid(format_args!(
                "a record of {bytes} bytes exceeds the producer's limit of {largest} bytes: split it, or store the data elsewhere and send a reference"
            ))),
        }
    }
}

#[allow(
    clippy::disallowed_methods,
    reason = "the only place where the client reads the system time; all timers use Tokio's clock"
)]
pub(crate) fn now() -> TimestampMs {
    let since_epoch = std::time::SystemTime::UNIX_EPOCH.elapsed();
    TimestampMs::new(since_epoch.map_or(0, |elapsed| elapsed.as_millis() as i64))
}
