//! Checks and appends the record batches of producers.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use quipu_coordinator::transaction::TransactionVersion;
use quipu_metadata::{BrokerError, Reason, internal_topic_error};
use quipu_model::{
    Holder, Offset, PartitionId, PartitionKey, RecordBatch, SchemaUses, TimestampMs, TimestampType,
    TopicConfig, TopicName, TransactionalId, batch::Timestamps,
};
use quipu_replication::{Acks, KeyWatch, Partition};
use tokio::time::Instant;

use crate::{
    intake::Intake,
    memory::{MemoryBudget, MemoryPermit},
    metrics::Metrics,
    node::{Node, RequestPartition},
    owners::{Ending, Owners, StoredBatch, closed_error},
    schema_gate::SchemaGate,
    transactions::{TransactionalProducer, Transactions},
};

/// A produce request.
#[derive(Debug)]
pub struct Produce<'a> {
    pub topic: &'a str,
    pub partition: PartitionId,
    pub acks: Acks,
    /// How long to wait for the acknowledgement; `None`: [`Produce::DEFAULT_TIMEOUT`].
    pub timeout: Option<Duration>,
    pub payload: Payload,
}

/// The records.
#[derive(Debug)]
pub enum Payload {
    /// Unchecked bytes that should contain one batch.
    Encoded(Bytes),
    /// Unchecked bytes for which the caller has reserved memory until the append ends.
    Reserved(Bytes),
    /// A batch of a broker with dead letters, scheduled records or the late records of a mirror.
    /// The limits on size and timestamps do not apply, because another topic has accepted them.
    Forwarded(RecordBatch),
    /// A batch that this broker built.
    Built(RecordBatch),
    /// The entries of a Redis client. The caller keeps their stream from ending meanwhile.
    Entries(RecordBatch),
}

impl Produce<'_> {
    const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
    /// It is below the time limit of a call to another node.
    const BROKER_TIMEOUT: Duration = Duration::from_secs(8);
    const MAX_TIMEOUT: Duration = Duration::from_secs(600);
}

/// A checked request with reserved memory, ready to append.
#[derive(Debug)]
pub struct Prepared {
    appender: Arc<Appender>,
    found: RequestPartition,
    batch: RecordBatch,
    producer: Option<TransactionalProducer>,
    /// The owners that must confirm the append.
    endings: [Option<Ending>; 2],
    /// Set if the topic requires known schemas.
    schemas: Option<Box<SchemaUses>>,
    /// Set for a conditional append.
    watch: Option<Box<KeyWatch>>,
    acks: Acks,
    timeout: Duration,
    started: Instant,
    _memory: Option<MemoryPermit>,
}

/// The result of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Appended {
    /// The offset of the first record. `None` with [`Acks::None`].
    pub base_offset: Option<Offset>,
    /// Whether the batch is a duplicate of one that was appended before.
    pub duplicate: bool,
    /// The log start offset of the partition.
    pub log_start: Offset,
    /// The timestamp of the records if the log has set it. `None` for a duplicate.
    pub append_time: Option<TimestampMs>,
}

/// Refuses the batches for a partition whose readers cannot take more records.
pub trait Admission: Sync {
    /// # Errors
    /// Returns the error for the producer.
    fn admit(&self, topic: &TopicName, partition: &Partition) -> Result<(), BrokerError>;

    /// Returns the first offset for which one of the readers waits.
    fn first_unfinished(&self, key: PartitionKey) -> BoxFuture<'_, Option<Offset>>;
}

/// Appends the batches of producers to the partitions that a node leads.
#[derive(Debug)]
pub struct Appender {
    pub node: Arc<Node>,
    pub transactions: Arc<Transactions>,
    /// Limits the memory of unanswered produce requests.
    pub produce_memory: MemoryBudget,
    pub intake: Arc<Intake>,
    pub metrics: Arc<Metrics>,
    pub schemas: SchemaGate,
    pub owners: Owners,
}

impl Appender {
    /// Checks a produce request: topic, partition, size, CRC and every record.
    ///
    /// # Errors
    /// Returns an error if a check fails or the node has no memory for the request. Nothing was
    /// appended.
    pub fn prepare(
        self: &Arc<Self>,
        request: Produce<'_>,
        admission: &dyn Admission,
    ) -> Result<Prepared, BrokerError> {
        self.prepare_in(None, request, admission)
    }

