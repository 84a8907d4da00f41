//! Creates the components of a node and connects them. They open no socket and no file themselves,
//! so the simulator runs them too.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::{StreamExt, future::BoxFuture};
use prometheus_client::registry::Registry;
use quipu_backup::{Tiering, TieringConfig};
use quipu_coordinator::group::{Limits, MemberMemory};
use quipu_exchanges::{Exchanges, ExchangesService};
use quipu_health::{
    Observer,
    checks::{Budgets, HealthChecker, HealthMetrics, HealthService},
    sampler::{LagService, Sampler, TopicSampler},
    statistics::Statistics,
};
use quipu_keys::{Keys, KeysService};
use quipu_metadata::{ClusterConfig, Metadata};
use quipu_mirror::{MirrorParts, Mirrors, source::SourceOpener};
use quipu_node::{
    Appender, ClientShares, Fetcher, Groups, Intake, MemoryBudget, Metrics, Node, NodeAddresses,
    PartitionTable, PeerConnections, Quotas, RunningReplica, SchemaGate, Transactions,
    TransactionsService, Volumes, Writer, stop_partitions,
};
use quipu_plain::{Plain, RecordsService};
use quipu_proto::peer::v1::{
    controller_server::ControllerServer, exchanges_server::ExchangesServer,
    health_server::HealthServer, lag_server::LagServer, mirrors_server::MirrorsServer,
    queues_server::QueuesServer, records_server::RecordsServer,
    schema_catalog_server::SchemaCatalogServer, streams_server::StreamsServer,
    transactions_server::TransactionsServer,
};
use quipu_queues::{Queues, QueuesService};
use quipu_replication::{Opaque, Replicator};
use quipu_schemas::{SchemaMetrics, Schemas, SchemasService};
use quipu_storage::{StorageFailure, Stores, io::Disk};
use quipu_streams::{Streams, StreamsService};
use quipu_transport::{
    Acceptor, ClusterClock, MAX_MESSAGE_BYTES, TransportSecurity,
    peer::{Host, PeerLinks, Throttle},
};
use tokio::{sync::watch, time::Instant};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::service::Routes;

use crate::{
    access::Access,
    api::{BrokerApi, Services, amqp::AmqpMetrics, redis::RedisMetrics},
    cluster::{ControllerService, NodeHost, Search, set_peers},
    config::BrokerConfig,
    failure::NodeFailure,
    feature_level::Floor,
    owner_metrics::OwnerMetrics,
    schema_import::RegistryImport,
    startup::{BootstrapConfig, StartError},
};

pub use quipu_bucket::BucketOpener;
pub use quipu_node::{Dialer, PeerChannel};

pub use crate::{directory_notes::DirectoryNotes, startup::Startup};

/// What a node needs from its process.
#[derive(Debug)]
pub struct Environment {
    /// The `host:port` of the gRPC listener.
    pub advertised: String,
    pub stores: Stores,
    /// The disk of the first store.
    pub disk: Arc<dyn Disk>,
    pub notes: DirectoryNotes,
    pub clock: Arc<ClusterClock>,
    pub replicator: Replicator,
    pub links: Arc<PeerLinks>,
    pub dialer: Arc<dyn Dialer>,
    pub buckets: Arc<dyn BucketOpener>,
    /// `None` on an insecure node.
    pub security: Option<Arc<TransportSecurity>>,
}

/// The components of a node, without its listeners.
#[derive(Debug)]
pub struct Parts {
    pub(crate) services: Opaque<Services>,
    pub(crate) host: Arc<NodeHost>,
    pub(crate) health_metrics: Arc<HealthMetrics>,
    links: Arc<PeerLinks>,
    /// Tracks the tasks that run until the node stops.
    pub(crate) background: TaskTracker,
}

/// The services for other nodes, except that of the links.
pub(crate) struct PeerServices {
    pub(crate) controller: ControllerServer<ControllerService>,
    pub(crate) queues: QueuesServer<QueuesService>,
    pub(crate) exchanges: ExchangesServer<ExchangesService>,
    pub(crate) schemas: SchemaCatalogServer<SchemasService>,
    pub(crate) streams: StreamsServer<StreamsService>,
    pub(crate) transactions: TransactionsServer<TransactionsService>,
    pub(crate) health: HealthServer<HealthService>,
    pub(crate) mirrors: MirrorsServer<Mirrors>,
    pub(crate) lag: LagServer<LagService>,
    pub(crate) records: RecordsServer<RecordsService>,
}

