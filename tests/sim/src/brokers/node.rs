//! Assembles the broker of a simulated node.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use prometheus_client::registry::Registry;
use quipu_broker::{
    BrokerConfig, ClusterClock, Membership, NodeAddress, NodeFailure, StartError,
    assembly::{Environment, Parts, Startup},
};
use quipu_model::NodeId;
use quipu_replication::Replicator;
use quipu_storage::{Store, io::Disk};
use quipu_transport::peer::{self, Host};
use tokio::task::JoinHandle;
use tonic::service::Routes;

use super::{bucket::Access, calls::SimDialer, greedy, sockets};
use crate::{
    cluster::Cluster,
    mutants::Mutant,
    network::Link,
    sizes::Sizes,
    trace::{Trace, note},
    workloads::mirror::Sources,
};

pub(super) const INITIAL_VOTERS: u64 = 3;
/// The cache then holds only a part of the objects.
const BUCKET_MEMORY_BYTES: usize = 8 << 20;

/// One boot of a broker.
#[derive(Debug)]
pub(crate) struct Broker {
    pub(crate) parts: Parts,
    pub(crate) routes: Routes,
    startup: JoinHandle<()>,
    start_error: tokio::sync::watch::Receiver<Option<String>>,
}

pub(crate) fn address_of(node: NodeId) -> String {
    format!("{node}:9093")
}

pub(crate) fn node_at(address: &str) -> Option<NodeId> {
    Some(NodeId::new(address.split_once(':')?.0.parse().ok()?))
}

fn config(node: NodeId, mutant: Option<Mutant>) -> BrokerConfig {
    let unused = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let voters = (1..=INITIAL_VOTERS).map(NodeId::new);
    let voters = voters.map(|id| NodeAddress {
        id,
        address: address_of(id),
    });
    let mut config = BrokerConfig::new(node, "simulated".into(), unused, unused);
    if mutant == Some(Mutant::ReusesOffsets) {
        config.feature_level = 12;
    }
    config.retention_interval = Duration::from_secs(10);
    config.membership = if node.get() <= INITIAL_VOTERS {
        Membership::Voters(voters.collect())
    } else {
        Membership::Join(voters.map(|voter| voter.address).collect())
    };
    config
}

impl Broker {
    /// `own` is a link from this boot of the node to itself.
    pub(crate) fn start(
        cluster: &Cluster,
        own: Link,
        (store, disk): (Arc<Store>, Arc<dyn Disk>),
        clock: Arc<ClusterClock>,
        replicator: Replicator,
    ) -> Result<Arc<Self>, StartError> {
        let node = own.from;
        let links = sockets::links(node, own.clone(), Arc::new(cluster.clone()));
        let dialer = SimDialer {
            servers: Arc::new(cluster.clone()),
            mutant: cluster.mutant,
            own: own.clone(),
        };
        let environment = Environment {
            buckets: Arc::new(Access::new(cluster.clone(), own)),
            notes: cluster.notes.lock().clone().unwrap_or_default(),
            advertised: address_of(node),
            stores: store.into(),
            disk,
            clock,
            replicator,
            links: Arc::clone(&links),
            dialer: Arc::new(dialer),
            security: None,
        };
        let mut config = config(node, cluster.mutant);
        // A large step needs three times its size.
        if cluster.uses_bucket && cluster.sizes != Sizes::WIDE {
            config.memory_bytes = BUCKET_MEMORY_BYTES;
        }
        config.memory_bytes = cluster.greedy_memory.unwrap_or(config.memory_bytes);
        let (parts, startup) = Parts::new(&config, &environment, &mut Registry::default())?;
        cluster.network.serve_all(node, parts.host());
        let host = parts.host();
        links.start(Arc::clone(&host));
        if let Some(bytes) = cluster.greedy_memory {
            let hoarding = greedy::hoard(parts.api(), bytes, cluster.invariants.clone());
            tokio::spawn(parts.stop_token().run_until_cancelled_owned(hoarding));
        }
        Ok(Self::run(parts, host, startup, cluster.trace.clone()))
    }

    /// Runs the startup in the background. `host` serves the links of other nodes.
    pub(crate) fn run(
        parts: Parts,
        host: Arc<dyn Host>,
        startup: Startup,
        trace: Trace,
    ) -> Arc<Self> {
        parts.connect();
        let links = peer::service(host, parts.stop_token(), sockets::MAX_LINK_BYTES);
        parts.set_mirror_sources(Arc::new(Sources));
        let (failed, start_error) = tokio::sync::watch::channel(None);
        let node = parts.api().node();
        let startup = tokio::spawn(async move {
            match startup.run().await {
                Ok(()) => note!(trace, "node {node} is ready"),
                Err(error) => drop(failed.send_replace(Some(error.to_string()))),
            }
        });
        Arc::new(Self {
            routes: parts.peer_routes().add_service(links),
            parts,
            startup,
            start_error,
        })
    }

    /// Resolves when the process of a broker would exit.
    pub(crate) async fn failed(&self) -> NodeFailure {
        let mut error = self.start_error.clone();
        let start_failed = async { error.wait_for(Option::is_some).await.ok()?.clone() };
        tokio::select! {
            biased;
            failure = self.parts.failed() => failure,
            Some(error) = start_failed => NodeFailure::Start(error),
        }
    }

    pub(crate) async fn stop(&self) {
        self.startup.abort();
        self.parts.stop().await;
    }
}