    /// Like [`Appender::prepare`]. A batch must be transactional exactly if `transaction` is set.
    pub fn prepare_in(
        self: &Arc<Self>,
        transaction: Option<(&TransactionalId, TransactionVersion)>,
        request: Produce<'_>,
        admission: &dyn Admission,
    ) -> Result<Prepared, BrokerError> {
        let found = self.node.find(request.topic, request.partition)?;
        self.prepare_at(found, transaction, request, admission)
    }

    /// Appends a batch of a broker to a partition that this node leads. A later topic with the
    /// same name never receives it. The errors are those of [`Prepared::append`].
    pub async fn append_to(
        self: &Arc<Self>,
        key: PartitionKey,
        payload: Payload,
        admission: &dyn Admission,
    ) -> Result<Appended, BrokerError> {
        let _admitted = self.intake.admit_from_broker(payload.size()).await;
        self.prepare_for(key, payload, admission)?.append().await
    }

    /// Like [`Appender::append_to`], but fails with [`Reason::KeyConflict`] if another batch can
    /// have written the watched key.
    pub async fn append_watched(
        self: &Arc<Self>,
        watch: KeyWatch,
        key: PartitionKey,
        payload: Payload,
        admission: &dyn Admission,
    ) -> Result<Appended, BrokerError> {
        let _admitted = self.intake.admit_from_broker(payload.size()).await;
        let mut prepared = self.prepare_for(key, payload, admission)?;
        prepared.watch = Some(Box::new(watch));
        prepared.append().await
    }

    fn prepare_for(
        self: &Arc<Self>,
        key: PartitionKey,
        payload: Payload,
        admission: &dyn Admission,
    ) -> Result<Prepared, BrokerError> {
        let found = self.node.find_by_id(key)?;
        let topic = Arc::clone(&found.topic);
        let request = Produce {
            topic: topic.topic.name.as_str(),
            partition: key.partition,
            acks: Acks::All,
            timeout: Some(Produce::BROKER_TIMEOUT),
            payload,
        };
        self.prepare_at(found, None, request, admission)
    }

    fn prepare_at(
        self: &Arc<Self>,
        found: RequestPartition,
        transaction: Option<(&TransactionalId, TransactionVersion)>,
        request: Produce<'_>,
        admission: &dyn Admission,
    ) -> Result<Prepared, BrokerError> {
        let started = Instant::now();
        let topic = &found.topic.topic;
        if topic.name.is_internal() {
            return Err(internal_topic_error(&topic.name));
        }
        topic.check_unmirrored("takes no writes")?;
        // Queues that are being deleted can owe each other dead letters.
        let is_forwarded = matches!(request.payload, Payload::Forwarded(_));
        if topic.closed_by().is_some() && !is_forwarded {
            return Err(closed_error(topic));
        }
        let counts = topic
            .stored_owner()
            .is_some_and(|it| it.role.counts_before_deletion());
        let is_from_owner = matches!(request.payload, Payload::Entries(_));
        let endings = [
            (counts && !is_forwarded).then_some(Ending::WhenEmpty),
            (topic.enables_stream() && !is_from_owner).then_some(Ending::BeforeTopic),
        ];
        let size = request.payload.size();
        let max_bytes = match request.payload {
            Payload::Forwarded(_) => TopicConfig::MAX_MESSAGE_BYTES_LIMIT,
            _ => topic.config.max_message_bytes,
        };
        check_size(size, max_bytes, &topic.name)?;
        self.node.check_confirmed(&found.running.partition)?;
        admission.admit(&topic.name, &found.running.partition)?;
        let memory = match &request.payload {
            Payload::Reserved(_) => None,
            _ => Some(self.produce_memory.take(size)?),
        };
        let timeout = request.timeout.unwrap_or(Produce::DEFAULT_TIMEOUT);
        let rules = topic.config.schemas;
        let mut schemas =
            (rules.is_on() && !is_forwarded).then(|| Box::new(SchemaUses::new(rules)));
        let batch =
            request
                .payload
                .check(&topic.config, self.node.now(), schemas.as_deref_mut())?;
        let batch = match topic.config.compression {
            // The limit is for the batch as it was sent, and consumers size their fetches by it.
            Some(codec) => batch.with_compression(codec, max_bytes as usize)?,
            None => batch,
        };
        Ok(Prepared {
            appender: Arc::clone(self),
            producer: transactional_producer(&batch, transaction)?,
            batch,
            found,
            endings,
            schemas,
            watch: None,
            acks: transaction.map_or(request.acks, |_| Acks::All),
            timeout: timeout.min(Produce::MAX_TIMEOUT),
            started,
            _memory: memory,
        })
    }
}