impl Parts {
    /// Creates a node. It joins its cluster when the caller runs the [`Startup`].
    ///
    /// # Errors
    /// Returns an error if the list of voters is invalid.
    pub fn new(
        config: &BrokerConfig,
        environment: &Environment,
        registry: &mut Registry,
    ) -> Result<(Self, Startup), StartError> {
        let Environment {
            stores,
            replicator,
            links,
            ..
        } = environment;
        let bootstrap = BootstrapConfig::new(config, environment.advertised.clone())?
            .with_stored_voters(stores);
        stores.first().register_metrics(registry);
        replicator.register_metrics(registry);
        let host = Arc::new(host(config, environment, &bootstrap));
        let failure = host.failure.clone();
        stores.on_failure(move |cause| {
            tracing::error!(error = %cause, "the store failed");
            failure.send_replace(Some(cause.into()));
        });
        let node = Arc::new(node(&host, environment, &bootstrap, config.memory_bytes));
        let services = Opaque::new(services(config, environment, &node, &host, registry));
        let parts = Self {
            services: services.clone(),
            host: Arc::clone(&host),
            health_metrics: Arc::new(HealthMetrics::new(registry)),
            links: Arc::clone(links),
            background: TaskTracker::new(),
        };
        let startup = Startup {
            serving: node.stop.child_token(),
            node,
            stores: stores.clone(),
            groups: Arc::clone(&services.groups),
            transactions: Arc::clone(&services.transactions),
            queues: Arc::clone(&services.queues),
            exchanges: Arc::clone(&services.exchanges),
            schemas: Arc::clone(&services.schemas),
            keys: Arc::clone(&services.keys),
            streams: Arc::clone(&services.streams),
            mirrors: services.mirrors.clone(),
            health: Arc::clone(&services.health),
            access: services.access.clone(),
            observer: Arc::clone(&services.observer),
            tiering: Arc::clone(&services.health.tiering),
            failure: host.failure.clone(),
            host,
            links: Arc::clone(links),
            replicator: replicator.clone(),
            bootstrap,
            leader_changes: parts.health_metrics.leader_changes.clone(),
            retention_interval: config.retention_interval,
            erase_within: config.store.erase_within,
            background: parts.background.clone(),
        };
        Ok((parts, startup))
    }

    /// Returns the handle for the servers of client protocols.
    pub fn api(&self) -> BrokerApi {
        BrokerApi::new(self.services.clone())
    }

    /// Lets the node reach the sources of its mirrors.
    pub fn set_mirror_sources(&self, opener: Arc<dyn SourceOpener>) {
        self.services.mirrors.set_sources(opener);
    }

    /// Returns the node as its links use it.
    pub fn host(&self) -> Arc<dyn Host> {
        Arc::clone(&self.host) as _
    }

    /// Returns the token that ends the links of other nodes when this one leaves.
    pub fn stop_token(&self) -> CancellationToken {
        self.services.node.stop.clone()
    }

    /// Gives the links the addresses of the other nodes. Call it once they have their host.
    pub fn connect(&self) {
        set_peers(&self.services.node, &self.links);
    }

