//! Creates the parts of a node and connects them.

use std::{
    collections::{BTreeMap, HashSet},
    sync::{Arc, OnceLock},
};

use prometheus_client::registry::Registry;
use quipu_coordinator::group::{Limits, MemberMemory};
use quipu_model::NodeId;
use quipu_proto::peer::v1::{
    controller_server::ControllerServer, health_server::HealthServer, lag_server::LagServer,
    queues_server::QueuesServer, transactions_server::TransactionsServer,
};
use quipu_replication::Replicator;
use quipu_storage::{Store, io::Clock as _};
use quipu_transport::{
    ClusterClock, GrpcLimits, GrpcServer, MAX_ADMIN_MESSAGE_BYTES, MAX_MESSAGE_BYTES,
    SecuritySettings, TransportSecurity,
    peer::{self, PeerLinks, Throttle},
    tls::TlsError,
};
use tokio::{net::TcpListener, sync::watch};
use tokio_util::sync::CancellationToken;

use crate::{
    access::Access,
    cluster::{ControllerService, NodeHost},
    config::{BrokerConfig, Enforcement},
    core::{Core, QueuesService, Quotas, TransactionsService},
    error::NodeFailure,
    groups::Groups,
    health::HealthService,
    memory::{ClientShares, MemoryBudget},
    metadata::Metadata,
    metrics::Metrics,
    partitions::PartitionTable,
    queues::Queues,
    routing::{LeaderTable, NodeAddresses, PeerConnections},
    sampler::LagService,
    startup::BootstrapConfig,
    statistics::Statistics,
    transactions::Transactions,
};

/// The parts that the core and the host share. The core serves clients, and the host serves other
/// nodes.
pub(super) struct Parts<'a> {
    pub(super) config: &'a BrokerConfig,
    pub(super) bootstrap: &'a BootstrapConfig,
    pub(super) store: Arc<Store>,
    pub(super) clock: Arc<ClusterClock>,
    pub(super) security: Option<Arc<TransportSecurity>>,
    pub(super) connected_nodes: watch::Sender<HashSet<NodeId>>,
    pub(super) rejected_nodes: watch::Sender<BTreeMap<NodeId, String>>,
}

impl Parts<'_> {
    pub(super) fn core(&self, links: Arc<PeerLinks>, registry: &mut Registry) -> Arc<Core> {
        let (config, store, clock) = (self.config, &self.store, &self.clock);
        store.register_metrics(registry);
        let metrics = Metrics::new(registry);
        let replicator = Replicator::new(config.node_id, Arc::clone(store), links);
        replicator.register_metrics(registry);
        let metadata = Arc::new(Metadata::new(&self.bootstrap.initial_voters()));
        let node_addresses = Arc::new(NodeAddresses::new(
            config.node_id,
            &self.bootstrap.voters,
            Arc::clone(&metadata),
            self.connected_nodes.subscribe(),
            self.rejected_nodes.subscribe(),
        ));
        let stop = CancellationToken::new();
        let groups = Groups::new(config.node_id, Arc::clone(clock) as _, group_limits(config));
        let table = Arc::new(PartitionTable::new(config.node_id));
        let leaders = Arc::<LeaderTable>::default();
        let queues = Queues::new(
            config,
            Arc::clone(clock) as _,
            Arc::clone(&table),
            Arc::clone(&leaders),
            Arc::clone(&metadata),
        );
        let produce_memory =
            MemoryBudget::with_reserve(config.memory_bytes / 2 - member_memory_bytes(config));
        let fetch_memory = MemoryBudget::new(config.memory_bytes / 2);
        Arc::new(Core {
            node: config.node_id,
            store: Arc::clone(store),
            clock: Arc::clone(clock),
            table,
            access: config.security.clone().map(|security| {
                Arc::new(Access::new(
                    security,
                    Arc::clone(&metadata),
                    Arc::clone(clock) as _,
                    registry,
                ))
            }),
            transport_security: self.security.clone(),
            quotas: Quotas::new(Arc::clone(&metadata), registry),
            metadata,
            leaders,
            groups: Arc::new(groups),
            queues: Arc::new(queues),
            transactions: Arc::new(Transactions::new(
                config.node_id,
                Arc::clone(clock) as _,
                registry,
            )),
            peers: PeerConnections::default(),
            node_addresses,
            connected_nodes: self.connected_nodes.subscribe(),
            controller: OnceLock::new(),
            ready: watch::Sender::new(false),
            caught_up: watch::Sender::new(self.bootstrap.is_single_node()),
            replicator,
            metrics,
            statistics: Statistics::new(
                config.data_dir.clone(),
                config.events.clone(),
                clock.now(),
            ),
            client_shares: ClientShares::new(&produce_memory, &fetch_memory),
            produce_memory,
            fetch_memory,
            removed: watch::Sender::new(false),
            serving: stop.child_token(),
            stop,
        })
    }

    pub(super) fn into_host(
        self,
        core: &Core,
        failure: watch::Sender<Option<NodeFailure>>,
    ) -> Arc<NodeHost> {
        Arc::new(NodeHost {
            node: self.config.node_id,
            initial_voters: self.bootstrap.initial_voters(),
            store: self.store,
            data_dir: self.config.data_dir.clone(),
            clock: self.clock,
            table: Arc::clone(&core.table),
            metadata: Arc::clone(&core.metadata),
            leaders: Arc::clone(&core.leaders),
            replicator: core.replicator.clone(),
            connected_nodes: self.connected_nodes,
            disk_full: watch::Sender::default(),
            catch_up_throttle: Throttle::new(self.config.catch_up_rate),
            refusal: watch::Sender::new(None),
            rejected_nodes: self.rejected_nodes,
            failure,
        })
    }
}