/// Checks the batch that another broker has built and sent.
///
/// # Errors
/// Returns an error if the bytes are not a valid batch.
pub fn received_batch(bytes: Bytes) -> Result<RecordBatch, BrokerError> {
    let batch = RecordBatch::from_bytes(bytes)?;
    let times = batch.validate_records()?;
    Ok(batch.with_create_time(times))
}

fn check_size(size: usize, max_bytes: u32, topic: &TopicName) -> Result<(), BrokerError> {
    if size > max_bytes as usize {
        return Err(BrokerError::new(
            Reason::BatchTooLarge,
            format!(
                "the batch has {size} bytes, but {topic} accepts at most {max_bytes}: raise max.message.bytes of the topic, or send fewer or smaller records"
            ),
        ));
    }
    Ok(())
}

fn transactional_producer(
    batch: &RecordBatch,
    transaction: Option<(&TransactionalId, TransactionVersion)>,
) -> Result<Option<TransactionalProducer>, BrokerError> {
    if batch.header().is_transactional() != transaction.is_some() {
        return Err(BrokerError::new(
            Reason::InvalidBatch,
            "a transaction needs both a transactional id in the request and the transactional attribute in the batch: set both or neither",
        ));
    }
    Ok(transaction.map(|(id, version)| TransactionalProducer {
        id: id.clone(),
        identity: batch.header().producer(),
        version,
    }))
}

impl Payload {
    /// Returns the size of the batch in bytes.
    pub fn size(&self) -> usize {
        match self {
            Self::Encoded(bytes) | Self::Reserved(bytes) => bytes.len(),
            Self::Built(batch) | Self::Forwarded(batch) | Self::Entries(batch) => {
                batch.bytes().len()
            }
        }
    }

    fn check(
        self,
        config: &TopicConfig,
        now: TimestampMs,
        schemas: Option<&mut SchemaUses>,
    ) -> Result<RecordBatch, BrokerError> {
        let is_forwarded = matches!(self, Self::Forwarded(_));
        let (batch, is_validated) = match self {
            Self::Encoded(bytes) | Self::Reserved(bytes) => {
                (RecordBatch::from_bytes(bytes)?, false)
            }
            Self::Built(batch) | Self::Forwarded(batch) | Self::Entries(batch) => (batch, true),
        };
        let known = batch.known_timestamps().filter(|_| is_validated);
        let times = if let Some(schemas) = schemas {
            batch.validate_with_schemas(config.cleanup.compact, schemas)?
        } else if config.cleanup.compact {
            batch.validate_keyed_records()?
        } else if let Some(times) = known {
            times
        } else {
            batch.validate_records()?
        };
        if config.timestamp_type == TimestampType::LogAppendTime {
            return Ok(batch);
        }
        let batch = batch.with_create_time(times);
        if !is_forwarded {
            check_timestamps(&batch, times, config, now)?;
        }
        Ok(batch)
    }
}

/// Returns an error if a record's timestamp is further from the broker's time than the topic
/// allows. Records without a timestamp are accepted.
fn check_timestamps(
    batch: &RecordBatch,
    times: Timestamps,
    config: &TopicConfig,
    now: TimestampMs,
) -> Result<(), BrokerError> {
    let earliest = now
        .get()
        .saturating_sub_unsigned(config.timestamp_before_max_ms);
    let latest = now
        .get()
        .saturating_add_unsigned(config.timestamp_after_max_ms);
    // The records are read again only to find the one that is refused.
    if earliest <= times.oldest.get() && times.newest.get() <= latest {
        return Ok(());
    }
    batch.visit_timestamps(|index, time| {
        let timestamp = time.get();
        if time != TimestampMs::NONE && !(earliest..=latest).contains(&timestamp) {
            let error = BrokerError::new(
                Reason::InvalidTimestamp,
                format!(
                    "a record has timestamp {timestamp}, but the topic accepts {earliest} to {latest} now: correct the producer's clock, or change the topic's message.timestamp.before.max.ms or message.timestamp.after.max.ms"
                ),
            );
            return Err(BrokerError {
                record: Some(index),
                ..error
            });
        }
        Ok(())
    })
}

