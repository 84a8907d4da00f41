//! The startup of a node, from the open data directory to a registered member of its cluster.

mod admission;
mod floor;
mod upgrade;

use std::{
    collections::{HashMap, HashSet},
    io,
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use prometheus_client::metrics::counter::Counter;
use quipu_backup::Tiering;
use quipu_exchanges::Exchanges;
use quipu_health::{
    Observer,
    checks::{HealthChecker, wait_until_caught_up},
};
use quipu_keys::Keys;
use quipu_metadata::{
    BrokerError, Controller, ControllerChannel, METADATA_KEY, MetadataImage, NodeAddress, Reason,
    ReplayError, Replayer, derive_credentials,
};
use quipu_mirror::Mirrors;
use quipu_model::{NodeId, TopicConfig, acl::Principal};
use quipu_node::{Groups, Node, Reconciler, Transactions};
use quipu_proto::peer::v1::{AlterUser, RegisterNode};
use quipu_queues::Queues;
use quipu_replication::{Partition, Replicator, StartMode, stored_voters};
use quipu_schemas::Schemas;
use quipu_storage::{OpenError, PartitionDamage, Stores};
use quipu_streams::Streams;
use quipu_transport::{peer::PeerLinks, tls::TlsError};
use tokio::sync::{Notify, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::upgrade::Upgrade;
use crate::{
    access::Access,
    cluster::{
        Discovery, GrpcControllerChannel, LeadershipListener, MetadataMembers, NodeHost,
        ReassignmentController, Registration, RemovalWatcher, Verifications, follow_cluster_nodes,
        forget_unknown_partitions, renew_revisions, set_peers, stop_older_copies,
    },
    config::{BrokerConfig, ListenerConfig, Membership},
    directory_notes::NoteError,
    failure::NodeFailure,
    owners::OwnerUpkeep,
    readers::Readers,
    retention,
    upkeep::Upkeep,
};

/// The reason why a node did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("listening for {what} on {address}: {error}; give another address")]
    Listen {
        what: &'static str,
        address: SocketAddr,
        error: io::Error,
    },
    #[error("data directory {path}: {error}")]
    DataDirectory { path: PathBuf, error: io::Error },
    #[error("data directory {path}: {error}")]
    OpenOneOfSeveral { path: PathBuf, error: OpenError },
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Note(#[from] NoteError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("the cluster metadata is damaged: {0}")]
    MetadataDamaged(Arc<PartitionDamage>),
    #[error("the cluster metadata cannot be read: {0}")]
    MetadataUnreadable(String),
    #[error("the cluster metadata: {0}")]
    Metadata(#[from] BrokerError),
    #[error(
        "--voters does not include node {0}: correct --node-id, or add --join for a further node; change --voters only before the first start of a cluster"
    )]
    MissingVoter(NodeId),
    #[error("--voters lists node {0} twice")]
    DuplicateVoter(NodeId),
    #[error("{0}")]
    Refused(String),
    #[error("a startup task did not finish: {0}")]
    Interrupted(#[from] tokio::task::JoinError),
}

/// The node's membership settings.
#[derive(Debug)]
pub(crate) struct BootstrapConfig {
    node: NodeId,
    advertised: String,
    advertised_kafka: String,
    grpc_listeners: HashMap<String, String>,
    kafka_listeners: HashMap<String, String>,
    rack: String,
    /// The initial voters of the metadata partition. Empty if this node joins an existing cluster.
    pub(crate) voters: Vec<NodeAddress>,
    /// The addresses of nodes that can provide information about the cluster.
    seeds: Vec<String>,
    /// Whether the metadata in the data directory has another voter than this node.
    has_grown: bool,
    rejoin: bool,
    feature_level: u32,
}

impl BootstrapConfig {
    /// Creates the settings from the configuration and the advertised gRPC address.
    ///
    /// # Errors
    /// Returns an error if the settings contradict each other.
    pub(crate) fn new(config: &BrokerConfig, advertised: String) -> Result<Self, StartError> {
        let node = config.node_id;
        let voters = match &config.membership {
            Membership::SingleNode => {
                let alone = NodeAddress {
                    id: node,
                    address: advertised.clone(),
                };
                vec![alone]
            }
            Membership::Voters(voters) => {
                let mut seen = HashSet::new();
                if let Some(duplicate) = voters.iter().find(|voter| !seen.insert(voter.id)) {
                    return Err(StartError::DuplicateVoter(duplicate.id));
                }
                if !seen.contains(&node) {
                    return Err(StartError::MissingVoter(node));
                }
                voters.clone()
            }
            Membership::Join(_) => Vec::new(),
        };
        let by_name = |listeners: &[ListenerConfig]| {
            listeners
                .iter()
                .map(|it| (it.name.clone(), it.advertised()))
                .collect()
        };
        Ok(Self {
            node,
            grpc_listeners: by_name(&config.further_grpc_listeners),
            kafka_listeners: by_name(&config.kafka_listeners),
            advertised,
            advertised_kafka: config.advertised_kafka.clone().unwrap_or_default(),
            rack: config.rack.clone(),
            voters,
            seeds: config.seeds(),
            has_grown: false,
            rejoin: config.rejoin,
            feature_level: config.feature_level,
        })
    }

    /// Adds what the data directory knows. A cluster that this node formed alone can have grown.
    pub(crate) fn with_stored_voters(mut self, stores: &Stores) -> Self {
        let voters = stores
            .partition(METADATA_KEY)
            .map(|log| stored_voters(&log));
        self.has_grown = voters.iter().flatten().any(|it| *it != self.node);
        self
    }

    /// Whether the node starts its cluster without other nodes.
    pub(crate) fn is_single_node(&self) -> bool {
        self.voters.len() == 1 && !self.has_grown
    }

    /// Returns the initial voters of the metadata partition.
    pub(crate) fn initial_voters(&self) -> Box<[NodeId]> {
        self.voters.iter().map(|voter| voter.id).collect()
    }
}

/// The parts of a node that its startup needs.
#[derive(Debug)]
pub struct Startup {
    pub(crate) node: Arc<Node>,
    pub(crate) stores: Stores,
    pub(crate) groups: Arc<Groups>,
    pub(crate) transactions: Arc<Transactions>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) exchanges: Arc<Exchanges>,
    pub(crate) schemas: Arc<Schemas>,
    pub(crate) keys: Arc<Keys>,
    pub(crate) streams: Arc<Streams>,
    pub(crate) mirrors: Mirrors,
    pub(crate) health: Arc<HealthChecker>,
    pub(crate) access: Option<Arc<Access>>,
    pub(crate) observer: Arc<Observer>,
    pub(crate) tiering: Arc<Tiering>,
    /// Cancelled when the node stops or is removed from the cluster.
    pub(crate) serving: CancellationToken,
    pub(crate) host: Arc<NodeHost>,
    pub(crate) links: Arc<PeerLinks>,
    pub(crate) replicator: Replicator,
    pub(crate) bootstrap: BootstrapConfig,
    pub(crate) leader_changes: Counter,
    pub(crate) retention_interval: Duration,
    pub(crate) erase_within: Duration,
    pub(crate) failure: watch::Sender<Option<NodeFailure>>,
    /// Tracks the tasks that run until the node stops.
    pub(crate) background: TaskTracker,
}

impl Startup {
    const LEADER_TIMEOUT: Duration = Duration::from_secs(30);

    /// Starts and replays the metadata partition, starts all partitions that it assigns to this
    /// node, and registers the node.
    ///
    /// # Errors
    /// Returns an error if the metadata cannot be read or the cluster rejects this node.
    pub fn run(self) -> BoxFuture<'static, Result<(), StartError>> {
        // Without the box, each crate that starts a broker would compile all its background tasks.
        Box::pin(self.join_cluster())
    }

    async fn join_cluster(self) -> Result<(), StartError> {
        let node = &self.node;
        let is_alone = self.is_only_voter();
        self.pass_floor().await?;
        self.unless_refused(self.wait_for_admission(is_alone))
            .await?;
        let partition = self.start_metadata().await?;
        let mut replayer = Replayer::resume(
            partition.clone(),
            Arc::clone(&node.metadata),
            self.stores.clone(),
        )
        .await;
        let unreadable = |error: ReplayError| StartError::MetadataUnreadable(error.to_string());
        replayer.catch_up().await.map_err(unreadable)?;

        let wake = Arc::new(Notify::new());
        let reconciler = self.reconciler(&wake);
        reconciler.insert_metadata_partition(partition.clone());
        self.connect_to_members();
        if is_alone {
            self.unless_refused(self.wait_for_learners()).await?;
        }
        reconciler.reconcile().await;
        let controller_channel: Arc<dyn ControllerChannel> = Arc::new(GrpcControllerChannel {
            connections: quipu_node::PeerConnections::new(Arc::clone(&node.peers.dialer)),
            node_addresses: Arc::clone(&node.node_addresses),
        });
        let registration = Arc::new(self.registration(Arc::clone(&controller_channel)).await?);
        let controller = Controller::new(
            node.id,
            partition.clone(),
            self.stores.clone(),
            Arc::clone(&node.metadata),
            reconciler.reconciled.subscribe(),
            Arc::clone(&node.clock) as _,
            controller_channel,
        );
        // This cannot fail, because a node starts only once.
        let _ = node.controller.set(controller);
        self.spawn_background_tasks(replayer, &reconciler, partition, wake);
        self.watch_for_removal(&registration);
        let mut removed = node.removed.subscribe();
        let registered = tokio::select! {
            registered = self.register(&registration) => registered,
            _ = removed.wait_for(|removed| *removed) => return Ok(()),
        };
        match registered {
            Err(StartError::Metadata(error)) if error.reason == Reason::NodeRemoved => {
                node.removed.send_replace(true);
                return Ok(());
            }
            registered => registered?,
        }
        self.store_identity().await?;
        // A ready node reports topics that its table lacks as unknown.
        let applied = *node.metadata.applied().borrow();
        let mut reconciled = reconciler.reconciled.subscribe();
        tokio::select! {
            _ = reconciled.wait_for(|offset| *offset >= applied) => {}
            _ = removed.wait_for(|removed| *removed) => return Ok(()),
        }
        reconciler.caught_up().await;
        if self.bootstrap.is_single_node() && node.metadata.image().nodes.len() == 1 {
            self.health.lacks.send_replace(None);
        }
        self.keys.resume_withdrawals(self.stores.first()).await;
        node.ready.send_replace(true);
        set_peers(node, &self.links);
        let health = Arc::clone(&self.health);
        let catching_up = async move { wait_until_caught_up(&health).await };
        self.spawn_finite("check of the replicas", Box::pin(catching_up));
        Ok(())
    }

    /// A restarted replica asks the other voters before it supports a candidate, and waits only a
    /// second for a missing link. So the links must not wait for the start of all replicas.
    fn connect_to_members(&self) {
        let running = self.discovery().run(self.replicator.agenda());
        self.spawn("addresses", running.boxed());
    }

    fn discovery(&self) -> Discovery {
        Discovery {
            node: Arc::clone(&self.node),
            host: Arc::clone(&self.host),
            stores: self.stores.clone(),
            links: Arc::clone(&self.links),
            seeds: self.bootstrap.seeds.clone(),
        }
    }

    /// Spawns a task that must run until the node stops or is removed from the cluster.
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        let (owner, stop) = (self.replicator.tasks(), self.serving.clone());
        let task = owner.own_until(name, stop.clone(), task);
        self.background.spawn(stop.run_until_cancelled_owned(task));
    }

    /// Spawns a task that may end earlier.
    fn spawn_finite(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        let (task, stop) = (
            self.replicator.tasks().own(name, task),
            self.serving.clone(),
        );
        self.background.spawn(stop.run_until_cancelled_owned(task));
    }

    async fn start_metadata(&self) -> Result<Partition, StartError> {
        let image = self.node.metadata.image();
        let topic = image.topic_by_id(MetadataImage::TOPIC_ID);
        let config = topic.map_or_else(TopicConfig::default, |topic| topic.config.clone());
        let initial_voters = self.bootstrap.initial_voters();
        let mode = match &*initial_voters {
            [] => StartMode::Join(None),
            initial_voters => StartMode::Bootstrap(initial_voters),
        };
        let replicator = self.replicator.clone().announce_commits();
        let starting = replicator.start(METADATA_KEY, mode, config);
        let partition = starting.await.map_err(BrokerError::from)?;
        if let Some(forced) = &self.host.notes.forced_voters {
            partition.force_voters(forced);
            partition.vote_as_survivor();
        }
        if !self.bootstrap.is_single_node() {
            partition.wait_repaired().await;
        }
        if let Some(damage) = partition.damage() {
            return Err(StartError::MetadataDamaged(damage));
        }
        if self.bootstrap.is_single_node() {
            let led = partition.wait_leader(Self::LEADER_TIMEOUT).await;
            led.map_err(BrokerError::from)?;
        }
        Ok(partition)
    }

    fn reconciler(&self, wake: &Arc<Notify>) -> Arc<Reconciler> {
        let node = &self.node;
        let replica_listener = Arc::new(LeadershipListener {
            node: node.id,
            links: Arc::clone(&self.links),
            leaders: Arc::clone(&node.leaders),
            reassignment: Arc::clone(wake),
            leader_changes: self.leader_changes.clone(),
            groups: Arc::clone(&self.groups),
            transactions: Arc::clone(&self.transactions),
            queues: Arc::clone(&self.queues),
            exchanges: Arc::clone(&self.exchanges),
            schemas: Arc::clone(&self.schemas),
            keys: Arc::clone(&self.keys),
            streams: Arc::clone(&self.streams),
        });
        let announcing = Arc::clone(&replica_listener).announce(self.replicator.clone());
        // The leaderships change until the last one is handed over.
        let announcing = self.serving.clone().run_until_cancelled_owned(announcing);
        let tasks = self.replicator.tasks();
        tasks.spawn("announcement of leaders", announcing.map(drop).boxed());
        Arc::new(Reconciler {
            node: node.id,
            stores: self.stores.clone(),
            replicator: self.replicator.clone(),
            table: Arc::clone(&node.table),
            metadata: Arc::clone(&node.metadata),
            stop: self.serving.clone(),
            reconciled: watch::Sender::default(),
            caught_up: watch::Sender::new(false),
            replica_listener,
        })
    }

    /// Spawns the tasks that run until the node stops.
    fn spawn_background_tasks(
        &self,
        replayer: Replayer,
        reconciler: &Arc<Reconciler>,
        partition: Partition,
        wake: Arc<Notify>,
    ) {
        let node = &self.node;
        let shared = || Arc::clone(node);
        let queues = || Arc::clone(&self.queues);
        self.spawn("reconciliation", Arc::clone(reconciler).follow().boxed());
        let following = follow_metadata(replayer, self.failure.clone());
        self.spawn("cluster metadata", following.boxed());
        let shortening = shorten_metadata(shared(), self.erase_within);
        self.spawn("log of the metadata", shortening.boxed());
        let readers = Readers {
            node: shared(),
            queues: queues(),
            streams: Arc::clone(&self.streams),
        };
        self.spawn(
            "retention",
            retention::run(readers, self.replicator.agenda(), self.retention_interval).boxed(),
        );
        let owners = OwnerUpkeep {
            node: shared(),
            queues: queues(),
        };
        self.spawn("owners of topics", owners.run().boxed());
        let upgrade = Upgrade {
            node: shared(),
            exchanges: Arc::clone(&self.exchanges),
        };
        self.spawn("migrations", upgrade.run().boxed());
        self.spawn("forwarding of queues", queues().forward_queues().boxed());
        self.spawn("exchanges", Arc::clone(&self.exchanges).run().boxed());
        self.spawn("schemas", Arc::clone(&self.schemas).run());
        self.spawn("mirrors", self.mirrors.clone().run());
        self.spawn("push subscriptions", queues().push_subscriptions().boxed());
        self.spawn(
            "delivery of markers",
            Arc::clone(&self.transactions).deliver_markers().boxed(),
        );
        if let Some(access) = &self.access {
            self.spawn("access control", Arc::clone(access).run().boxed());
        }
        let security = self.access.as_ref().map(|access| &access.config);
        let rules = security
            .filter(|it| it.enforcement == crate::config::Enforcement::Enforce)
            .map(|it| it.tls.rules.principal_rules.clone());
        let topics = Arc::clone(&self.groups).follow_topics(Arc::clone(&node.metadata), rules);
        self.spawn("topics of groups", topics.boxed());
        let links = || Arc::clone(&self.links);
        self.spawn(
            "revisions",
            renew_revisions(shared(), self.stores.clone(), links()).boxed(),
        );
        self.spawn(
            "older copies",
            stop_older_copies(shared(), self.host.older_copy.subscribe()).boxed(),
        );
        self.spawn("nodes", follow_cluster_nodes(links(), shared()).boxed());
        self.spawn("leaders", forget_unknown_partitions(shared()).boxed());
        let reassignment = ReassignmentController {
            members: MetadataMembers {
                node: node.id,
                partition,
                metadata: Arc::clone(&node.metadata),
                node_addresses: Arc::clone(&node.node_addresses),
            },
            verifications: Verifications::new(),
            node: shared(),
            queues: queues(),
            replicator: self.replicator.clone(),
            wake,
            connected_nodes: self.host.connected_nodes.subscribe(),
            links: Arc::clone(&self.links),
            disk_full: self.host.disk_full.subscribe(),
        };
        self.spawn("reassignment", reassignment.run().boxed());
        let upkeep = Upkeep {
            observer: Arc::clone(&self.observer),
            host: Arc::clone(&self.host),
            tiering: Arc::clone(&self.tiering),
        };
        self.spawn("healing and balance", upkeep.run().boxed());
        self.spawn("bucket", Arc::clone(&self.tiering).run().boxed());
    }

    /// The watcher outlives the other tasks, because it is the one that stops them.
    fn watch_for_removal(&self, registration: &Arc<Registration>) {
        let removal = RemovalWatcher {
            node: Arc::clone(&self.node),
            serving: self.serving.clone(),
            links: Arc::clone(&self.links),
            registration: Arc::clone(registration),
            refusal: self.host.refusal.subscribe(),
        };
        let watching = self
            .replicator
            .tasks()
            .own("removal", removal.run().boxed());
        self.background.spawn(watching);
    }

    async fn registration(
        &self,
        controller_channel: Arc<dyn ControllerChannel>,
    ) -> Result<Registration, BrokerError> {
        let access = self.access.as_ref();
        let first_user = match access.and_then(|access| access.config.admin_password.clone()) {
            Some(password) => Some(AlterUser {
                name: Principal::admin().name().to_owned(),
                set_scram: derive_credentials(password, quipu_auth::User::default()).await?,
                ..AlterUser::default()
            }),
            None => None,
        };
        Ok(Registration {
            node: RegisterNode {
                node_id: self.bootstrap.node.get(),
                address: self.bootstrap.advertised.clone(),
                directory_id: self.stores.first().directory_id().to_vec().into(),
                rack: self.bootstrap.rack.clone(),
                kafka_address: self.bootstrap.advertised_kafka.clone(),
                feature_level: self.bootstrap.feature_level,
                first_user,
                grpc_listeners: self.bootstrap.grpc_listeners.clone(),
                kafka_listeners: self.bootstrap.kafka_listeners.clone(),
                replaces: self.host.notes.replaces.map_or(0, NodeId::get),
            },
            cluster_id: self.host.notes.provenance.cluster(),
            seeds: self.bootstrap.seeds.clone(),
            node_addresses: Arc::clone(&self.node.node_addresses),
            controller_channel,
        })
    }

    /// Registers the node and waits until the local image includes the registration.
    async fn register(&self, registration: &Registration) -> Result<(), StartError> {
        let controller = self.node.controller()?;
        let registered = registration
            .register(controller, &self.node.metadata)
            .await?;
        let mut applied = self.node.metadata.applied();
        // This cannot fail, because the sender lives as long as the image.
        let _ = applied.wait_for(|applied| *applied >= registered).await;
        if let Some(forced) = &self.host.notes.forced_voters {
            Registration::declare_lost(&forced.lost, controller, &self.node.metadata).await;
        }
        self.record_floor().await
    }
}

async fn follow_metadata(replayer: Replayer, failure: watch::Sender<Option<NodeFailure>>) {
    if let Err(error) = replayer.follow().await {
        tracing::error!(%error, "could not apply the cluster metadata");
        failure.send_replace(Some(NodeFailure::Metadata {
            key: METADATA_KEY,
            detail: error.to_string(),
        }));
    }
}

async fn shorten_metadata(node: Arc<Node>, max_age: Duration) {
    if let Some(controller) = node.controller.get() {
        controller.keep_log_short(max_age).await;
    }
}
