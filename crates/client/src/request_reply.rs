//! Requests and replies over topics.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use quipu_model::{
    batch::{Record as StoredRecord, RecordHeader},
    headers,
};
use tokio::{
    sync::oneshot,
    task::JoinHandle,
    time::{error::Elapsed, timeout},
};

use crate::{
    Assignment, Client, Consumer, ConsumerConfig, Failure, OffsetReset, Payload, Producer,
    ProducerConfig, Record, Result, StartOffset, Work, Worker, WorkerConfig, borrow_headers,
    error::Error,
};

const REPLY_TOPIC: &str = "quipu-reply-topic";
const REPLY_PARTITION: &str = "quipu-reply-partition";
const CORRELATION_ID: &str = "quipu-correlation-id";
const REFUSED: &str = "quipu-refused";

/// The settings of a [`Requester`].
#[derive(Clone, Debug)]
pub struct RequesterConfig {
    /// The topic to which replies are sent.
    pub reply_topic: String,
    /// The partition of the reply topic that this requester reads. Default: a random one.
    ///
    /// Requesters that share a partition also receive each other's replies and discard them. Give
    /// each its own partition to avoid that traffic.
    pub partition: Option<u32>,
    /// The maximum time from sending a request to receiving its reply. Default: 30 s.
    pub timeout: Duration,
    /// The settings of the producer for requests. Default: [`ProducerConfig::default`].
    pub producer: ProducerConfig,
}

impl RequesterConfig {
    /// Returns the default settings for a reply topic.
    pub fn new(reply_topic: impl Into<String>) -> Self {
        Self {
            reply_topic: reply_topic.into(),
            partition: None,
            timeout: Duration::from_secs(30),
            producer: ProducerConfig::default(),
        }
    }
}

/// The reply to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The value of the reply.
    pub value: Option<Bytes>,
    /// The headers of the reply.
    pub headers: Vec<RecordHeader>,
}

impl<T: Into<Bytes>> From<T> for Reply {
    fn from(value: T) -> Self {
        Self {
            value: Some(value.into()),
            headers: Vec::new(),
        }
    }
}

/// Why a request received no reply.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RequestError {
    /// The request could not be sent, or replies cannot be read.
    #[error(transparent)]
    Failed(#[from] Error),
    /// No reply arrived in time. The request may have been processed, or may still be.
    #[error("no reply within {after:?}: the request may still be processed")]
    TimedOut {
        /// The time after which the request timed out.
        after: Duration,
    },
    /// The responder rejected the request.
    #[error("the request was rejected: {cause}")]
    Rejected {
        /// The reason.
        cause: String,
    },
}

/// The waiting requests, by correlation id.
type Pending = Arc<Mutex<HashMap<u128, oneshot::Sender<Result<Reply, RequestError>>>>>;

/// Sends requests and waits for their replies.
///
/// A requester reads one partition of the reply topic, starting at its current end. It matches
/// replies to requests by a random correlation id, and discards all other replies, for example
/// those that arrive after a timeout.
///
/// ```
/// use std::sync::Arc;
/// use quipu_client::{Record, Reply, RequesterConfig, Work, WorkerConfig};
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let cluster = quipu_testing::TestCluster::start(1).await?;
/// # cluster.create_topic("price-replies", 1).await?;
/// # let client = cluster.client();
/// let quote = |work: Arc<Work>| async move {
///     Ok(Reply::from(format!("{} cost 3 €", work.record.text()?)))
/// };
/// let responder = client.responder(WorkerConfig::new("prices", "price-requests"), quote).await?;
///
/// let requester = client.requester(RequesterConfig::new("price-replies")).await?;
/// let reply = requester.request(Record::new("price-requests").value("apples")).await?;
/// assert_eq!(reply.text()?, "apples cost 3 €");
/// responder.close().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Requester {
    config: RequesterConfig,
    partition: u32,
    producer: Producer,
    pending: Pending,
    reply_reader: JoinHandle<()>,
}

impl Requester {
    /// Creates a requester and starts to read replies.
    ///
    /// # Errors
    /// Returns an error if the reply topic or partition does not exist, or if no broker assigns a
    /// producer id.
    pub async fn start(client: &Client, config: RequesterConfig) -> Result<Self> {
        let described = client.admin().describe_topic(&config.reply_topic).await?;
        let partitions = u32::try_from(described.partitions.len()).unwrap_or(u32::MAX);
        let any = || rand::random_range(0..partitions.max(1));
        let partition = config.partition.unwrap_or_else(any);
        let mut consumer = client.consumer(ConsumerConfig {
            offset_reset: OffsetReset::Latest,
            ..ConsumerConfig::default()
        });
        let replies = Assignment::new(&config.reply_topic, partition, StartOffset::Latest);
        consumer.assign([replies]).await?;
        let producer = client.producer(config.producer.clone()).await?;
        let pending = Pending::default();
        Ok(Self {
            config,
            partition,
            producer,
            reply_reader: tokio::spawn(read_replies(consumer, Arc::clone(&pending))),
            pending,
        })
    }

