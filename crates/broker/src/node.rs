//! Starts, runs and stops a node.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use prometheus_client::registry::Registry;
use quipu_health::{sampler, statistics::VERSION};
use quipu_queues::Queues;
use quipu_replication::Replicator;
use quipu_storage::{RecoveryReport, StorageFailure, io::SystemClock};
use quipu_transport::{
    ClusterClock, Connector, GrpcLimits, GrpcServer, ListenerCertificate, ListenerProtocol,
    SecuritySettings, TransportSecurity,
    peer::{self, PeerLinks},
    tls::TlsError,
};
use tokio::{
    net::TcpListener,
    task::{JoinHandle, spawn_blocking},
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

use crate::{
    api::BrokerApi,
    assembly::{Environment, Parts},
    config::{BrokerConfig, Enforcement, Membership, reachable_address},
    directories::open_stores,
    failure::NodeFailure,
    feature_level,
    http::{self, StartingServer},
    identity,
    rejoin::resolve_identity,
    startup::{BootstrapConfig, StartError, Startup},
};

/// The addresses on which a node listens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addresses {
    pub grpc: SocketAddr,
    pub http: SocketAddr,
}

type ServeGrpc<'a> = dyn FnMut(BrokerApi, GrpcServer) -> BoxFuture<'static, ()> + Send + 'a;

/// A running node.
#[derive(Debug)]
pub struct Broker {
    parts: Parts,
    links: Arc<PeerLinks>,
    addresses: Addresses,
    recovery: RecoveryReport,

    shutdown_grace: Duration,
    /// Cancelled after the node has stopped, so that the health endpoints work until the end of the
    /// shutdown.
    http_stop: CancellationToken,
    /// The servers for clients.
    client_servers: Vec<JoinHandle<()>>,
    http: JoinHandle<()>,
    console: http::Console,
    advertised_grpc: String,
}

impl Broker {
    /// Opens and recovers the data directory and starts to listen. On a single-node cluster, all
    /// partitions have started when this returns. Otherwise, the node joins its cluster in the
    /// background, because the other nodes may have to be started first; `/readyz` reports when it
    /// has joined.
    ///
    /// Clients and other nodes share the gRPC port. `serve_grpc` adds the services for clients to
    /// the server of that port and runs it. It is called again for each further gRPC listener.
    ///
    /// # Errors
    /// Returns an error if an address is in use, the settings contradict each other, a certificate
    /// is unusable, the data directory cannot be opened, or the cluster metadata cannot be read.
    pub async fn start(
        config: BrokerConfig,
        serve_grpc: impl FnMut(BrokerApi, GrpcServer) -> BoxFuture<'static, ()> + Send,
    ) -> Result<Self, StartError> {
        Self::start_with(config, Box::new(serve_grpc)).await
    }