/// Loads the certificates of a secure node.
pub(super) fn transport_security(
    config: &BrokerConfig,
    advertised_grpc: &str,
    clock: &Arc<ClusterClock>,
    registry: &mut Registry,
) -> Result<Option<Arc<TransportSecurity>>, TlsError> {
    let Some(security) = &config.security else {
        return Ok(None);
    };
    let addresses = [advertised_grpc]
        .into_iter()
        .chain(config.advertised_kafka.as_deref());
    let hosts = addresses.map(|address| address.rsplit_once(':').map_or(address, |(host, _)| host));
    let settings = SecuritySettings {
        tls: security.tls.clone(),
        hosts: hosts.map(str::to_owned).collect(),
        enforces_acls: security.enforcement == Enforcement::Enforce,
        max_connections: config.max_connections,
    };
    TransportSecurity::load(settings, Arc::clone(clock) as _, registry).map(Some)
}

/// Creates the gRPC server with the services for other nodes.
pub(super) fn grpc_server(
    core: &Arc<Core>,
    host: Arc<NodeHost>,
    listener: TcpListener,
    config: &BrokerConfig,
) -> GrpcServer {
    let limits = GrpcLimits {
        max_connections: config.max_connections,
        max_arriving_bytes: config.memory_bytes / 8,
    };
    let max_link_bytes = peer::max_link_bytes(config.memory_bytes);
    let links = peer::service(host, core.stop.clone(), max_link_bytes);
    let controller = ControllerServer::new(ControllerService {
        core: Arc::clone(core),
    });
    let queues = QueuesServer::new(QueuesService {
        core: Arc::clone(core),
    });
    let transactions = TransactionsServer::new(TransactionsService {
        core: Arc::clone(core),
    });
    let health = HealthServer::new(HealthService {
        core: Arc::clone(core),
    });
    let lag = LagServer::new(LagService {
        core: Arc::clone(core),
    });
    let open_connections = core.metrics.connections.clone();
    GrpcServer::new(
        listener,
        core.acceptor(),
        limits,
        links,
        open_connections,
        core.stop.clone(),
    )
    .add_node_service(controller.max_decoding_message_size(MAX_ADMIN_MESSAGE_BYTES))
    .add_node_service(queues.max_decoding_message_size(MAX_MESSAGE_BYTES))
    .add_node_service(transactions)
    .add_node_service(health)
    .add_node_service(lag)
}

/// The part of the memory that is reserved for the members of groups.
fn member_memory_bytes(config: &BrokerConfig) -> usize {
    config.memory_bytes / 8
}

fn group_limits(config: &BrokerConfig) -> Limits {
    Limits {
        member_memory: MemberMemory::new(member_memory_bytes(config)),
        offsets_retention: config.offsets_retention,
        ..Limits::default()
    }
}
