//! Queues, which deliver each message to one consumer at a time.
//!
//! A [`Queue`] sends messages and manages the queue. A [`Receiver`] returns [`Message`]s, which the
//! application settles one by one. A [`Worker`](crate::Worker) does that for a handler.

mod held;
mod message;
mod new_message;
mod receiver;
mod settler;
mod stream;

use std::{collections::HashMap, sync::Arc};

use quipu_model::{Offset, escape_group};
use quipu_proto::v1;
pub use quipu_proto::v1::{
    PendingLock, PendingRange, QueueDescription, QueueLength, QueueName,
    pending_range::State as PendingState,
};
use tokio::sync::OnceCell;

use self::settler::Settler;
pub use self::{
    message::Message,
    new_message::NewMessage,
    receiver::{Receiver, ReceiverConfig},
    settler::SettleFuture,
};
use crate::{
    Client, DeliveryFuture, Payload, Producer, ProducerConfig, Record, RecordMetadata, Result,
    borrow_headers, cluster::Cluster, error::Error, rpc,
};

/// The parameters of [`Queue::create`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueConfig {
    /// The number of partitions if the topic is created. Default: 1.
    pub partitions: Option<u32>,
    /// Settings of the group, such as `quipu.share.order`. `docs/queues.md` lists them.
    pub settings: HashMap<String, String>,
    /// The offsets at which a new queue starts, by partition. In other partitions, the setting
    /// `share.auto.offset.reset` applies.
    pub start_offsets: HashMap<u32, Offset>,
}

impl QueueConfig {
    /// Adds a setting.
    #[must_use]
    pub fn setting(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.settings.insert(name.into(), value.into());
        self
    }

    pub(crate) fn into_request(self, name: QueueName) -> v1::CreateQueueRequest {
        let starts = self.start_offsets.into_iter();
        v1::CreateQueueRequest {
            queue: Some(name),
            partitions: self.partitions.unwrap_or(0),
            settings: self.settings,
            keep_existing_settings: false,
            start_offsets: starts
                .map(|(partition, offset)| (partition, offset.get()))
                .collect(),
        }
    }
}

/// A queue: a group that reads a topic and delivers each record to one consumer at a time.
///
/// A queue is cheap to clone, and all clones share one producer.
///
/// ```
/// use quipu_client::{NewMessage, QueueConfig, ReceiverConfig};
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let cluster = quipu_testing::TestCluster::start(1).await?;
/// # let client = cluster.client();
/// let jobs = client.queue("jobs");
/// jobs.create(QueueConfig::default()).await?;
/// jobs.send(NewMessage::new("resize 1.png")).await?;
///
/// let mut receiver = jobs.receiver(ReceiverConfig::default()).await?;
/// let message = receiver.recv().await?;
/// assert_eq!(message.record.text()?, "resize 1.png");
/// message.accept().await?;
/// receiver.close().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Queue {
    cluster: Arc<Cluster>,
    name: QueueName,
    producer: Arc<OnceCell<Producer>>,
}

impl Queue {
    /// Refers to the queue whose group has the name of the topic. This does not create the queue.
    pub fn new(client: &Client, topic: &str) -> Self {
        Self::with_group(client, topic, topic)
    }

    /// Refers to the queue of a group. Each group receives all messages of the topic.
    pub fn with_group(client: &Client, topic: &str, group: &str) -> Self {
        Self {
            cluster: client.cluster(),
            name: QueueName {
                topic: topic.to_owned(),
                group: if group.is_empty() { topic } else { group }.to_owned(),
            },
            producer: Arc::default(),
        }
    }

    /// Sends messages through this producer, instead of one with the default settings.
    #[must_use]
    pub fn with_producer(mut self, producer: Producer) -> Self {
        self.producer = Arc::new(producer.into());
        self
    }

    /// Returns all queues without their settings, sorted by topic and group.
    ///
    /// # Errors
    /// Returns an error if a partition of any queue is unavailable.
    pub async fn list(client: &Client) -> Result<Vec<QueueDescription>> {
        Self::list_matching(client, v1::ListQueuesRequest::default()).await
    }

    /// Like [`Queue::list`], for the queues that were created with one group. Other queues add
    /// nothing to its cost.
    ///
    /// # Errors
    /// Returns an error if a partition of one of these queues is unavailable.
    pub async fn list_of_group(client: &Client, group: &str) -> Result<Vec<QueueDescription>> {
        let request = v1::ListQueuesRequest {
            group: group.to_owned(),
        };
        Self::list_matching(client, request).await
    }

    async fn list_matching(
        client: &Client,
        request: v1::ListQueuesRequest,
    ) -> Result<Vec<QueueDescription>> {
        Ok(client
            .cluster()
            .call_idempotent(&rpc::queue::LIST_QUEUES.with(&request))
            .await?
            .queues)
    }

    /// Creates the queue, and its topic if necessary. If the queue exists, only changes the given
    /// settings.
    ///
    /// # Errors
    /// Returns an error if a name or a setting is invalid, or if the cluster is unavailable.
    pub async fn create(&self, config: QueueConfig) -> Result<()> {
        self.create_with(config, false).await
    }