    fn start_with<'a>(
        mut config: BrokerConfig,
        mut serve_grpc: Box<ServeGrpc<'a>>,
    ) -> BoxFuture<'a, Result<Self, StartError>> {
        Box::pin(async move {
            let held = feature_level::of_process().map_err(StartError::Refused)?;
            config.feature_level = config.feature_level.min(held);
            let (grpc_listener, grpc) = listen("gRPC", config.grpc_listen)?;
            let (http_listener, http) = listen("HTTP", config.http_listen)?;
            let addresses = Addresses { grpc, http };
            let mut further = Vec::new();
            for named in &mut config.further_grpc_listeners {
                let (listener, address) = listen("gRPC", named.address)?;
                named.address = address;
                further.push(listener);
            }
            let advertised = config
                .advertised_grpc
                .clone()
                .unwrap_or_else(|| reachable_address(grpc));
            let clock = Arc::new(ClusterClock::new(Arc::new(SystemClock::default())));
            let mut registry = Registry::with_prefix("quipu");
            let security = transport_security(&config, &advertised, &clock, &mut registry)?;
            let (dir, node) = (config.data_dir.clone(), config.node_id);
            let checking = spawn_blocking(move || identity::check_unopened(&dir, node));
            checking.await?.map_err(StartError::Refused)?;
            // A wrong list of voters must not create a data directory.
            BootstrapConfig::new(&config, advertised.clone())?;
            let (progress, http_stop) = (Arc::default(), CancellationToken::new());
            let mut http_server = StartingServer::new(
                http_listener,
                security.clone(),
                &progress,
                http_stop.clone(),
            );
            let opening = open_stores(&config, Arc::clone(&clock) as _, &progress);
            let (stores, disk, recovery) = http_server.during(opening).await?;
            let connector = Connector::new(security.clone());
            let dir = config.data_dir.clone();
            let birthmark = spawn_blocking(move || identity::birthmark(&dir)).await?;
            let resolving = resolve_identity(&mut config, &stores, birthmark, &connector);
            let notes = http_server.during(resolving).await?;
            let link_bytes = peer::max_link_bytes(config.memory_bytes);
            let links = PeerLinks::new(config.node_id, link_bytes, connector.clone());
            let environment = Environment {
                advertised,
                replicator: Replicator::new(
                    config.node_id,
                    stores.clone(),
                    Arc::clone(&links) as _,
                )
                // An instance grows to about a mebibyte.
                .max_instances((config.memory_bytes >> 20).max(128))
                .max_busy_groups(32 * tokio::runtime::Handle::current().metrics().num_workers()),
                stores,
                disk,
                notes,
                clock,
                links: Arc::clone(&links),
                dialer: Arc::new(connector),
                buckets: Arc::new(quipu_bucket::ObjectStores),
                security,
            };
            let (parts, startup) = Parts::new(&config, &environment, &mut registry)?;
            links.start(parts.host());
            parts.connect();

            let grpc = serve_grpc(parts.api(), grpc_server(&parts, grpc_listener, &config));
            let mut client_servers = vec![spawn_server(&parts, "gRPC server", grpc)];
            for (listener, named) in further.into_iter().zip(&config.further_grpc_listeners) {
                let api = parts.api().for_listener(named, false);
                let server = client_grpc_server(&parts, &api, listener, &config);
                client_servers.push(spawn_server(&parts, "gRPC server", serve_grpc(api, server)));
            }
            let console: http::Console = config.has_console.then(Arc::default);
            let health = Arc::clone(&parts.health_metrics);
            let routes = http::routes(parts.services.clone(), registry, health, console.clone());
            let broker = Self {
                client_servers,
                http: spawn_server(&parts, "HTTP server", http_server.finish(routes)),
                console,
                advertised_grpc: environment.advertised,
                parts,
                links,
                addresses,
                recovery,
                shutdown_grace: config.shutdown_grace,
                http_stop,
            };
            broker.run_startup(startup).await
        })
    }

    /// Runs the startup. A single node waits for it. Other nodes run it in the background, because
    /// it may depend on nodes that are not started yet.
    async fn run_startup(self, startup: Startup) -> Result<Self, StartError> {
        let Parts {
            services,
            background,
            ..
        } = &self.parts;
        let (owner, stop) = (&services.node.tasks, &services.node.stop);
        let sampling = sampler::run(Arc::clone(&services.sampler))
            .map(drop)
            .boxed();
        background.spawn(owner.own_until("statistics", stop.clone(), sampling));
        // A node may need new certificates to join its cluster, so reloading starts first.
        if let Some(security) = services.health.transport_security.clone() {
            let reloading = owner.own_until("certificates", stop.clone(), security.maintain());
            background.spawn(stop.clone().run_until_cancelled_owned(reloading));
        }
        if startup.bootstrap.is_single_node() {
            if let Err(error) = startup.run().await {
                self.abort_start().await;
                return Err(error);
            }
        } else {
            let (failure, stop) = (startup.failure.clone(), stop.clone());
            let starting = async move {
                let started = tokio::select! {
                    () = stop.cancelled() => return,
                    started = startup.run() => started,
                };
                if let Err(error) = started {
                    tracing::error!(%error, "the node did not start");
                    failure.send_replace(Some(NodeFailure::Start(error.to_string())));
                }
            };
            background.spawn(owner.own("start", starting.boxed()));
        }
        tracing::info!(
            node = %services.node.id,
            grpc = %self.addresses.grpc,
            http = %self.addresses.http,
            partitions = self.recovery.partitions,
            recovery_ms = self.recovery.took_ms,
            version = VERSION,
            commit = services.sampler.statistics.commit,
            "the broker is up"
        );
        Ok(self)
    }

    /// Stops the servers, links and partitions of a node that failed to start.
    async fn abort_start(self) {
        self.parts.services.node.stop.cancel();
        self.http_stop.cancel();
        for server in self.client_servers.into_iter().chain([self.http]) {
            server.abort();
            let _ = server.await;
        }
        self.parts.stop().await;
    }

    /// Returns the addresses on which the node listens.
    pub fn addresses(&self) -> Addresses {
        self.addresses
    }

    /// Lets the node reach the sources of its mirrors.
    pub fn set_mirror_sources(&self, opener: Arc<dyn crate::mirror::SourceOpener>) {
        self.parts.set_mirror_sources(opener);
    }

    /// Serves clients through another protocol. The future that `serve` returns must run until
    /// [`BrokerApi::stopping`] resolves, and then finish the requests in flight.
    pub fn attach<S>(&mut self, serve: impl FnOnce(BrokerApi) -> S)
    where
        S: Future<Output = ()> + Send + 'static,
    {
        let api = self.parts.api();
        let server = spawn_server(&self.parts, "server for clients", Box::pin(serve(api)));
        self.client_servers.push(server);
    }

    /// Returns the `host:port` at which clients reach the gRPC listener.
    pub fn advertised_grpc(&self) -> &str {
        &self.advertised_grpc
    }

    /// Serves all paths of the HTTP port except `/metrics`, `/healthz` and `/readyz`. Only the
    /// first call has an effect, and only with [`BrokerConfig::has_console`].
    ///
    /// A secure node passes on only authenticated requests, with their
    /// [`Principal`](quipu_model::acl::Principal) as an extension.
    pub fn attach_console(&self, routes: axum::Router) {
        if let Some(console) = &self.console {
            let _ = console.set(routes);
        }
    }

    /// Starts to reload the certificates now instead of within 30 s. If the new ones are unusable,
    /// the node logs the reason and keeps the previous ones. An insecure node does nothing.
    pub fn reload_certificates(&self) {
        if let Some(security) = &self.parts.services.health.transport_security {
            security.request_reload();
        }
    }

    /// Returns the result of the recovery of the data directory.
    pub fn recovery(&self) -> &RecoveryReport {
        &self.recovery
    }

    /// Returns the queues of this node for tests. A front must use [`BrokerApi`], which authorizes.
    #[doc(hidden)]
    pub fn queues(&self) -> &Arc<Queues> {
        &self.parts.services.queues
    }

    /// Resolves when the node has failed and cannot continue. The process must then exit without
    /// calling [`Broker::shutdown`].
    pub fn failed(&self) -> impl Future<Output = NodeFailure> + Send + 'static {
        let (parts, links) = (self.parts.failed(), self.links.tasks().failed());
        async move {
            tokio::select! {
                biased;
                cause = parts => cause,
                cause = links => cause.into(),
            }
        }
    }

    /// Shuts the node down: transfers leadership to other nodes, stops accepting requests, waits
    /// for requests in flight for at most the configured grace period, stops the partitions, and
    /// writes a checkpoint.
    ///
    /// # Errors
    /// Returns an error if the disk fails. Acknowledged records are safe nevertheless, except jobs
    /// that Redis clients were popping.
    pub fn shutdown(self) -> BoxFuture<'static, Result<(), StorageFailure>> {
        Box::pin(async move {
            tracing::info!("shutting down");
            let left = self.parts.leave(self.shutdown_grace).await;
            let deadline = Instant::now() + self.shutdown_grace;
            for mut server in self.client_servers {
                if timeout_at(deadline, &mut server).await.is_err() {
                    tracing::warn!(
                        "requests were still in flight after {:?}: their connections were closed",
                        self.shutdown_grace
                    );
                    server.abort();
                }
            }
            self.parts.stop().await;
            let stores = self.parts.services.health.stores.clone();
            let closed = spawn_blocking(move || stores.close()).await;
            self.http_stop.cancel();
            self.http.abort();
            let _ = self.http.await;
            tracing::info!("the broker is down");
            left.and(closed.unwrap_or(Ok(())))
        })
    }
}

