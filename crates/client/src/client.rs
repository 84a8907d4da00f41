//! The entry point: connects to a cluster and creates producers, consumers and admin clients.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use quipu_model::ProducerId;
use tonic::transport::Channel;

use crate::{
    Access, Admin, ClientConfig, ConnectionEvents, Consumer, ConsumerConfig, GroupConfig,
    GroupConsumer, Monitor, Producer, ProducerConfig, Result, SequencedProducer,
    TransactionalProducer, TransactionalProducerConfig, Transactions,
    cluster::Cluster,
    dial::{Dial, dial_tcp},
    error::{Error, ErrorKind},
    producer::identity,
    wrong_port::{self, OtherPort},
};

/// How long [`Client::connect`] retries while no broker is reachable. This is long enough for a
/// broker to restart, and short enough to report a mistyped address soon.
const INITIAL_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// A connection to a cluster, from which producers, consumers and admin clients are created.
///
/// A client is cheap to clone. Clones share their connections and cached metadata, so an
/// application needs one client per cluster.
///
/// # Example
///
/// ```
/// use quipu_client::{Client, ClientConfig};
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let cluster = quipu_testing::TestCluster::start(1).await?;
/// # let brokers: &str = &cluster.brokers();
/// // `brokers` is a list such as "host1:9093,host2:9093".
/// let mut config = ClientConfig::new(brokers);
/// config.client_id = "billing".to_owned();
/// let client = Client::connect(config).await?;
/// assert_eq!(client.admin().describe_cluster().await?.nodes.len(), 1);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Client {
    cluster: Arc<Cluster>,
}

impl Client {
    /// Connects to a cluster. `config` is an address such as `"host:9093"`, or a [`ClientConfig`].
    ///
    /// # Errors
    /// Returns an error if a setting or a file is invalid, if the TLS handshake or the
    /// authentication fails, or if all addresses refuse connections or are unknown for 3 s. An
    /// address that is silent has [`ClientConfig::request_timeout`] to respond.
    pub async fn connect(config: impl Into<ClientConfig>) -> Result<Self> {
        Self::connect_tcp(config.into()).await
    }