    pub(crate) fn peer_services(&self) -> PeerServices {
        let Services {
            node,
            queues,
            transactions,
            health,
            sampler,
            observer,
            ..
        } = &*self.services;
        PeerServices {
            records: RecordsServer::new(RecordsService(self.services.plain.clone()))
                .max_decoding_message_size(MAX_MESSAGE_BYTES),
            controller: ControllerServer::new(ControllerService {
                node: Arc::clone(node),
                host: Arc::clone(&self.host),
            })
            .max_decoding_message_size(MAX_MESSAGE_BYTES),
            queues: QueuesServer::new(QueuesService {
                queues: Arc::clone(queues),
            })
            .max_decoding_message_size(MAX_MESSAGE_BYTES),
            exchanges: ExchangesServer::new(ExchangesService {
                topology: Arc::clone(&self.services.exchanges.topology),
                owners: Arc::clone(&self.services.exchanges.owners),
                consumers: Arc::clone(&self.services.exchanges.consumers),
            })
            .max_decoding_message_size(MAX_MESSAGE_BYTES),
            schemas: SchemaCatalogServer::new(SchemasService(Arc::clone(&self.services.schemas)))
                .max_decoding_message_size(MAX_MESSAGE_BYTES),
            streams: StreamsServer::new(StreamsService {
                streams: Arc::clone(&self.services.streams),
                keys: KeysService {
                    keys: Arc::clone(&self.services.keys),
                    users: crate::access::key_users(self.services.access.as_ref()),
                },
            })
            // A transaction can have two values of the keyspace.
            .max_decoding_message_size(
                2 * ClusterConfig::MAX_VALUE_BYTES as usize + MAX_MESSAGE_BYTES,
            ),
            transactions: TransactionsServer::new(TransactionsService {
                transactions: Arc::clone(transactions),
            }),
            health: HealthServer::new(HealthService {
                checker: Arc::clone(health),
                observer: Arc::clone(observer),
            }),
            mirrors: MirrorsServer::new(self.services.mirrors.clone())
                .max_decoding_message_size(MAX_MESSAGE_BYTES),
            lag: LagServer::new(LagService {
                sampler: Arc::clone(sampler),
            }),
        }
    }

    /// Returns the services that the channels of a [`Dialer`] reach.
    pub fn peer_routes(&self) -> Routes {
        let services = self.peer_services();
        Routes::new(services.controller)
            .add_service(services.queues)
            .add_service(services.exchanges)
            .add_service(services.schemas)
            .add_service(services.streams)
            .add_service(services.transactions)
            .add_service(services.health)
            .add_service(services.mirrors)
            .add_service(services.lag)
            .add_service(services.records)
    }

    /// Resolves when the node has failed and cannot continue.
    pub fn failed(&self) -> BoxFuture<'static, NodeFailure> {
        let mut failure = self.host.failure.subscribe();
        let task = self.services.node.tasks.failed();
        Box::pin(async move {
            let reported = async { failure.wait_for(Option::is_some).await.ok()?.clone() };
            tokio::select! {
                // A task that reports its cause also ends.
                biased;
                Some(cause) = reported => cause,
                cause = task => cause.into(),
            }
        })
    }

    /// Transfers the leaderships to other nodes, and then makes the node refuse requests.
    ///
    /// # Errors
    /// Returns an error if the unanswered pops of Redis clients cannot be stored.
    pub async fn leave(&self, limit: Duration) -> Result<(), StorageFailure> {
        let Services {
            node, queues, keys, ..
        } = &*self.services;
        // A leader whose transfer has failed could not finish the commands of its own clients.
        node.drain.run(keys.is_needed_by_peers(), limit).await;
        // This precedes the transfers. Otherwise, other nodes return leadership to this one if it
        // is the preferred leader.
        self.host.replicator.drain();
        queues.drain_subscriptions(limit).await;
        step_down(node, queues, limit).await;
        node.stop.cancel();
        keys.store_withdrawals(&self.host.store).await
    }

    /// Stops the tasks, the partitions and the links. The store stays open.
    pub async fn stop(&self) {
        self.services.node.stop.cancel();
        self.background.close();
        self.background.wait().await;
        stop_partitions(&self.services.node.table).await;
        self.links.shutdown().await;
    }
}

/// The host serves other nodes. It keeps what they report, and the [`Node`] reads it.
fn host(config: &BrokerConfig, environment: &Environment, bootstrap: &BootstrapConfig) -> NodeHost {
    NodeHost {
        node: config.node_id,
        initial_voters: bootstrap.initial_voters(),
        store: Arc::clone(environment.stores.first()),
        data_dir: config.data_dir.clone(),
        notes: environment.notes.clone(),
        clock: Arc::clone(&environment.clock),
        table: Arc::new(PartitionTable::new(config.node_id)),
        metadata: Arc::new(Metadata::new(&bootstrap.initial_voters())),
        leaders: Arc::default(),
        replicator: environment.replicator.clone(),
        connected_nodes: watch::Sender::default(),
        disk_full: watch::Sender::default(),
        catch_up_throttle: Throttle::new(config.catch_up_rate),
        search: Search::default(),
        floor: Arc::new(Floor::new(config.feature_level)),
        refusal: watch::Sender::new(None),
        rejected_nodes: watch::Sender::default(),
        older_copy: watch::Sender::default(),
        failure: watch::Sender::new(None),
    }
}