impl Prepared {
    /// The partition that the batch goes to.
    pub fn key(&self) -> PartitionKey {
        self.found.running.partition.key()
    }

    /// Counts a new producer to its holder.
    ///
    /// # Errors
    /// Returns the error of [`crate::Newcomers::admit`].
    pub fn of_holder(self, holder: &Holder) -> Result<Self, BrokerError> {
        let newcomers = &self.appender.node.newcomers;
        let (topic, partition) = (&self.found.topic.topic.name, &self.found.running.partition);
        let admitted = newcomers.admit(topic, partition, self.batch.header(), holder);
        admitted.inspect_err(|it| self.appender.metrics.append_failed(it.reason))?;
        Ok(self)
    }

    /// Returns the size of the batch in bytes.
    pub fn size(&self) -> usize {
        self.batch.bytes().len()
    }

    pub fn records(&self) -> u64 {
        self.batch.header().record_count.into()
    }

    /// Appends the batch. The first poll determines its position in the partition.
    ///
    /// # Errors
    /// Returns an error if the batch was rejected or its outcome is unknown.
    /// [`BrokerError::outcome`] distinguishes the two.
    pub fn append(mut self) -> impl Future<Output = Result<Appended, BrokerError>> {
        let Some(uses) = self.schemas.take() else {
            return self.append_now().left_future();
        };
        let line = (self.key(), self.batch.header().producer_id);
        if self
            .appender
            .schemas
            .is_open(line, &self.found.topic.topic, &uses)
        {
            return self.append_now().left_future();
        }
        let (appender, topic) = (
            Arc::clone(&self.appender),
            Arc::clone(&self.found.topic.topic),
        );
        let passing = async move {
            appender
                .schemas
                .pass(line, &topic, &uses, self.append_now())
                .await
        };
        passing.boxed().right_future()
    }

    async fn append_now(self) -> Result<Appended, BrokerError> {
        let metrics = &self.appender.metrics;
        let bytes = self.batch.bytes().len() as u64;
        let records = self.records();
        let partition = &self.found.running.partition;
        let config = &self.found.topic.topic.config;
        let batch = match config.timestamp_type {
            TimestampType::CreateTime => self.batch,
            TimestampType::LogAppendTime => self.batch.with_append_time(self.appender.node.now()),
        };
        let key = partition.key();
        let result = match (self.producer, &self.watch) {
            (None, Some(watch)) => partition
                .append_unless_written(watch, batch, self.timeout)
                .await
                .map(Ok),
            (None, None) => partition
                .append(batch, self.acks, self.timeout)
                .await
                .map(Ok),
            (Some(producer), _) => {
                let transactions = Arc::clone(&self.appender.transactions);
                // Boxed so that appends without a transaction keep a small future.
                let register = async move {
                    transactions
                        .register_participant(&producer, key)
                        .boxed()
                        .await
                };
                partition
                    .append_transactional(batch, self.timeout, register)
                    .boxed()
                    .await
            }
        };
        let node = &self.appender.node;
        let mut result = result.unwrap_or_else(|error| Err(node.append_error(key, error)));
        if let Ok(appended) = &result {
            let (topic, base, is_repeated) = (
                &*self.found.topic.topic,
                appended.base_offset,
                appended.duplicate,
            );
            let stored = StoredBatch {
                node,
                topic,
                key,
                base,
                is_repeated,
            };
            result = self
                .appender
                .owners
                .confirm(self.endings, stored)
                .await
                .and(result);
        }
        match result {
            Ok(appended) => {
                metrics.appended(self.acks, self.started.elapsed(), bytes, records);
                partition.count_served(bytes);
                if !appended.duplicate {
                    self.found.topic.traffic.produced(records, bytes);
                }
                Ok(Appended {
                    base_offset: appended.base_offset,
                    duplicate: appended.duplicate,
                    log_start: partition.start_offset(),
                    append_time: appended.append_time,
                })
            }
            Err(error) => {
                metrics.append_failed(error.reason);
                Err(error)
            }
        }
    }
}
