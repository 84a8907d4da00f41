//! The startup of a node, from the open data directory to a registered member of its cluster.

use std::{collections::HashSet, io, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use prometheus_client::metrics::counter::Counter;
use quipu_model::{NodeId, TopicConfig, acl::Principal};
use quipu_proto::peer::v1::{AlterUser, RegisterNode};
use quipu_replication::{Partition, Replicator, StartMode};
use quipu_storage::{OpenError, PartitionDamage};
use quipu_transport::{peer::PeerLinks, tls::TlsError};
use tokio::sync::{Notify, watch};
use tokio_util::task::TaskTracker;

use crate::{
    cluster::{
        BootstrapOutcome, GrpcControllerChannel, LeadershipListener, MetadataMembers, NodeHost,
        ReassignmentController, Registration, RemovalWatcher, renew_revisions, wait_for_bootstrap,
    },
    config::{BrokerConfig, Membership},
    core::Core,
    error::{BrokerError, NodeAddress, NodeFailure, Reason},
    health::wait_until_caught_up,
    metadata::{
        Controller, ControllerChannel, FEATURE_LEVEL, METADATA_KEY, MetadataImage, ReplayError,
        Replayer, derive_credentials,
    },
    partitions::Reconciler,
    retention,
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
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("the cluster metadata is damaged: {0}")]
    MetadataDamaged(Arc<PartitionDamage>),
    #[error("the cluster metadata cannot be read: {0}")]
    MetadataUnreadable(String),
    #[error("the cluster metadata: {0}")]
    Metadata(#[from] BrokerError),
    #[error(
        "--voters does not include node {0}: list all initial nodes, including this one, as id@host:port"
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
    rack: String,
    /// The initial voters of the metadata partition. Empty if this node joins an existing cluster.
    pub(crate) voters: Vec<NodeAddress>,
    /// The addresses of nodes that can provide information about the cluster.
    seeds: Vec<String>,
}

impl BootstrapConfig {
    /// Creates the settings from the configuration and the advertised gRPC address.
    ///
    /// # Errors
    /// Returns an error if the settings contradict each other.
    pub(crate) fn new(config: &BrokerConfig, advertised: String) -> Result<Self, StartError> {
        let node = config.node_id;
        let (voters, seeds) = match &config.membership {
            Membership::SingleNode => {
                let alone = NodeAddress {
                    id: node,
                    address: advertised.clone(),
                };
                (vec![alone], Vec::new())
            }
            Membership::Voters(voters) => {
                let mut seen = HashSet::new();
                if let Some(duplicate) = voters.iter().find(|voter| !seen.insert(voter.id)) {
                    return Err(StartError::DuplicateVoter(duplicate.id));
                }
                if !seen.contains(&node) {
                    return Err(StartError::MissingVoter(node));
                }
                let others = voters.iter().filter(|voter| voter.id != node);
                (voters.clone(), others.map(|v| v.address.clone()).collect())
            }
            Membership::Join(seeds) => (Vec::new(), seeds.clone()),
        };
        Ok(Self {
            node,
            advertised,
            advertised_kafka: config.advertised_kafka.clone().unwrap_or_default(),
            rack: config.rack.clone(),
            voters,
            seeds,
        })
    }

    /// Whether the node starts its cluster without other nodes.
    pub(crate) fn is_single_node(&self) -> bool {
        self.voters.len() == 1
    }

    /// Returns the initial voters of the metadata partition.
    pub(crate) fn initial_voters(&self) -> Box<[NodeId]> {
        self.voters.iter().map(|voter| voter.id).collect()
    }
}

/// The parts of a node that its startup needs.
#[derive(Debug)]
pub(crate) struct Startup {
    pub(crate) core: Arc<Core>,
    pub(crate) host: Arc<NodeHost>,
    pub(crate) links: Arc<PeerLinks>,
    pub(crate) replicator: Replicator,
    pub(crate) bootstrap: BootstrapConfig,
    pub(crate) leader_changes: Counter,
    pub(crate) retention_interval: Duration,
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
    pub(crate) fn run(self) -> BoxFuture<'static, Result<(), StartError>> {
        // Without the box, each crate that starts a broker would compile all its background tasks.
        Box::pin(self.join_cluster())
    }

    async fn join_cluster(self) -> Result<(), StartError> {
        let core = &self.core;
        self.wait_for_voters().await?;
        let partition = self.start_metadata().await?;
        let mut replayer = Replayer::new(partition.clone(), Arc::clone(&core.metadata));
        let unreadable = |error: ReplayError| StartError::MetadataUnreadable(error.to_string());
        replayer.catch_up().await.map_err(unreadable)?;

        let wake = Arc::new(Notify::new());
        let reconciler = self.reconciler(&wake);
        reconciler.remove_deleted(&replayer.take_deleted()).await;
        reconciler.insert_metadata_partition(partition.clone());
        reconciler.reconcile().await;
        let controller_channel: Arc<dyn ControllerChannel> = Arc::new(GrpcControllerChannel {
            connector: self.core.connector(),
            node_addresses: Arc::clone(&core.node_addresses),
        });
        let registration = Arc::new(self.registration(Arc::clone(&controller_channel)).await?);
        let controller = Controller::new(
            core.node,
            partition.clone(),
            Arc::clone(&core.metadata),
            reconciler.reconciled.subscribe(),
            Arc::clone(&core.clock) as _,
            controller_channel,
        );
        // This cannot fail, because a node starts only once.
        let _ = core.controller.set(controller);
        self.spawn_background_tasks(replayer, &reconciler, partition, wake);
        self.watch_for_removal(&registration);
        let mut removed = core.removed.subscribe();
        let registered = tokio::select! {
            registered = self.register(&registration) => registered,
            _ = removed.wait_for(|removed| *removed) => return Ok(()),
        };
        match registered {
            Err(error) if error.reason == Reason::NodeRemoved => {
                core.removed.send_replace(true);
                return Ok(());
            }
            registered => registered?,
        }
        // A ready node reports topics that its table lacks as unknown.
        let applied = *core.metadata.applied().borrow();
        let mut reconciled = reconciler.reconciled.subscribe();
        tokio::select! {
            _ = reconciled.wait_for(|offset| *offset >= applied) => {}
            _ = removed.wait_for(|removed| *removed) => return Ok(()),
        }
        reconciler.caught_up().await;
        core.ready.send_replace(true);
        core.set_peers(&self.links);
        let publishing = publish_feature_level(Arc::clone(core), registration);
        self.spawn_finite("feature level", Box::pin(publishing));
        let core = Arc::clone(core);
        let catching_up = async move {
            wait_until_caught_up(&core).await;
            core.caught_up.send_replace(true);
        };
        self.spawn_finite("check of the replicas", Box::pin(catching_up));
        Ok(())
    }

    /// Spawns a task that must run until the node stops or is removed from the cluster.
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        let (owner, stop) = (self.replicator.tasks(), self.core.serving.clone());
        let task = owner.own_until(name, stop.clone(), task);
        self.background.spawn(stop.run_until_cancelled_owned(task));
    }

    /// Spawns a task that may end earlier.
    fn spawn_finite(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        let (task, stop) = (
            self.replicator.tasks().own(name, task),
            self.core.serving.clone(),
        );
        self.background.spawn(stop.run_until_cancelled_owned(task));
    }

    /// Waits for the other initial voters before the first start of a cluster. See
    /// [`wait_for_bootstrap`].
    async fn wait_for_voters(&self) -> Result<(), StartError> {
        if self.host.forming_with().is_empty() {
            return Ok(());
        }
        match wait_for_bootstrap(&self.host, &self.bootstrap.initial_voters()).await {
            BootstrapOutcome::Ready => Ok(()),
            BootstrapOutcome::Refused(reason) => Err(StartError::Refused(reason)),
        }
    }

    async fn start_metadata(&self) -> Result<Partition, StartError> {
        let image = self.core.metadata.image();
        let topic = image.topic_by_id(MetadataImage::TOPIC_ID);
        let config = topic.map_or_else(TopicConfig::default, |topic| topic.config.clone());
        let initial_voters = self.bootstrap.initial_voters();
        let mode = match &*initial_voters {
            [] => StartMode::Join(None),
            initial_voters => StartMode::Bootstrap(initial_voters),
        };
        let starting = self.replicator.start(METADATA_KEY, mode, config);
        let partition = starting.await.map_err(BrokerError::from)?;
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
        let core = &self.core;
        let replica_listener = LeadershipListener {
            node: core.node,
            links: Arc::clone(&self.links),
            leaders: Arc::clone(&core.leaders),
            reassignment: Arc::clone(wake),
            leader_changes: self.leader_changes.clone(),
            groups: Arc::clone(&core.groups),
            transactions: Arc::clone(&core.transactions),
            queues: Arc::clone(&core.queues),
        };
        Arc::new(Reconciler {
            node: core.node,
            store: Arc::clone(&core.store),
            replicator: self.replicator.clone(),
            table: Arc::clone(&core.table),
            metadata: Arc::clone(&core.metadata),
            stop: core.serving.clone(),
            reconciled: watch::Sender::default(),
            caught_up: watch::Sender::new(false),
            replica_listener: Arc::new(replica_listener),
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
        let core = &self.core;
        let shared = || Arc::clone(core);
        self.spawn("reconciliation", Arc::clone(reconciler).follow().boxed());
        let following = follow_metadata(replayer, self.failure.clone());
        self.spawn("cluster metadata", following.boxed());
        self.spawn(
            "retention",
            retention::run(shared(), self.retention_interval).boxed(),
        );
        self.spawn("forwarding of queues", shared().forward_queues().boxed());
        self.spawn("push subscriptions", shared().push_subscriptions().boxed());
        self.spawn("delivery of markers", shared().deliver_markers().boxed());
        if let Some(access) = &core.access {
            self.spawn("access control", Arc::clone(access).run().boxed());
        }
        let enforcement = core.access.as_ref().map(|it| it.config.enforcement);
        let enforces_acls = enforcement == Some(crate::config::Enforcement::Enforce);
        let topics =
            Arc::clone(&core.groups).follow_topics(Arc::clone(&core.metadata), enforces_acls);
        self.spawn("topics of groups", topics.boxed());
        let links = || Arc::clone(&self.links);
        self.spawn("revisions", renew_revisions(shared(), links()).boxed());
        self.spawn("nodes", follow_cluster_nodes(links(), shared()).boxed());
        self.spawn("addresses", try_other_addresses(links(), shared()).boxed());
        let reassignment = ReassignmentController {
            members: MetadataMembers {
                node: core.node,
                partition,
                metadata: Arc::clone(&core.metadata),
            },
            core: Arc::clone(core),
            wake,
            connected_nodes: self.host.connected_nodes.subscribe(),
            links: Arc::clone(&self.links),
            disk_full: self.host.disk_full.subscribe(),
        };
        self.spawn("reassignment", reassignment.run().boxed());
    }

    /// The watcher outlives the other tasks, because it is the one that stops them.
    fn watch_for_removal(&self, registration: &Arc<Registration>) {
        let removal = RemovalWatcher {
            core: Arc::clone(&self.core),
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
        let access = self.core.access.as_ref();
        let first_user = match access.and_then(|access| access.config.admin_password.clone()) {
            Some(password) => Some(AlterUser {
                name: Principal::admin().name().to_owned(),
                set_scram: derive_credentials(password).await?,
                ..AlterUser::default()
            }),
            None => None,
        };
        Ok(Registration {
            node: RegisterNode {
                node_id: self.bootstrap.node.get(),
                address: self.bootstrap.advertised.clone(),
                directory_id: self.core.store.directory_id().to_vec().into(),
                rack: self.bootstrap.rack.clone(),
                kafka_address: self.bootstrap.advertised_kafka.clone(),
                feature_level: FEATURE_LEVEL,
                first_user,
            },
            seeds: self.bootstrap.seeds.clone(),
            node_addresses: Arc::clone(&self.core.node_addresses),
            controller_channel,
        })
    }

    /// Registers the node and waits until the local image includes the registration.
    async fn register(&self, registration: &Registration) -> Result<(), BrokerError> {
        let controller = self.core.controller()?;
        let registered = registration
            .register(controller, &self.core.metadata)
            .await?;
        let mut applied = self.core.metadata.applied();
        // This cannot fail, because the sender lives as long as the image.
        let _ = applied.wait_for(|applied| *applied >= registered).await;
        Ok(())
    }
}

async fn publish_feature_level(core: Arc<Core>, registration: Arc<Registration>) {
    if let Ok(controller) = core.controller() {
        registration
            .publish_feature_level(controller, &core.metadata)
            .await;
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

/// Updates the links when nodes are registered or removed, and forgets the leaders of deleted
/// partitions.
async fn follow_cluster_nodes(links: Arc<PeerLinks>, core: Arc<Core>) {
    let mut applied = core.metadata.applied();
    applied.mark_changed();
    while applied.changed().await.is_ok() {
        core.set_peers(&links);
        let image = core.metadata.image();
        core.leaders.retain(|key| image.assignment(key).is_some());
    }
}

/// Lets the links that are down try another address.
async fn try_other_addresses(links: Arc<PeerLinks>, core: Arc<Core>) {
    // A link needs up to three seconds to connect and to exchange hellos.
    const INTERVAL: Duration = Duration::from_secs(3);
    loop {
        tokio::time::sleep(INTERVAL).await;
        let is_registered = *core.ready.borrow();
        core.node_addresses.try_other_addresses(is_registered);
        core.set_peers(&links);
    }
}