impl Parts {
    /// Returns the reason with which `/readyz` fails, or `None` if the node is ready.
    pub fn not_ready_reason(&self) -> Option<String> {
        self.services.not_ready_reason()
    }
}

/// Returns a listener and its actual address.
fn listen(
    what: &'static str,
    address: SocketAddr,
) -> Result<(TcpListener, SocketAddr), StartError> {
    let failed = |error| StartError::Listen {
        what,
        address,
        error,
    };
    let listener = quipu_transport::bind(address).map_err(failed)?;
    let actual = listener.local_addr().map_err(failed)?;
    Ok((listener, actual))
}

/// Spawns a server that must run until the node stops.
fn spawn_server(
    parts: &Parts,
    name: &'static str,
    server: BoxFuture<'static, ()>,
) -> JoinHandle<()> {
    let node = &parts.services.node;
    tokio::spawn(node.tasks.own_until(name, node.stop.clone(), server))
}

/// Loads the certificates of a secure node.
fn transport_security(
    config: &BrokerConfig,
    advertised_grpc: &str,
    clock: &Arc<ClusterClock>,
    registry: &mut Registry,
) -> Result<Option<Arc<TransportSecurity>>, TlsError> {
    let Some(security) = &config.security else {
        return Ok(None);
    };
    let host = |address: &str| {
        address
            .rsplit_once(':')
            .map_or(address, |it| it.0)
            .to_owned()
    };
    let unnamed_kafka = config
        .advertised_kafka
        .iter()
        .filter(|_| config.kafka_listeners.is_empty());
    let mut hosts = vec![host(advertised_grpc)];
    hosts.extend(unnamed_kafka.map(|address| host(address)));
    let mut listeners = BTreeMap::<_, ListenerCertificate>::new();
    for named in config
        .kafka_listeners
        .iter()
        .chain(&config.further_grpc_listeners)
    {
        if let Some(dir) = &named.certs_dir {
            let certificate = listeners.entry(named.name.clone()).or_default();
            certificate.dir.clone_from(dir);
            certificate.hosts.push(host(&named.advertised()));
        } else if named.protocol.is_none_or(ListenerProtocol::requires_tls) {
            hosts.push(host(&named.advertised()));
        }
    }
    let settings = SecuritySettings {
        tls: security.tls.clone(),
        hosts,
        is_alone: config.membership == Membership::SingleNode,
        listeners,
        enforces_acls: security.enforcement == Enforcement::Enforce,
        max_connections: config.max_connections,
    };
    TransportSecurity::load(settings, Arc::clone(clock) as _, registry).map(Some)
}