fn node(
    host: &NodeHost,
    environment: &Environment,
    bootstrap: &BootstrapConfig,
    memory_bytes: usize,
) -> Node {
    let stop = CancellationToken::new();
    Node {
        id: host.node,
        clock: Arc::clone(&host.clock),
        table: Arc::clone(&host.table),
        metadata: Arc::clone(&host.metadata),
        leaders: Arc::clone(&host.leaders),
        node_addresses: Arc::new(NodeAddresses::new(
            host.node,
            &[&host.notes.survivors[..], &bootstrap.voters].concat(),
            Arc::clone(&host.metadata),
            host.connected_nodes.subscribe(),
            host.rejected_nodes.subscribe(),
        )),
        peers: PeerConnections::new(Arc::clone(&environment.dialer)),
        newcomers: quipu_node::Newcomers::default(),
        connected_nodes: host.connected_nodes.subscribe(),
        controller: OnceLock::new(),
        ready: watch::Sender::new(false),
        unconfirmed: watch::Sender::new(None),
        removed: watch::Sender::new(false),
        drain: quipu_node::Drain::new(&stop),
        decompression: quipu_node::Decompression::new(memory_bytes / 4),
        stop,
        tasks: host.replicator.tasks().clone(),
        timing: Arc::clone(host.replicator.timing()),
        started: Instant::now(),
    }
}

fn services(
    config: &BrokerConfig,
    environment: &Environment,
    node: &Arc<Node>,
    host: &Arc<NodeHost>,
    registry: &mut Registry,
) -> Services {
    let node = || Arc::clone(node);
    let metadata = || Arc::clone(&node().metadata);
    let metrics = Arc::new(Metrics::new(registry));
    let produce_memory =
        MemoryBudget::with_reserve(config.memory_bytes / 2 - member_memory_bytes(config));
    let fetch_memory = MemoryBudget::new(config.memory_bytes / 2);
    let client_budgets = quipu_transport::ClientBudgets::default();
    let groups = Arc::new(Groups::new(node(), group_limits(config)));
    let transactions = Arc::new(Transactions::new(node(), Arc::clone(&groups), registry));
    let schemas = Arc::new(Schemas::new(node(), Arc::clone(environment.stores.first())));
    let schema_metrics = SchemaMetrics::new(&schemas, registry);
    let appender = Arc::new(Appender {
        node: node(),
        transactions: Arc::clone(&transactions),
        produce_memory: produce_memory.clone(),
        intake: Arc::new(Intake::new(Arc::clone(environment.replicator.timing()))),
        metrics: Arc::clone(&metrics),
        schemas: SchemaGate::new(
            Arc::clone(&schemas) as _,
            schema_metrics.refused_batches.clone(),
        ),
        owners: quipu_node::Owners::default(),
    });
    let fetcher = Arc::new(Fetcher {
        node: node(),
        fetch_memory: fetch_memory.clone(),
        quotas: Quotas::new(metadata(), registry),
        metrics: Arc::clone(&metrics),
    });
    let writer = Arc::new(Writer::new(node(), config.memory_bytes));
    let cluster_ca = config.security.as_ref().map(|it| it.tls.ca.clone());
    let queues = Arc::new(Queues::new(
        Arc::clone(&appender),
        Arc::clone(&fetcher),
        &writer,
        config.memory_bytes,
        cluster_ca,
        registry,
    ));
    let plain = Opaque::new(Plain {
        node: node(),
        appender: Arc::clone(&appender),
        admission: Arc::clone(&queues) as _,
        writer: Arc::clone(&writer),
        fetcher: Arc::clone(&fetcher),
        groups: Arc::clone(&groups),
    });
    let exchanges = Exchanges::new(&queues, config.memory_bytes);
    let keys = Keys::new(
        node(),
        config.memory_bytes,
        Arc::clone(&host.store),
        Arc::clone(&environment.disk),
    );
    let streams = Streams::new(
        Arc::clone(&appender),
        Arc::clone(&queues) as _,
        &writer,
        config.memory_bytes,
        Arc::clone(&keys),
    );
    registry.register_collector(Box::new(OwnerMetrics(Arc::clone(&node().metadata))));
    let for_mirrors = MirrorParts {
        queues: Arc::clone(&queues),
        groups: Arc::clone(&groups),
        replicator: environment.replicator.clone(),
        schemas: Box::new(RegistryImport(Arc::clone(&schemas))),
    };
    Services {
        node: node(),
        plain,
        mirrors: Mirrors::new(for_mirrors, registry),
        amqp_metrics: AmqpMetrics::new(&exchanges, registry),
        exchanges: Arc::clone(&exchanges),
        redis_metrics: RedisMetrics::new(&keys, &streams, registry),
        keys,
        streams: Arc::clone(&streams),
        client_shares: ClientShares::new(&produce_memory, &fetch_memory, &client_budgets),
        access: config.security.clone().map(|security| {
            let clock = Arc::clone(&environment.clock);
            Arc::new(Access::new(security, metadata(), clock, registry))
        }),
        acceptor: Acceptor::new(environment.security.clone()),
        health: Arc::new(HealthChecker {
            node: node(),
            stores: environment.stores.clone(),
            replicator: environment.replicator.clone(),
            transactions: Arc::clone(&transactions),
            produce_memory,
            fetch_memory,
            budgets: Budgets {
                clients: client_budgets,
                groups: Arc::clone(&groups),
                queues: Arc::clone(&queues),
                streams: Arc::clone(&streams),
                exchanges: Arc::clone(&exchanges),
            },
            transport_security: environment.security.clone(),
            tiering: Arc::new(Tiering::new(
                node(),
                Arc::clone(&transactions),
                TieringConfig {
                    first_bucket: config.first_bucket.clone(),
                    bucket_key: config.bucket_key.clone(),
                    memory_bytes: config.memory_bytes,
                    volumes: Volumes::new(config.data_dirs(), config.measure_space),
                },
                (
                    environment.replicator.clone(),
                    Arc::clone(&environment.buckets),
                ),
                registry,
            )),
            lacks: watch::Sender::new(Some(
                "the replicas of this node are catching up with their leaders".to_owned(),
            )),
        }),
        sampler: Arc::new(Sampler {
            node: node(),
            store: Arc::clone(environment.stores.first()),
            groups: Arc::clone(&groups),
            queues: Arc::clone(&queues),
            streams,
            exchanges,
            metrics,
            topics: TopicSampler::new(environment.replicator.agenda()),
            statistics: Statistics::new(
                Volumes::new(config.directories(), config.measure_space),
                config.events.clone(),
                config.commit,
                node().now(),
            ),
        }),
        observer: Arc::new(Observer::new(
            node(),
            environment.stores.clone(),
            Volumes::new(config.data_dirs(), config.measure_space),
            environment.replicator.clone(),
            Arc::clone(host) as _,
        )),
        default_partitions: config.default_partitions,
        schemas,
        schema_metrics,
        appender,
        fetcher,
        groups,
        transactions,
        queues,
    }
}

