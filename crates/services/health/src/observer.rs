//! Collects what the plans for healing and balance need to know about all nodes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::join_all;
use parking_lot::Mutex;
use quipu_metadata::{MetadataImage, NodeReport, Observations, UpkeepPlan, plan_upkeep};
use quipu_model::NodeId;
use quipu_node::{Node, Volumes};
use quipu_proto::peer::v1::{NodeUsage, ReportUsageRequest, health_client::HealthClient};
use quipu_replication::{Replicator, blocking};
use quipu_storage::Stores;
use quipu_transport::{MAX_MESSAGE_BYTES, peer::Host};
use tokio::time::{Instant, timeout_at};

use super::{
    catch_ups::{CatchUp, CatchUps},
    usage,
};

const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub struct Observer {
    pub node: Arc<Node>,
    pub stores: Stores,
    volumes: Volumes,
    replicator: Replicator,
    host: Arc<dyn Host>,
    /// The time since which each unreachable node has been silent.
    silent_since: Mutex<BTreeMap<NodeId, Instant>>,
    catch_ups: CatchUps,
}

impl Observer {
    pub fn new(
        node: Arc<Node>,
        stores: Stores,
        volumes: Volumes,
        replicator: Replicator,
        host: Arc<dyn Host>,
    ) -> Self {
        Self {
            node,
            stores,
            volumes,
            replicator,
            host,
            silent_since: Mutex::default(),
            catch_ups: CatchUps::default(),
        }
    }

    /// Returns the report of this node, unless it may still start replicas that it has lost.
    pub async fn own_usage(&self) -> Option<NodeUsage> {
        self.volumes.refresh().await;
        let is_ready = *self.node.ready.borrow();
        is_ready.then(|| NodeUsage {
            is_throttled: self.host.catch_up_throttle().is_limiting(),
            copy_limit: usage::encode_limit(self.replicator.copy_limit()).into(),
            ..usage::measure(&self.node, &self.stores, &self.volumes)
        })
    }

    /// Returns the unreachable nodes, each with the time since the first call that found it so.
    pub fn silent_nodes(&self) -> BTreeMap<NodeId, Duration> {
        let (image, mut known) = (self.node.metadata.image(), self.silent_since.lock());
        let silent = image
            .nodes
            .keys()
            .filter(|it| !self.node.node_addresses.is_reachable(**it));
        let since = |node: &NodeId| (*node, known.get(node).copied().unwrap_or_else(Instant::now));
        *known = silent.map(since).collect();
        known
            .iter()
            .map(|(node, since)| (*node, since.elapsed()))
            .collect()
    }

    /// Asks all reachable nodes for their reports.
    pub async fn observe(&self) -> Observations {
        let silent = self.silent_nodes();
        let mut nodes: Vec<_> = self.node.metadata.image().nodes.keys().copied().collect();
        nodes.retain(|node| !silent.contains_key(node));
        nodes.sort_unstable();
        let reports = join_all(nodes.iter().map(|node| self.ask(*node))).await;
        let reports = nodes.into_iter().zip(reports).filter_map(|(node, usage)| {
            Some((
                node,
                usage::decode(usage.filter(|it| it.node_id == node.get())?),
            ))
        });
        let image = self.node.metadata.image();
        let reports = reports.filter(|(node, report)| !is_outdated(&image, *node, report));
        Observations {
            now: self.node.now(),
            voters: self.node.metadata_voters(),
            reports: reports.collect(),
            silent,
            loads: None,
        }
    }

    /// Returns the progress of each catch-up, rebuild and drain. A rate needs an earlier call.
    pub fn catch_ups(&self, image: &MetadataImage, seen: &Observations) -> Vec<CatchUp> {
        self.catch_ups.observe(image, seen)
    }

    async fn ask(&self, node: NodeId) -> Option<NodeUsage> {
        if node == self.node.id {
            return self.own_usage().await;
        }
        let address = self.node.node_addresses.address_of(node)?.address;
        let deadline = Instant::now() + REPORT_TIMEOUT;
        let channel = self.node.peers.connect(&address, deadline).await.ok()?;
        let mut client = HealthClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let response = timeout_at(deadline, client.report_usage(ReportUsageRequest {})).await;
        Some(response.ok()?.ok()?.into_inner())
    }

    /// Plans on another thread, because a large cluster takes seconds.
    pub async fn plan(&self, image: Arc<MetadataImage>, seen: Observations) -> UpkeepPlan {
        let planning = blocking(self.stores.first(), move || plan_upkeep(&image, &seen));
        planning.await.unwrap_or_default()
    }
}

/// Returns whether a node still runs a replica that has moved away. If the partition moved back,
/// that replica would acknowledge entries, and then be deleted when the node learns of the first
/// move.
fn is_outdated(image: &MetadataImage, node: NodeId, report: &NodeReport) -> bool {
    report
        .replicas
        .keys()
        .any(|key| image.is_assigned_elsewhere(*key, node))
}
