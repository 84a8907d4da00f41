//! The state that all parts of a client share: connections, known brokers and cached metadata.

use std::{
    collections::HashMap,
    fmt,
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use quipu_model::TopicConfig;
use quipu_proto::v1::{
    self, DescribeTopicRequest, admin_client::AdminClient, groups_client::GroupsClient,
    log_client::LogClient, queue_client::QueueClient, transactions_client::TransactionsClient,
};
use tokio::time::{Instant, timeout_at};
use tonic::{
    Status,
    metadata::{Ascii, MetadataValue},
};

use crate::{
    ClientConfig,
    broker_channel::{BrokerChannel, ClusterId},
    dial::Dial,
    duration::bounded,
    error::{Error, ErrorKind, ErrorReason, Outcome, Result},
    retry::{is_safe_to_retry, is_transient, retry},
    topics::CachedTopic,
};

/// The largest message that the client accepts from a broker: the largest batch that a topic may
/// allow, and 64 KiB for the fields around it.
pub(crate) const MAX_MESSAGE_BYTES: usize =
    TopicConfig::MAX_MESSAGE_BYTES_LIMIT as usize + (64 << 10);

/// The queue service accepts requests of 1 MiB. This leaves 4 KiB for the names in a request.
pub(crate) const MAX_QUEUE_PAYLOAD_BYTES: usize = 1020 << 10;

/// How long the client waits for a new leader. This is longer than any election.
pub(crate) const LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a broker may take to answer an idempotent call before the client tries another one.
pub(crate) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of brokers that the client remembers in addition to the configured ones.
const MAX_DISCOVERED_BROKERS: usize = 32;
/// The maximum number of brokers that the client tries in one attempt of a call.
const MAX_BROKERS_TRIED: usize = 8;

/// The metadata key of the client id.
const CLIENT_ID: &str = "quipu-client-id";
const MAX_CLIENT_ID_BYTES: usize = 255;

pub(crate) struct Cluster {
    config: ClientConfig,
    client_id: MetadataValue<Ascii>,
    dial: Dial,
    cluster_id: ClusterId,
    channels: Mutex<HashMap<String, BrokerChannel>>,
    pub(super) topics: Mutex<HashMap<Box<str>, CachedTopic>>,
    /// The addresses that brokers returned and that are not configured.
    discovered: Mutex<Vec<String>>,
    /// The index of the broker to try first: usually the last one that responded.
    preferred_broker: AtomicUsize,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster")
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}

pub(crate) fn log_client(channel: BrokerChannel) -> LogClient<BrokerChannel> {
    LogClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

/// Responses can be large: a node may coordinate many groups, and a group may read many partitions.
pub(crate) fn groups_client(channel: BrokerChannel) -> GroupsClient<BrokerChannel> {
    GroupsClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

pub(crate) fn transactions_client(channel: BrokerChannel) -> TransactionsClient<BrokerChannel> {
    TransactionsClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

pub(crate) fn queue_client(channel: BrokerChannel) -> QueueClient<BrokerChannel> {
    // A response can have 1 MiB of other messages before the largest record.
    QueueClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES + (2 << 20))
}

/// Calls `$method` of the queue service through `$retry`, one of the `call_` methods of `Cluster`.
macro_rules! call_queue {
    ($cluster:expr, $retry:ident, $method:ident, $request:expr) => {{
        let call = |channel| {
            let request = $cluster.with_client_id($request.clone());
            async move {
                $crate::cluster::queue_client(channel)
                    .$method(request)
                    .await
            }
        };
        $cluster.$retry(call).await
    }};
}
pub(crate) use call_queue;

impl Cluster {
    /// # Errors
    /// Returns an error if the client id is invalid.
    pub(crate) fn new(config: ClientConfig, dial: Dial) -> Result<Self> {
        Ok(Self {
            client_id: client_id_value(&config.client_id)?,
            config: ClientConfig {
                request_timeout: bounded(config.request_timeout),
                ..config
            },
            dial,
            cluster_id: ClusterId::default(),
            channels: Mutex::default(),
            topics: Mutex::default(),
            discovered: Mutex::default(),
            preferred_broker: AtomicUsize::new(0),
        })
    }

    pub(crate) fn client_id(&self) -> &str {
        &self.config.client_id
    }

    /// Wraps a message in a request that contains the client id, for quotas.
    pub(crate) fn with_client_id<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if !self.client_id.is_empty() {
            let name = self.client_id.clone();
            request.metadata_mut().insert(CLIENT_ID, name);
        }
        request
    }

    /// Returns all known brokers, the configured ones first.
    pub(crate) fn brokers(&self) -> Vec<String> {
        let discovered = self.discovered.lock();
        self.config
            .brokers
            .iter()
            .chain(&*discovered)
            .cloned()
            .collect()
    }

    /// Remembers brokers from responses, so that the client keeps working after the configured ones
    /// are replaced.
    pub(crate) fn add_discovered<'a>(&self, addresses: impl Iterator<Item = &'a str>) {
        let mut discovered = self.discovered.lock();
        for address in addresses {
            let known = self.config.brokers.iter().chain(&*discovered);
            if !known.into_iter().any(|known| known == address) {
                if discovered.len() >= MAX_DISCOVERED_BROKERS {
                    discovered.remove(0);
                }
                discovered.push(address.to_owned());
            }
        }
    }

    /// Returns the brokers to try, in order, each with its index among all known brokers.
    pub(crate) fn brokers_to_try(&self) -> Vec<(usize, String)> {
        let mut brokers: Vec<_> = self.brokers().into_iter().enumerate().collect();
        let preferred_broker = self.preferred_broker.load(Ordering::Relaxed) % brokers.len().max(1);
        brokers.rotate_left(preferred_broker);
        brokers.truncate(MAX_BROKERS_TRIED);
        brokers
    }

    /// Makes the broker with this index the first one to try.
    pub(crate) fn prefer_broker(&self, index: usize) {
        self.preferred_broker.store(index, Ordering::Relaxed);
    }

    /// Opens a separate connection. Streams use it, because their unread bytes would block other
    /// calls on a shared connection.
    pub(crate) fn dial(&self, address: &str) -> Result<BrokerChannel> {
        Ok(BrokerChannel {
            channel: (self.dial)(address)?,
            cluster_id: Arc::clone(&self.cluster_id),
            credentials: self.config.credentials.clone(),
        })
    }

    /// Returns the connection to `address` that all short calls share.
    pub(crate) fn channel(&self, address: &str) -> Result<BrokerChannel> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        let channel = self.dial(address)?;
        channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }

    /// The maximum time for one call, including retries.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.config.request_timeout
    }

    /// Calls one node, which must respond before the deadline.
    pub(crate) async fn call_at<T, F>(
        &self,
        address: &str,
        deadline: Instant,
        call: impl FnOnce(BrokerChannel) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let channel = self.channel(address)?;
        let began = Instant::now();
        match timeout_at(deadline, call(channel)).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(Error::from_status(address, &status)),
            Err(_) => Err(Error::no_response(address, began.elapsed())),
        }
    }

    /// Makes a call that must not be repeated after an indefinite error.
    ///
    /// Any broker accepts the call or redirects it. The client retries it until the request
    /// timeout, but only after definite errors.
    pub(crate) async fn call_non_idempotent<T, F>(
        &self,
        call: impl Fn(BrokerChannel) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let time = self.config.request_timeout;
        let should_retry = |error: &Error| is_safe_to_retry(error) && is_transient(error);
        retry(time, should_retry, |attempt| {
            self.try_brokers(attempt.deadline, time, is_safe_to_retry, &call)
        })
        .await
    }

    /// Makes a call that can safely be repeated, on any broker that responds. It is retried until
    /// the request timeout.
    pub(crate) async fn call_idempotent<T, F>(&self, call: impl Fn(BrokerChannel) -> F) -> Result<T>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let time = self.config.request_timeout;
        self.call_idempotent_while(time, is_transient, call).await
    }

    /// Like [`Cluster::call_idempotent`], with another time limit and another condition for
    /// retries.
    pub(crate) async fn call_idempotent_while<T, F>(
        &self,
        time: Duration,
        should_retry: impl Fn(&Error) -> bool,
        call: impl Fn(BrokerChannel) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        self.call_any(time, should_retry, Error::is_retryable, call)
            .await
    }

    /// Calls one broker after another while `should_try_next` returns `true` for the error. Repeats
    /// the whole pass while `should_retry` returns `true`.
    async fn call_any<T, F>(
        &self,
        time: Duration,
        should_retry: impl Fn(&Error) -> bool,
        should_try_next: impl Fn(&Error) -> bool,
        call: impl Fn(BrokerChannel) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let began = Instant::now();
        retry(time, should_retry, |attempt| {
            // Increase the timeout with each attempt, in case all brokers are slow.
            let broker_timeout = LOOKUP_TIMEOUT.max(began.elapsed());
            self.try_brokers(attempt.deadline, broker_timeout, &should_try_next, &call)
        })
        .await
    }

    /// Tries one broker after another. If one of them redirects the call to another node, the
    /// result of that node is final. If there are several brokers, each may take at most
    /// `broker_timeout`.
    async fn try_brokers<T, F>(
        &self,
        deadline: Instant,
        broker_timeout: Duration,
        should_try_next: impl Fn(&Error) -> bool,
        call: &impl Fn(BrokerChannel) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let brokers = self.brokers_to_try();
        let is_single = brokers.len() == 1;
        let mut best_error: Option<Error> = None;
        let mut outcome = Outcome::Definite;
        for (index, address) in brokers {
            // Start with this broker next time, to skip those that did not respond.
            self.prefer_broker(index);
            let broker_deadline = match is_single {
                true => deadline,
                false => deadline.min(Instant::now() + broker_timeout),
            };
            let error = match self.call_at(&address, broker_deadline, call).await {
                Ok(response) => return Ok(response),
                Err(error) => error.after(outcome),
            };
            outcome = error.outcome();
            if let Some(leader) = error.leader() {
                return self
                    .call_at(leader, deadline, call)
                    .await
                    .map_err(|error| error.after(outcome));
            }
            // Another address may still lead to the client's cluster.
            if !should_try_next(&error) && !error.is(ErrorReason::OtherCluster) {
                return Err(error);
            }
            // An error that a broker returned is more informative than a failed connection.
            let is_better = match (best_error.as_ref().map(Error::kind), error.kind()) {
                (None, _) | (_, ErrorKind::Broker(_)) => true,
                (Some(ErrorKind::Broker(_)), _) => false,
                (Some(_), kind) => kind == ErrorKind::Tls,
            };
            if is_better {
                best_error = Some(error);
            }
        }
        let error = best_error.unwrap_or_else(|| Error::invalid("no broker address was given"));
        Err(error.after(outcome))
    }

    /// Returns the nodes of the cluster. Fails early if no broker is reachable for
    /// `unreachable_timeout`.
    pub(crate) async fn describe(
        &self,
        unreachable_timeout: Duration,
    ) -> Result<v1::DescribeClusterResponse> {
        let began = Instant::now();
        let should_retry = |error: &Error| {
            error.is_retryable()
                && error.kind() != ErrorKind::Tls
                && (error.kind() != ErrorKind::Unreachable || began.elapsed() < unreachable_timeout)
        };
        let call = |channel| async move {
            let request = v1::DescribeClusterRequest {};
            AdminClient::new(channel).describe_cluster(request).await
        };
        self.call_idempotent_while(self.config.request_timeout, should_retry, call)
            .await
    }

    /// Returns the nodes that are up. They take over the work of the others.
    pub(crate) async fn reached_nodes(&self) -> Result<Vec<v1::Node>> {
        let v1::DescribeClusterResponse {
            mut nodes, states, ..
        } = self.describe(self.config.request_timeout).await?;
        let is_reached = |id| states.iter().any(|state| state.id == id && state.reached);
        nodes.retain(|node| is_reached(node.id) && !node.address.is_empty());
        Ok(nodes)
    }

    /// Like [`Cluster::call_idempotent`]. A broker may not know a new topic or queue yet, so it
    /// counts as missing only if no broker knows it.
    pub(crate) async fn call_where_known<T, F>(
        &self,
        call: impl Fn(BrokerChannel) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let should_try_next = |error: &Error| error.is_retryable() || error.is_unknown_resource();
        let time = self.config.request_timeout;
        self.call_any(time, is_transient, should_try_next, call)
            .await
    }

    /// Requests the description of a topic from any broker that knows it.
    pub(crate) async fn describe_topic(&self, topic: &str) -> Result<v1::DescribeTopicResponse> {
        self.call_where_known(|channel| describe(channel, topic.to_owned()))
            .await
    }

    /// Requests a node's description of a topic. If other brokers are known, the node has only
    /// [`LOOKUP_TIMEOUT`] to respond.
    pub(crate) async fn describe_at(
        &self,
        address: &str,
        topic: &str,
    ) -> Result<v1::DescribeTopicResponse> {
        let broker_timeout = match self.brokers().len() {
            0 | 1 => self.config.request_timeout,
            _ => self.config.request_timeout.min(LOOKUP_TIMEOUT),
        };
        self.call_at(address, Instant::now() + broker_timeout, |channel| {
            describe(channel, topic.to_owned())
        })
        .await
    }
}

fn client_id_value(client_id: &str) -> Result<MetadataValue<Ascii>> {
    let is_visible = client_id.bytes().all(|byte| byte.is_ascii_graphic());
    if !is_visible || client_id.len() > MAX_CLIENT_ID_BYTES {
        return Err(Error::invalid(format_args!(
            "invalid client id {client_id:?}: use at most {MAX_CLIENT_ID_BYTES} visible ASCII characters"
        )));
    }
    MetadataValue::try_from(client_id)
        .map_err(|error| Error::invalid(format_args!("invalid client id {client_id:?}: {error}")))
}

async fn describe(
    channel: BrokerChannel,
    name: String,
) -> Result<tonic::Response<v1::DescribeTopicResponse>, Status> {
    let request = DescribeTopicRequest { name };
    AdminClient::new(channel).describe_topic(request).await
}
