//! The commands of `quipu cluster`. The cluster may refuse each of them.

use quipu_broker::api::{AlterClusterConfigRequest, NodeDescription, Session};
use quipu_model::NodeId;
use tokio::time::sleep;

use super::{
    Operator, POLL_INTERVAL, REPLICAS,
    records::{Log, SINGLE},
};
use crate::{mutants::Mutant, trace::note};

/// The operator interrupts a decommission that takes longer.
const MAX_DECOMMISSION_POLLS: u32 = 10;

impl Operator {
    /// Returns the nodes that some machine lists, or none if no machine answers.
    pub(super) async fn members(&self) -> Vec<NodeDescription> {
        let describe = async |it: Session| Ok(it.cluster().describe().nodes);
        self.site.on_any(describe).await.unwrap_or_default()
    }

    pub(super) async fn configure(&self, name: &str, value: impl ToString) -> Result<(), String> {
        let alter = AlterClusterConfigRequest {
            set: [(name.to_owned(), value.to_string())].into(),
            ..AlterClusterConfigRequest::default()
        };
        self.site
            .on_any(async |it: Session| it.operations().alter_config(alter).await.map(drop))
            .await
    }

    /// Changes a setting that has no effect here.
    pub(super) async fn change_metadata(&self) -> Result<(), String> {
        self.configure(
            "quipu.compaction.rate.bytes",
            (1_u64 << 20) + (self.site.random() >> 34),
        )
        .await
    }

    pub(super) async fn drain(&mut self, node: NodeId) -> Result<(), String> {
        self.drained.insert(node);
        let done = self
            .site
            .on_any(async |it: Session| it.cluster().drain_node(node).await)
            .await;
        note!(self.site.trace, "operator: drains node {node}: {done:?}");
        done
    }

    pub(super) async fn cancel_drain(&self, node: NodeId) {
        if self.site.mutant == Some(Mutant::KeepsDraining) {
            return;
        }
        let done = self
            .site
            .on_any(async |it: Session| it.cluster().cancel_drain(node).await)
            .await;
        note!(
            self.site.trace,
            "operator: cancels the drain of node {node}: {done:?}"
        );
    }

    async fn is_draining_another(&self) -> bool {
        self.members().await.iter().any(|it| it.draining)
    }

    pub(super) async fn decommission(&mut self, node: NodeId) {
        if let Err(refusal) = self.drain(node).await {
            // The operator can do without the decommission only if the machine still exists.
            let is_gone = self.fleet.place_of(node).is_none();
            if is_gone && refusal.contains("add a node first") && self.is_draining_another().await {
                self.fleet.add(None);
            }
            return;
        }
        for _ in 0..MAX_DECOMMISSION_POLLS {
            let count = async |it: Session| {
                Ok(it
                    .cluster()
                    .node_loads()
                    .get(&node)
                    .map_or(0, |it| it.replicas))
            };
            if self.site.on_any(count).await == Ok(0) {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        let done = self
            .site
            .on_any(async |it: Session| it.cluster().remove_node(node).await)
            .await;
        note!(self.site.trace, "operator: removes node {node}: {done:?}");
        if let Some(place) = self.fleet.place_of(node).filter(|_| done.is_ok()) {
            self.retire(place);
        }
    }

    pub(super) async fn maintain(&mut self, node: NodeId, begins: bool) {
        self.maintained.insert(node);
        let done = self
            .site
            .on_any(async |it: Session| it.operations().set_maintenance(node, begins).await)
            .await;
        note!(
            self.site.trace,
            "operator: maintenance {begins} of node {node}: {done:?}"
        );
        if done.is_ok() && !begins {
            self.maintained.remove(&node);
        }
    }

    /// Moves a partition to random nodes, whatever their zones and states are.
    pub(super) async fn reassign(&mut self, log: Log) {
        let mut nodes = Vec::from_iter(self.fleet.nodes());
        nodes.sort_by_cached_key(|_| self.rng.next());
        let Some(nodes) = nodes.get(..if log.0 == SINGLE { 1 } else { REPLICAS }) else {
            return;
        };
        // The move can then replace one that adds replicas to the whole topic.
        if log.0 != SINGLE && nodes[0].get().is_multiple_of(2) {
            let set = async |it: Session| {
                it.operations()
                    .set_replication_factor(Some(log.0.to_owned()), REPLICAS as u32)
                    .await
            };
            let done = self.site.on_any(set).await;
            note!(self.site.trace, "operator: replicates {}: {done:?}", log.0);
        }
        let done = self
            .site
            .on_any(async |it: Session| it.cluster().reassign(log.0, log.1, nodes).await)
            .await;
        note!(
            self.site.trace,
            "operator: moves {log:?} to {nodes:?}: {done:?}"
        );
    }

    pub(super) async fn release(&self, (topic, partition): Log) -> Result<(), String> {
        self.site
            .on_any(async |it: Session| {
                it.operations()
                    .release_placement(topic, Some(partition))
                    .await
            })
            .await
    }
}