    pub(crate) async fn create_with(
        &self,
        config: QueueConfig,
        keep_existing_settings: bool,
    ) -> Result<()> {
        let request = v1::CreateQueueRequest {
            keep_existing_settings,
            ..config.into_request(self.name.clone())
        };
        self.cluster
            .call_idempotent(&rpc::queue::CREATE_QUEUE.with(&request))
            .await
            .map(drop)
    }

    /// Returns the length and the settings of the queue. The settings are empty unless the client
    /// has `DescribeConfigs` on the group.
    ///
    /// # Errors
    /// Returns an error if the queue is unknown or unavailable.
    pub async fn describe(&self) -> Result<QueueDescription> {
        self.cluster
            .call_where_known(&rpc::queue::DESCRIBE_QUEUE.with(&self.name))
            .await
    }

    /// Returns the name of the dead-letter topic, or `None` if the queue drops dead letters. The
    /// topic may not exist before the first dead letter.
    ///
    /// # Errors
    /// Returns an error if the queue is unknown or unavailable, or if the client lacks
    /// `DescribeConfigs` on the group.
    pub async fn dead_letter_topic(&self) -> Result<Option<String>> {
        let settings = self.describe().await?.settings;
        if settings.is_empty() {
            return Err(Error::settings_forbidden(&self.name.group));
        }
        let template = settings.get("errors.deadletterqueue.topic.name");
        Ok(template.filter(|name| !name.is_empty()).map(|name| {
            name.replace("{topic}", &self.name.topic)
                .replace("{group}", &escape_group(&self.name.group))
        }))
    }

    /// Finishes all messages without delivering them. The records stay in the topic.
    ///
    /// # Errors
    /// Returns an error if the queue is unknown or unavailable.
    pub async fn purge(&self) -> Result<()> {
        self.find_broker().await?;
        self.cluster
            .call_non_idempotent(&rpc::queue::PURGE_QUEUE.with(&self.name))
            .await
            .map(drop)
    }

    /// Deletes the queue. The topic and its records stay, unless SQS or AMQP has created the topic
    /// for the queue.
    ///
    /// # Errors
    /// Returns an error if the queue is unknown or unavailable, or has dead letters that are not
    /// stored yet.
    pub async fn delete(&self) -> Result<()> {
        self.find_broker().await?;
        self.cluster
            .call_non_idempotent(&rpc::queue::DELETE_QUEUE.with(&self.name))
            .await
            .map(drop)
    }

    /// Makes the client prefer a broker that responds and knows the queue, before a call that it
    /// cannot repeat elsewhere.
    pub(crate) async fn find_broker(&self) -> Result<()> {
        self.describe().await.map(drop)
    }

    /// Returns up to 1,000 ranges of messages that were delivered and are not finished, in order.
    /// For more, repeat the call from the end of the last range.
    ///
    /// # Errors
    /// Returns an error if the partition is unknown or unavailable.
    pub async fn pending(&self, partition: u32, from: Offset) -> Result<Vec<PendingRange>> {
        let request = v1::ListPendingRequest {
            queue: Some(self.name.clone()),
            partition,
            from_offset: from.get(),
        };
        Ok(self
            .cluster
            .call_where_known(&rpc::queue::LIST_PENDING.with(&request))
            .await?
            .ranges)
    }

    /// Locks a pending message for the queue's lock duration, even if a consumer holds it.
    ///
    /// # Errors
    /// Returns an error if the message is not pending or its partition is unavailable.
    pub async fn claim(&self, partition: u32, offset: Offset) -> Result<Message> {
        self.find_broker().await?;
        let settler = Settler::new(Arc::clone(&self.cluster), self.name.clone());
        let request = v1::ClaimRequest {
            member: Some(settler.member(None)),
            partition,
            offset: offset.get(),
        };
        let message = self
            .cluster
            .call_non_idempotent(&rpc::queue::CLAIM.with(&request))
            .await?;
        Ok(Message::new(settler, message))
    }

    /// Appends a message to the topic and waits until it is stored.
    ///
    /// # Errors
    /// Returns an error if the priority is invalid, and the errors of [`Producer::send`].
    pub async fn send(&self, message: NewMessage) -> Result<RecordMetadata> {
        self.enqueue(message).await?.await
    }

    /// Adds a message to the producer's buffer and returns a future of its acknowledgement.
    ///
    /// # Errors
    /// Returns an error if the priority is invalid, and the errors of [`Producer::enqueue`].
    pub async fn enqueue(&self, message: NewMessage) -> Result<DeliveryFuture> {
        let start = || Producer::start(Arc::clone(&self.cluster), ProducerConfig::default());
        let producer = self.producer.get_or_try_init(start).await?;
        let headers = message.all_headers()?;
        let headers = borrow_headers(&headers);
        let record = Record {
            key: message.key.map(Payload::from),
            ..Record::new(&self.name.topic)
                .value(message.value)
                .headers(&headers)
        };
        producer.enqueue(record).await
    }

    /// Starts to receive messages.
    ///
    /// # Errors
    /// Returns an error if the configuration is invalid, if no broker responds, or if no broker
    /// learns of the queue within 5 s.
    pub async fn receiver(&self, config: ReceiverConfig) -> Result<Receiver> {
        let settler = Settler::new(Arc::clone(&self.cluster), self.name.clone());
        Receiver::start(settler, config).await
    }
}
