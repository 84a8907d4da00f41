//! The state that all parts of a client share: connections, known brokers and cached metadata.

use std::{
    collections::HashMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use quipu_proto::v1::{
    self, DescribeTopicRequest, groups_client::GroupsClient, queue_client::QueueClient,
};
use tokio::{sync::oneshot, time::Instant};
use tonic::metadata::{Ascii, MetadataValue};

use crate::{
    ClientConfig,
    broker_channel::{BrokerChannel, ClusterId, Line},
    connection_events::Reachability,
    dial::{CONNECTION_WINDOW_BYTES, Dial, Link, Patience, Silence},
    duration::bounded,
    error::{Error, ErrorKind, Result},
    rpc::{self, bundles::Bundles, log_streams::MAX_MESSAGE_BYTES},
    topics::CachedTopic,
};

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
    pub(crate) reachability: Arc<Reachability>,
    channels: Mutex<HashMap<(String, Patience), SharedChannel>>,
    pub(crate) bundles: Bundles,
    silences: Mutex<HashMap<String, Arc<Silence>>>,
    /// How long one of several brokers may take to describe a topic. It grows while all are slow.
    pub(crate) lookup_timeout: Mutex<Duration>,
    pub(super) topics: Mutex<HashMap<Box<str>, CachedTopic>>,
    /// The addresses that brokers returned and that are not configured.
    discovered: Mutex<Vec<String>>,
    /// The index of the broker to try first: usually the last one that responded.
    preferred_broker: AtomicUsize,
    /// See [`Client::set_rack`](crate::Client::set_rack).
    pub(crate) rack: Mutex<String>,
}

struct SharedChannel {
    channel: BrokerChannel,
    /// Closed when the runtime that drives the channel has ended. A client can outlive it.
    runtime: oneshot::Sender<()>,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster")
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}

/// Responses can be large: a node may coordinate many groups, and a group may read many partitions.
pub(crate) fn groups_client(channel: BrokerChannel) -> GroupsClient<BrokerChannel> {
    GroupsClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

pub(crate) fn queue_client(channel: BrokerChannel) -> QueueClient<BrokerChannel> {
    // A response can have 1 MiB of other messages before the largest record.
    QueueClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES + (2 << 20))
}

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
            reachability: Arc::new(Reachability::new()),
            channels: Mutex::default(),
            bundles: Bundles::default(),
            silences: Mutex::default(),
            lookup_timeout: Mutex::new(LOOKUP_TIMEOUT),
            topics: Mutex::default(),
            discovered: Mutex::default(),
            preferred_broker: AtomicUsize::new(0),
            rack: Mutex::default(),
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
        self.dial_with_window(address, CONNECTION_WINDOW_BYTES)
    }

    /// Like [`Cluster::dial`]. The broker may send `bytes` before the client reads them.
    pub(crate) fn dial_with_window(&self, address: &str, bytes: u32) -> Result<BrokerChannel> {
        self.open(address, bytes, Patience::KeepAlive)
    }

    fn open(&self, address: &str, window_bytes: u32, patience: Patience) -> Result<BrokerChannel> {
        let silence = Arc::clone(self.silences.lock().entry(address.to_owned()).or_default());
        let (dial, target) = (Arc::clone(&self.dial), address.to_owned());
        let dial = move || {
            let link = Link {
                window_bytes,
                patience,
                silence: Arc::clone(&silence),
            };
            dial(&target, link)
        };
        Ok(BrokerChannel {
            line: Line::open(dial)?,
            address: address.into(),
            reachability: Arc::clone(&self.reachability),
            cluster_id: Arc::clone(&self.cluster_id),
            credentials: self.config.credentials.clone(),
        })
    }

    /// Returns the connection to `address` that all short calls with this patience share.
    pub(crate) fn channel(&self, address: &str, patience: Patience) -> Result<BrokerChannel> {
        let key = (address.to_owned(), patience);
        let mut channels = self.channels.lock();
        if let Some(shared) = channels.get(&key).filter(|it| !it.runtime.is_closed()) {
            return Ok(shared.channel.clone());
        }
        let channel = self.open(address, CONNECTION_WINDOW_BYTES, patience)?;
        let (runtime, dropped) = oneshot::channel();
        tokio::spawn(dropped);
        let shared = SharedChannel {
            channel: channel.clone(),
            runtime,
        };
        channels.insert(key, shared);
        Ok(channel)
    }

    /// Makes later calls avoid a broker that has not answered a patient call, and its connection.
    pub(crate) fn give_up_on(&self, address: &str) {
        let key = (address.to_owned(), Patience::RequestTimeout);
        self.channels.lock().remove(&key);
        if let Some(index) = self.brokers().iter().position(|it| it == address) {
            self.prefer_broker(index + 1);
        }
    }

    /// The maximum time for one call, including retries.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.config.request_timeout
    }

    /// Returns the nodes of the cluster. Fails early if no broker is reachable for
    /// `unreachable_timeout`. A broker that accepts connections may only be slow.
    pub(crate) fn describe(
        &self,
        unreachable_timeout: Duration,
    ) -> BoxFuture<'_, Result<v1::DescribeClusterResponse>> {
        Box::pin(async move {
            let began = Instant::now();
            let should_retry = |error: &Error| {
                error.is_retryable()
                    && error.kind() != ErrorKind::Tls
                    && (error.kind() != ErrorKind::Unreachable
                        || began.elapsed() < unreachable_timeout
                        || self.silences.lock().values().any(|it| it.has_begun()))
            };
            let call = rpc::admin::DESCRIBE_CLUSTER.with(&v1::DescribeClusterRequest {});
            self.call_idempotent_while(self.config.request_timeout, &should_retry, &call)
                .await
        })
    }

    /// Returns the nodes that are up. They take over the work of the others.
    pub(crate) fn reached_nodes(&self) -> BoxFuture<'_, Result<Vec<v1::Node>>> {
        Box::pin(async move {
            let v1::DescribeClusterResponse {
                mut nodes, states, ..
            } = self.describe(self.config.request_timeout).await?;
            let is_reached = |id| states.iter().any(|state| state.id == id && state.reached);
            nodes.retain(|node| is_reached(node.id) && !node.address.is_empty());
            Ok(nodes)
        })
    }

    /// Requests the description of a topic from any broker that knows it.
    pub(crate) async fn describe_topic(&self, topic: &str) -> Result<v1::DescribeTopicResponse> {
        self.call_where_known(&describe_call(topic)).await
    }

    /// Requests a node's description of a topic. If other brokers are known, the node has only
    /// `time` to respond.
    pub(crate) async fn describe_at(
        &self,
        address: &str,
        topic: &str,
        time: Duration,
    ) -> Result<v1::DescribeTopicResponse> {
        let broker_timeout = match self.brokers().len() {
            0 | 1 => self.config.request_timeout,
            _ => self.config.request_timeout.min(time),
        };
        self.call_at(
            address,
            Instant::now() + broker_timeout,
            &describe_call(topic),
        )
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

fn describe_call(topic: &str) -> rpc::Call<v1::DescribeTopicResponse> {
    let name = topic.to_owned();
    rpc::admin::DESCRIBE_TOPIC.with(&DescribeTopicRequest { name, local: true })
}
