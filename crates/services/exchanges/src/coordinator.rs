//! Serves the topology while this node leads its partition.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::{Mutex, RwLock};
use quipu_metadata::{BrokerError, MetadataImage, Reason};
use quipu_model::{PartitionId, PartitionKey};
use quipu_node::{
    CoordinatorHandle, LeaderCall, Node, PeerChannel, PeerReply, RunningReplica, Runtime,
};
use quipu_proto::peer::v1::{
    TopologyRequest, TopologyResponse, TopologyVersion, exchanges_client::ExchangesClient,
};
use quipu_replication::Watchable;
use tokio::time::{Instant, timeout};

use crate::{catalog::Catalog, entries::new_id};

pub(crate) const TOPOLOGY_KEY: PartitionKey = PartitionKey {
    topic: MetadataImage::AMQP_TOPIC_ID,
    partition: PartitionId::new(0),
};
/// A node routes with its copy for this time after it has asked for it.
pub(crate) const LEASE: Duration = Duration::from_secs(5);
const MAX_WAIT: Duration = Duration::from_secs(2);

/// The time of each node's last request, and the version that the node had.
#[derive(Debug, Default)]
struct Leases {
    /// The present coordinator, with the time of its first response. Until then, an earlier one may
    /// have served any node.
    since: Option<(u64, Instant)>,
    nodes: HashMap<u64, (Instant, TopologyVersion)>,
}

#[derive(Debug)]
pub(crate) struct Coordinator {
    node: Arc<Node>,
    /// The catalog of this node's replica, if it has had one.
    catalog: RwLock<Option<Arc<CoordinatorHandle<Catalog>>>>,
    changes: Watchable<()>,
    leases: Mutex<Leases>,
}

impl Coordinator {
    pub(crate) fn new(node: &Arc<Node>) -> Self {
        Self {
            node: Arc::clone(node),
            catalog: RwLock::default(),
            changes: Watchable::default(),
            leases: Mutex::default(),
        }
    }

    pub(crate) fn on_replica_started(&self, running: &RunningReplica) {
        if running.partition.key() == TOPOLOGY_KEY {
            let handle = Arc::new(CoordinatorHandle::new(Arc::new(self.changes.clone())));
            let (host, topic) = (self.node.id_and_clock(), MetadataImage::AMQP_TOPIC);
            Runtime::new(host, topic, running, &handle, || Catalog::new(new_id())).spawn();
            *self.catalog.write() = Some(handle);
        }
    }

    pub(crate) async fn serve(
        &self,
        request: TopologyRequest,
    ) -> Result<TopologyResponse, BrokerError> {
        let catalog = self.catalog.read().clone().ok_or_else(not_coordinator)?;
        let known = request.known.unwrap_or_default();
        let lease = request.node.map(|node| (node, (Instant::now(), known)));
        self.leases.lock().nodes.extend(lease);
        if request.waits {
            let mut changes = self.changes.subscribe();
            if catalog.call(move |it, _, _| it.since(known)).await?.version == Some(known) {
                let _ = timeout(MAX_WAIT, changes.changed()).await;
            }
        }
        let serving = catalog.call(move |it, now, effects| {
            let change = request.change.map(|change| it.change(now, change, effects));
            Ok::<_, BrokerError>(TopologyResponse {
                is_refused: change.transpose()? == Some(false),
                ..it.since(known)
            })
        });
        // A deposed coordinator must neither replace a newer topology nor extend a lease.
        let response = catalog.confirmed(serving).await??;
        Ok(TopologyResponse {
            leases_ms: self.leases_before(response.version.unwrap_or_default()),
            ..response
        })
    }

    /// Returns how long each node may still route with an earlier version.
    fn leases_before(&self, version: TopologyVersion) -> HashMap<u64, u64> {
        let (mut leases, now) = (self.leases.lock(), Instant::now());
        let same = leases.since.filter(|it| it.0 == version.coordinator);
        let since = leases
            .since
            .insert(same.unwrap_or((version.coordinator, now)))
            .1;
        let others = self.node.node_addresses.others().into_keys();
        let rests = others.chain([self.node.id]).filter_map(|node| {
            let asked = match leases.nodes.get(&node.get()) {
                Some((_, known)) if *known == version => return None,
                lease => lease.map_or(since, |it| it.0.max(since)),
            };
            let rest = (asked + LEASE).checked_duration_since(now)?;
            Some((node.get(), rest.as_millis() as u64 + 1))
        });
        rests.collect()
    }
}

/// Reads or changes the topology. The repetition of a change is refused, or has the same effect.
pub(crate) struct TopologyCall<'a>(pub &'a Coordinator, pub TopologyRequest);

impl LeaderCall for TopologyCall<'_> {
    type Reply = TopologyResponse;

    async fn perform(&self, _: PartitionKey) -> Result<Self::Reply, BrokerError> {
        self.0.serve(self.1.clone()).await
    }

    async fn send(&self, _: PartitionKey, channel: PeerChannel) -> PeerReply<Self::Reply> {
        let mut client = ExchangesClient::new(channel).max_decoding_message_size(usize::MAX);
        let mut reply = client.topology(self.1.clone()).await?.into_inner();
        Ok(reply.error.take().map_or(Ok(reply), |it| Err(it.into())))
    }
}

pub(crate) fn not_coordinator() -> BrokerError {
    let message = "the coordinator of the AMQP topology is changing: retry shortly";
    BrokerError::new(Reason::NotCoordinator, message)
}
