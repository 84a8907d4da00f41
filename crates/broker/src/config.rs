//! The configuration of a node.

use std::{net::SocketAddr, num::NonZeroU64, path::PathBuf, time::Duration};

use quipu_auth::{SecretString, TokenRules};
use quipu_bucket::SecretsKey;
use quipu_health::EventLog;
use quipu_metadata::{FEATURE_LEVEL, NodeAddress};
use quipu_model::{NodeId, acl::Principal};
use quipu_node::{MeasureSpace, Space};
use quipu_storage::StoreConfig;
use quipu_transport::{ListenerProtocol, tls::TlsConfig};

/// The cluster that a node belongs to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Membership {
    /// The node forms a cluster of its own.
    #[default]
    SingleNode,
    /// The node is an initial voter of the cluster metadata. The list contains all initial voters,
    /// including this node.
    Voters(Vec<NodeAddress>),
    /// The node joins an existing cluster. The list contains the addresses (`host:port`) of some of
    /// its members.
    Join(Vec<String>),
}

/// The configuration of a node. [`BrokerConfig::new`] sets defaults for all fields that it does not
/// take as arguments.
#[derive(Clone, Debug)]
pub struct BrokerConfig {
    /// The id of this node in the cluster.
    pub node_id: NodeId,
    /// The cluster to join. After the node has joined, the data directory determines the cluster,
    /// and this setting has no effect.
    pub membership: Membership,
    /// Further addresses at which an initial voter looks for its cluster. It forms a new one only
    /// if none of them knows one.
    pub further_seeds: Vec<String>,
    /// The rack of the node. The replicas of a partition are spread over the racks. Empty if
    /// unknown.
    pub rack: String,
    /// The data directory. It is created if it does not exist.
    pub data_dir: PathBuf,
    /// Further data directories, usually one for each disk. A node that has used one needs it at
    /// each start.
    pub further_data_dirs: Vec<PathBuf>,
    /// The directory to which the write-ahead logs move. `None` leaves them where they are.
    pub wal_dir: Option<PathBuf>,
    /// The address of the gRPC listener. With port 0, the system selects a free port, which
    /// [`Broker::addresses`](crate::Broker::addresses) returns.
    pub grpc_listen: SocketAddr,
    /// The address of the HTTP listener for metrics and health checks.
    pub http_listen: SocketAddr,
    /// The `host:port` at which clients reach the gRPC listener. `None` means the listener's own
    /// address.
    pub advertised_grpc: Option<String>,
    /// The `host:port` at which Kafka clients reach this node. `None` if it does not serve Kafka
    /// clients.
    pub advertised_kafka: Option<String>,
    /// The named listeners for Kafka clients. The first one has the address `advertised_kafka`.
    pub kafka_listeners: Vec<ListenerConfig>,
    /// The gRPC listeners beside `grpc_listen`. They serve only clients.
    pub further_grpc_listeners: Vec<ListenerConfig>,
    /// Whether a node with an empty data directory takes a new id if the cluster knows its own.
    pub rejoin: bool,
    /// The feature level that the node registers. [`Broker::start`](crate::Broker::start) lowers it
    /// to the value of `QUIPU_HOLD_FEATURE_LEVEL`.
    pub feature_level: u32,
    /// The number of partitions of a new topic if neither the client nor the cluster sets it.
    pub default_partitions: u32,
    /// The maximum number of bytes that clients may use: one half for fetch responses, three
    /// eighths for produce requests, and one eighth for the metadata and assignments of group
    /// members. In addition, incomplete gRPC messages, and the messages to and from each other
    /// broker, may use an eighth of this number each, and the cache for the bucket a quarter.
    pub memory_bytes: usize,
    /// The maximum number of gRPC client connections. Requests on further connections fail with a
    /// retryable overload error. Connections of other brokers do not count.
    pub max_connections: usize,
    /// The maximum rate, in bytes per second, at which this node sends older records to replicas
    /// that are catching up. By default, only the pace of the disks limits it.
    pub catch_up_rate: NonZeroU64,
    /// Whether a console is attached after the start. Its requests wait until then.
    pub has_console: bool,
    /// How long a shutdown waits for in-flight requests.
    pub shutdown_grace: Duration,
    /// The interval at which the retention of each partition is checked.
    pub retention_interval: Duration,
    /// The configuration of the storage.
    pub store: StoreConfig,
    /// Measures the volumes, for the health, the balance and the eviction.
    pub measure_space: MeasureSpace,
    /// The bucket that the node gives its cluster if the cluster has none.
    pub first_bucket: Option<String>,
    /// Encrypts the credentials in restore points. Without it, restore points have none.
    pub bucket_key: Option<SecretsKey>,
    /// The recent warnings and errors that clients can request. The node only reads this log. The
    /// program that starts the node must fill it.
    pub events: EventLog,
    /// The commit of the program that starts the node, for the log and the metrics. A constant in
    /// this crate would rebuild it for each commit.
    pub commit: Option<&'static str>,
    /// `None` makes the node insecure: it uses plaintext and allows every client everything.
    pub security: Option<SecurityConfig>,
}