fn grpc_limits(parts: &Parts, config: &BrokerConfig) -> GrpcLimits {
    GrpcLimits {
        max_connections: config.max_connections,
        max_arriving_bytes: config.memory_bytes / 8,
        max_window_bytes: config.memory_bytes / 8,
        budgets: parts.services.health.budgets.clients.clone(),
    }
}

fn client_grpc_server(
    parts: &Parts,
    api: &BrokerApi,
    listener: TcpListener,
    config: &BrokerConfig,
) -> GrpcServer {
    let open_connections = parts.services.fetcher.metrics.connections.clone();
    let stop = parts.services.node.stop.clone();
    GrpcServer::for_clients(
        listener,
        api.acceptor(),
        grpc_limits(parts, config),
        open_connections,
        stop,
    )
}

/// Creates the gRPC server with the services for other nodes.
fn grpc_server(parts: &Parts, listener: TcpListener, config: &BrokerConfig) -> GrpcServer {
    let limits = grpc_limits(parts, config);
    let (services, peers) = (&parts.services, parts.peer_services());
    let stop = &services.node.stop;
    let max_link_bytes = peer::max_link_bytes(config.memory_bytes);
    let links = peer::service(parts.host(), stop.clone(), max_link_bytes);
    let open_connections = services.fetcher.metrics.connections.clone();
    let acceptor = services.acceptor.clone();
    GrpcServer::new(
        listener,
        acceptor,
        limits,
        links,
        open_connections,
        stop.clone(),
    )
    .add_node_service(peers.controller)
    .add_node_service(peers.queues)
    .add_node_service(peers.exchanges)
    .add_node_service(peers.schemas)
    .add_node_service(peers.streams)
    .add_node_service(peers.transactions)
    .add_node_service(peers.health)
    .add_node_service(peers.mirrors)
    .add_node_service(peers.lag)
    .add_node_service(peers.records)
}