    /// Sends a request and waits for its reply.
    ///
    /// # Errors
    /// Returns an error if the request cannot be sent, if no reply arrives within
    /// [`RequesterConfig::timeout`], or if the responder rejects the request.
    pub async fn request(&self, record: Record<'_>) -> Result<Reply, RequestError> {
        let id = rand::random::<u128>();
        let (sender, reply) = oneshot::channel();
        self.pending.lock().insert(id, sender);
        let _guard = PendingGuard {
            pending: &self.pending,
            id,
        };
        if self.reply_reader.is_finished() {
            return Err(reply_reader_stopped());
        }
        let (id, partition) = (format!("{id:032x}"), self.partition.to_string());
        let mut headers = record.headers.pairs().into_owned();
        headers.extend([
            (CORRELATION_ID, Some(id.as_bytes())),
            (REPLY_TOPIC, Some(self.config.reply_topic.as_bytes())),
            (REPLY_PARTITION, Some(partition.as_bytes())),
        ]);
        let after = self.config.timeout;
        let exchange = async {
            self.producer.send(record.headers(&headers)).await?;
            reply.await.unwrap_or_else(|_| Err(reply_reader_stopped()))
        };
        timeout(after, exchange)
            .await
            .unwrap_or_else(|_: Elapsed| Err(RequestError::TimedOut { after }))
    }
}

impl Drop for Requester {
    fn drop(&mut self) {
        self.reply_reader.abort();
    }
}

/// Removes a request from the waiting ones when its caller gets a result or stops waiting.
struct PendingGuard<'a> {
    pending: &'a Pending,
    id: u128,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.pending.lock().remove(&self.id);
    }
}

fn reply_reader_stopped() -> RequestError {
    Error::unreachable("the requester no longer receives replies: create a new one").into()
}

/// Passes replies to the requests that wait for them.
async fn read_replies(mut consumer: Consumer, pending: Pending) {
    while let Some(chunk) = consumer.next_batch().await {
        match chunk {
            Ok(chunk) => chunk
                .records
                .into_iter()
                .for_each(|r| deliver_reply(r, &pending)),
            Err(error) => {
                let waiting: Vec<_> = pending.lock().drain().collect();
                for (_, waiting) in waiting {
                    // This fails if the request timed out meanwhile.
                    let _ = waiting.send(Err(error.clone().into()));
                }
                return;
            }
        }
    }
}

fn deliver_reply(record: StoredRecord, pending: &Pending) {
    let id = headers::text(&record.headers, CORRELATION_ID);
    let Some(id) = id.and_then(|id| u128::from_str_radix(id, 16).ok()) else {
        return;
    };
    let Some(waiting) = pending.lock().remove(&id) else {
        return;
    };
    let reply = match headers::text(&record.headers, REFUSED) {
        Some(cause) => Err(RequestError::Rejected {
            cause: cause.to_owned(),
        }),
        None => Ok(Reply {
            value: record.value,
            headers: record.headers,
        }),
    };
    // This fails if the request timed out meanwhile.
    let _ = waiting.send(reply);
}

/// Responds to requests. It is a [`Worker`] whose handler returns the reply. [`Requester`] has an
/// example.
#[derive(Clone, Copy, Debug)]
pub struct Responder;

impl Responder {
    /// Starts to process requests.
    ///
    /// A reply is acknowledged before the worker accepts its request, so each request is
    /// answered at least once. If the handler returns [`Failure::Permanent`], the requester
    /// receives the cause, and the request is moved to the dead-letter topic. After a transient
    /// failure, the request is retried, as in every worker. Records that do not ask for a reply are
    /// processed without one.
    ///
    /// # Errors
    /// Returns the errors of [`Worker::start`].
    pub async fn start<F, Fut>(client: &Client, config: WorkerConfig, handler: F) -> Result<Worker>
    where
        F: Fn(Arc<Work>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Reply, Failure>> + Send,
    {
        let producer = client.producer(ProducerConfig::default()).await?;
        let shared = Arc::new((handler, producer));
        let answer = move |work: Arc<Work>| {
            let shared = Arc::clone(&shared);
            async move {
                let (handler, producer) = shared.as_ref();
                match handler(Arc::clone(&work)).await {
                    Ok(reply) => send_reply(producer, &work, reply).await,
                    Err(Failure::Permanent(cause)) => {
                        let refusal = Reply {
                            value: None,
                            headers: vec![headers::new(REFUSED, cause.clone())],
                        };
                        send_reply(producer, &work, refusal).await?;
                        Err(Failure::Permanent(cause))
                    }
                    Err(failure) => Err(failure),
                }
            }
        };
        Worker::start(client, config, answer).await
    }
}

/// Sends a reply to the topic and partition that the request names. Does nothing if it names none.
async fn send_reply(producer: &Producer, work: &Work, reply: Reply) -> Result<(), Failure> {
    let request_headers = &work.record.headers;
    let (Some(topic), Some(partition), Some(id)) = (
        headers::text(request_headers, REPLY_TOPIC),
        headers::text(request_headers, REPLY_PARTITION)
            .and_then(|partition| partition.parse().ok()),
        headers::text(request_headers, CORRELATION_ID),
    ) else {
        return Ok(());
    };
    let mut headers = reply.headers;
    headers.push(headers::new(
        CORRELATION_ID,
        Bytes::copy_from_slice(id.as_bytes()),
    ));
    let headers = borrow_headers(&headers);
    let record = Record {
        value: reply.value.as_ref().map(Payload::from),
        ..Record::new(topic).partition(partition).headers(&headers)
    };
    match producer.send(record).await {
        Err(error) if error.is_retryable() => Err(error.into()),
        // For example, the reply topic does not exist. The requester cannot be notified.
        Err(error) => {
            tracing::warn!(topic, partition, %error, "a reply could not be sent");
            Ok(())
        }
        Ok(_) => Ok(()),
    }
}