    fn connect_tcp(config: ClientConfig) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            // The scheme would count as the host. The rest of a URL can have a password.
            if let Some((scheme, _)) = config.brokers.iter().find_map(|it| it.split_once("://")) {
                return Err(Error::invalid(format_args!(
                    "a broker address is a URL with the scheme {scheme:?}: use host:port of the gRPC listener, by default port {}",
                    ClientConfig::DEFAULT_PORT
                )));
            }
            let client = Self::from_dial(config.clone(), dial_tcp(&config))?;
            // Later, the client retries if a file or a token is unavailable.
            if let Some(tls) = &config.tls {
                tls.load().await?;
            }
            if let Some(credentials) = &config.credentials {
                credentials.authorization().await?;
            }
            let described = match client.cluster.describe(INITIAL_CONNECT_TIMEOUT).await {
                Ok(described) => described,
                Err(error) => return Err(Self::explain_connect_error(&config, error).await),
            };
            let nodes = described.nodes.iter().map(|node| node.address.as_str());
            client
                .cluster
                .add_discovered(nodes.filter(|address| !address.is_empty()));
            Ok(client)
        })
    }

    /// Returns a more helpful error if one of the addresses belongs to a listener other than gRPC.
    async fn explain_connect_error(config: &ClientConfig, error: Error) -> Error {
        if matches!(error.kind(), ErrorKind::Broker(_) | ErrorKind::Tls) {
            return error;
        }
        for address in &config.brokers {
            let purpose = match wrong_port::probe(address).await {
                Some(OtherPort::Kafka) => "for Kafka clients",
                Some(OtherPort::Http) => "for HTTP",
                Some(OtherPort::Redis) => "for Redis clients",
                Some(OtherPort::Amqp) => "for AMQP clients",
                None => continue,
            };
            return Error::invalid(format_args!(
                "{address} is a port {purpose}: use the broker's gRPC port, by default {}",
                ClientConfig::DEFAULT_PORT
            ));
        }
        error
    }

    /// Creates a client that opens its connections with `dial`, which receives `host:port`.
    ///
    /// Use this for proxies and in-memory transports. A channel must reconnect by itself after
    /// its connection breaks, as those of tonic do. [`ClientConfig::connect_timeout`] and
    /// [`ClientConfig::keep_alive_interval`] have no effect: configure both on the channels. Unlike
    /// [`Client::connect`], this function does not check whether a broker is reachable.
    ///
    /// # Errors
    /// Returns an error if the configuration contains no broker address, an invalid client id, TLS
    /// settings or credentials. The client cannot know whether these channels are encrypted.
    pub fn with_channels(
        config: impl Into<ClientConfig>,
        dial: impl Fn(&str) -> Channel + Send + Sync + 'static,
    ) -> Result<Self> {
        let config = config.into();
        if config.tls.is_some() {
            return Err(Error::invalid(
                "TLS settings do not apply to custom channels: use Client::connect",
            ));
        }
        Self::from_dial(config, Arc::new(move |address, _| Ok(dial(address))))
    }

    fn from_dial(config: ClientConfig, dial: Dial) -> Result<Self> {
        if config.brokers.is_empty() {
            return Err(Error::invalid("no broker address was given: use host:port"));
        }
        if config.credentials.is_some() && config.tls.is_none() {
            return Err(Error::invalid(
                "passwords and tokens require TLS: give the client the ca.crt of the cluster",
            ));
        }
        let cluster = Arc::new(Cluster::new(config, dial)?);
        Ok(Self { cluster })
    }

    /// Creates a [`Producer`].
    ///
    /// An idempotent producer, which is the default, requests its producer id from a broker first.
    ///
    /// # Errors
    /// Returns an error if the configuration is invalid, or if no broker assigns a producer id
    /// within [`ProducerConfig::delivery_timeout`].
    pub async fn producer(&self, config: ProducerConfig) -> Result<Producer> {
        Producer::start(Arc::clone(&self.cluster), config).await
    }

    /// Creates a [`TransactionalProducer`]. This fences all earlier producers with the same
    /// transactional id, and aborts their open transaction.
    ///
    /// The id has 1 to 1,024 bytes. Give each instance of an application its own id, and keep it
    /// across restarts.
    ///
    /// # Errors
    /// Returns an error if the id or the configuration is invalid, or if no coordinator responds
    /// within [`ClientConfig::request_timeout`].
    pub async fn transactional_producer(
        &self,
        transactional_id: &str,
        config: TransactionalProducerConfig,
    ) -> Result<TransactionalProducer> {
        TransactionalProducer::start(self.cluster(), transactional_id, config).await
    }

    /// Returns a client that lists, describes and aborts transactions.
    pub fn transactions(&self) -> Transactions {
        Transactions::new(self.cluster())
    }

    /// Requests a new producer id for a [`SequencedProducer`]. The caller stores the id.
    ///
    /// # Errors
    /// Returns an error if no broker assigns an id within [`ClientConfig::request_timeout`].
    pub async fn new_producer_id(&self) -> Result<ProducerId> {
        let time = self.cluster.request_timeout();
        Ok(identity::init(&self.cluster, time).await?.id)
    }

    /// Creates a [`SequencedProducer`] for one partition. `id` comes from
    /// [`Client::new_producer_id`].
    pub fn sequenced_producer(
        &self,
        topic: &str,
        partition: u32,
        id: ProducerId,
    ) -> SequencedProducer {
        SequencedProducer::new(Arc::clone(&self.cluster), topic, partition, id)
    }

    /// Creates a [`Consumer`] without partitions. Call [`Consumer::assign`] before reading.
    pub fn consumer(&self, config: ConsumerConfig) -> Consumer {
        Consumer::new(Arc::clone(&self.cluster), config)
    }

    /// Creates a [`GroupConsumer`], which joins its consumer group in the background.
    ///
    /// # Errors
    /// Returns an error if the configuration is invalid. If the group cannot be joined, the
    /// consumer returns the error instead of a record.
    pub fn group_consumer(&self, config: GroupConfig) -> Result<GroupConsumer> {
        GroupConsumer::start(Arc::clone(&self.cluster), config)
    }

    /// Returns the later events of the connections of this client and all that it creates.
    ///
    /// The client notices a change only while it uses a broker. If another broker takes over the
    /// work, the lost one may never be reported as restored.
    pub fn connection_events(&self) -> ConnectionEvents {
        self.cluster.reachability.subscribe()
    }

    pub(crate) fn cluster(&self) -> Arc<Cluster> {
        Arc::clone(&self.cluster)
    }

    /// Returns a client for users, ACLs and the history of the cluster.
    pub fn access(&self) -> Access {
        Access::new(Arc::clone(&self.cluster))
    }

    /// Returns a client for the rates, the lag and the history of the cluster.
    pub fn monitor(&self) -> Monitor {
        Monitor::new(self.cluster())
    }

    /// Makes the consumers of this client and its clones read from a replica in `rack`, if there is
    /// one. An empty name makes them read from the leaders. Open streams stay where they are.
    pub fn set_rack(&self, rack: &str) {
        rack.clone_into(&mut self.cluster.rack.lock());
    }

    /// Returns the client that shows what a change would lose, and then makes it.
    pub fn plans(&self) -> crate::Plans {
        crate::Plans {
            cluster: Arc::clone(&self.cluster),
        }
    }

    /// Returns the client for the settings, the healing and the recovery of the cluster.
    pub fn operations(&self) -> crate::Operations {
        crate::Operations {
            cluster: Arc::clone(&self.cluster),
        }
    }

    /// Returns the client of the cluster's schema registry.
    pub fn schemas(&self) -> crate::SchemaRegistry {
        crate::SchemaRegistry {
            cluster: Arc::clone(&self.cluster),
        }
    }

    /// Returns a client for topics, offsets, groups, quotas and the cluster itself.
    pub fn admin(&self) -> Admin {
        Admin::new(Arc::clone(&self.cluster))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_url_is_refused_without_its_password() {
        let connecting = Client::connect("redis://user:secret@127.0.0.1:1");
        let error = connecting.await.unwrap_err().to_string();
        assert!(error.contains("use host:port"), "{error}");
        assert!(!error.contains("secret"), "{error}");
    }
}