impl BrokerConfig {
    /// Creates a configuration with default settings.
    pub fn new(
        node_id: NodeId,
        data_dir: PathBuf,
        grpc_listen: SocketAddr,
        http_listen: SocketAddr,
    ) -> Self {
        Self {
            node_id,
            membership: Membership::SingleNode,
            further_seeds: Vec::new(),
            rack: String::new(),
            data_dir,
            further_data_dirs: Vec::new(),
            wal_dir: None,
            grpc_listen,
            http_listen,
            advertised_grpc: None,
            advertised_kafka: None,
            kafka_listeners: Vec::new(),
            further_grpc_listeners: Vec::new(),
            rejoin: false,
            feature_level: FEATURE_LEVEL,
            default_partitions: 1,
            memory_bytes: 512 << 20,
            max_connections: 10_000,
            catch_up_rate: NonZeroU64::MAX,
            has_console: false,
            shutdown_grace: Duration::from_secs(10),
            retention_interval: Duration::from_secs(30),
            store: StoreConfig::default(),
            measure_space: Space::of,
            first_bucket: None,
            bucket_key: None,
            events: EventLog::default(),
            commit: None,
            security: None,
        }
    }

    /// Makes the node quick to start, small on disk, and independent of how full that disk is.
    pub fn fit_to_tests(&mut self) {
        // A node fills each file of its write-ahead log with zeros before it uses the file.
        self.store.wal_file_bytes = 4 << 20;
        self.store.checkpoint_bytes = 4 * self.store.wal_file_bytes;
        self.measure_space = Space::for_tests;
    }

    /// Returns the addresses at which the node looks for its cluster.
    pub(crate) fn seeds(&self) -> Vec<String> {
        let mut seeds = self.further_seeds.clone();
        match &self.membership {
            Membership::SingleNode => {}
            Membership::Join(members) => seeds.extend_from_slice(members),
            Membership::Voters(voters) => {
                seeds.retain(|seed| voters.iter().all(|it| it.address != *seed));
                let others = voters.iter().filter(|it| it.id != self.node_id);
                seeds.extend(others.map(|it| it.address.clone()));
            }
        }
        seeds.sort_unstable();
        seeds.dedup();
        seeds
    }

    pub(crate) fn data_dirs(&self) -> impl Iterator<Item = &PathBuf> {
        [&self.data_dir].into_iter().chain(&self.further_data_dirs)
    }

    /// Returns all directories to which the node writes.
    pub(crate) fn directories(&self) -> impl Iterator<Item = &PathBuf> {
        self.data_dirs().chain(&self.wal_dir)
    }
}

/// A named listener. Its clients receive the addresses of the other nodes' listeners with its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenerConfig {
    /// The name in capitals.
    pub name: String,
    pub address: SocketAddr,
    /// The `host:port` at which clients reach the listener. `None` means its own address.
    pub advertised: Option<String>,
    /// `None` accepts all kinds of credentials, like a listener without a name.
    pub protocol: Option<ListenerProtocol>,
    /// The directory with `tls.crt` and `tls.key`. `None` presents the certificate of the node.
    pub certs_dir: Option<PathBuf>,
}

impl ListenerConfig {
    pub fn advertised(&self) -> String {
        self.advertised
            .clone()
            .unwrap_or_else(|| reachable_address(self.address))
    }
}

/// Returns the address at which clients reach a listener. For a listener on all addresses, the host
/// is `localhost`.
pub(crate) fn reachable_address(listening: SocketAddr) -> String {
    match listening.ip().is_unspecified() {
        true => format!("localhost:{}", listening.port()),
        false => listening.to_string(),
    }
}

/// The settings of a node that encrypts, authenticates and authorizes.
#[derive(Clone, Debug)]
pub struct SecurityConfig {
    pub tls: TlsConfig,
    pub enforcement: Enforcement,
    /// The users that need no ACLs. A client cannot authenticate as a super user with a token.
    pub super_users: Vec<Principal>,
    /// The time after which a Kafka client must repeat its SASL authentication.
    pub max_session: Option<Duration>,
    /// The first password of the user `admin`. It applies only if this node forms the cluster.
    pub admin_password: Option<SecretString>,
    /// `None` if the node accepts no tokens.
    pub oidc: Option<OidcConfig>,
}

impl SecurityConfig {
    /// Creates settings that enforce the ACLs, with `admin` as the super user.
    pub fn new(tls: TlsConfig) -> Self {
        Self {
            tls,
            enforcement: Enforcement::Enforce,
            super_users: vec![Principal::admin()],
            max_session: None,
            admin_password: None,
            oidc: None,
        }
    }
}

/// The treatment of requests that the ACLs do not allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Enforcement {
    /// The node refuses them.
    Enforce,
    /// The node serves and logs them, and accepts clients without credentials. For migrations.
    Log,
}

/// The identity provider whose tokens the node accepts.
#[derive(Clone, Debug)]
pub struct OidcConfig {
    pub rules: TokenRules,
    pub keys: KeySource,
}

/// The location of a JSON Web Key Set.
#[derive(Clone, Debug)]
pub enum KeySource {
    File(PathBuf),
    /// An `https` URL.
    Url(String),
}