/// The part of the memory that is reserved for the members of groups.
fn member_memory_bytes(config: &BrokerConfig) -> usize {
    config.memory_bytes / 8
}

fn group_limits(config: &BrokerConfig) -> Limits {
    Limits {
        member_memory: MemberMemory::new(member_memory_bytes(config)),
        ..Limits::default()
    }
}

/// The number of sleeping groups that a node wakes at a time, to give up their leadership.
const MAX_WAKING_TRANSFERS: usize = 64;

/// Transfers the leadership of all partitions that this node leads to other nodes.
async fn step_down(node: &Node, queues: &Queues, timeout: Duration) {
    let topics = node.table.snapshot();
    let led = topics.values().flat_map(|topic| topic.running());
    let led = led.filter(|running| running.partition.is_leader());
    let (asleep, in_use): (Vec<_>, Vec<_>) = led.cloned().partition(|it| it.partition.is_asleep());
    let transfer = |running: RunningReplica| async move {
        let partition = &running.partition;
        queues.drain(partition.key()).await;
        if let Err(error) = partition.step_down(timeout).await {
            tracing::info!(topic_id = %partition.key().topic, partition = %partition.key().partition, %error, "could not transfer leadership before the shutdown");
        }
    };
    let deadline = tokio::time::Instant::now() + timeout;
    futures::future::join_all(in_use.into_iter().map(transfer)).await;
    // The groups that remain elect their leaders in turns, when the node has stopped.
    let transfers =
        futures::stream::iter(asleep).for_each_concurrent(MAX_WAKING_TRANSFERS, transfer);
    let _ = tokio::time::timeout_at(deadline, transfers).await;
}
