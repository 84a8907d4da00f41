//! The health metrics of a node. They are updated when `/metrics` is read.

use std::{collections::BTreeMap, sync::atomic::AtomicU64};

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::{Registry, Unit},
};
use quipu_metadata::Survives;
use quipu_model::NodeId;
use quipu_node::entries_behind;

use super::{
    HealthChecker, budgets::BudgetMetrics, catch_up_metrics::CatchUpMetrics, cluster::encode,
    node::check_node, problems::Problems, report::ProblemKind, resilience::check_with,
    slowness::DelayMetrics,
};
use crate::Observer;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FollowerLabels {
    follower: u64,
}

#[derive(Debug, Default)]
pub struct HealthMetrics {
    problems: Gauge,
    leaderless: Gauge,
    under_replicated: Gauge,
    corrupt: Gauge,
    quiesced: Gauge,
    asleep: Gauge,
    unreachable: Gauge,
    disk_full: Gauge,
    disk_failed: Gauge,
    can_stop: Gauge,
    survives_node: Gauge,
    survives_zone: Gauge,
    zones: Gauge,
    clock_difference: Gauge<f64, AtomicU64>,
    delays: DelayMetrics,
    budgets: BudgetMetrics,
    lag: Family<FollowerLabels, Gauge>,
    catch_ups: CatchUpMetrics,
    /// The number of times that a replica on this node became leader.
    pub leader_changes: Counter,
}

impl HealthMetrics {
    /// Creates and registers the metrics.
    pub fn new(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        for (name, help, gauge) in [
            (
                "health_problems",
                "Problems that this node reports to `quipu cluster status`, which describes them. 0 is normal, except while nodes restart or partitions move",
                &metrics.problems,
            ),
            (
                "partitions_leaderless",
                "Partitions with a replica on this node that have no known leader, or whose leader has lost its quorum. They accept no records. 0 is normal, except during elections",
                &metrics.leaderless,
            ),
            (
                "partitions_under_replicated",
                "Partitions led by this node that have an unreachable replica or one that does not catch up. The loss of another node may stop them",
                &metrics.under_replicated,
            ),
            (
                "replicas_corrupt",
                "Replicas on this node with corrupt files. The node does not serve them until they are repaired from other nodes",
                &metrics.corrupt,
            ),
            (
                "replicas_quiesced",
                "Replicas on this node whose Raft group is quiesced: without traffic, it sends no heartbeats. High values are normal",
                &metrics.quiesced,
            ),
            (
                "replicas_asleep",
                "Replicas on this node that have ended their Raft instance, because they are idle. High values are normal",
                &metrics.asleep,
            ),
            (
                "nodes_unreachable",
                "Other nodes of the cluster that are down or unreachable from this node. 0 is normal",
                &metrics.unreachable,
            ),
            (
                "disk_full",
                "1 if the disk is full and the node rejects record batches, otherwise 0. It returns to 0 a minute after the last rejection, once there is free space",
                &metrics.disk_full,
            ),
            (
                "disk_failed",
                "1 if a write or sync of the disk failed, otherwise 0. The node accepts no more writes and must be restarted",
                &metrics.disk_failed,
            ),
            (
                "node_can_stop",
                "1 if all partitions and the metadata continue without this node, otherwise 0. `quipu cluster status --can-stop` gives the reason",
                &metrics.can_stop,
            ),
            (
                "cluster_survives_node_failure",
                "1 if all partitions and the metadata continue after the loss of any one node, otherwise 0. `quipu cluster status` gives the reason",
                &metrics.survives_node,
            ),
            (
                "cluster_survives_zone_failure",
                "1 if all partitions and the metadata continue after the loss of any one rack, otherwise 0. This needs three racks",
                &metrics.survives_zone,
            ),
            (
                "cluster_zones",
                "Different racks of the nodes of the cluster",
                &metrics.zones,
            ),
        ] {
            registry.register(name, help, gauge.clone());
        }
        registry.register_with_unit(
            "clock_difference",
            "How far this node's clock is ahead of most nodes' clocks; behind if negative. If no majority agrees: how far the clocks are apart",
            Unit::Seconds,
            metrics.clock_difference.clone(),
        );
        metrics.delays.register(registry);
        metrics.budgets.register(registry);
        registry.register(
            "follower_lag_entries",
            "Largest number of log entries (mostly record batches) that a follower lacks of any partition led by this node, by the follower's node id. If it keeps growing, the follower is too slow",
            metrics.lag.clone(),
        );
        metrics.catch_ups.register(registry);
        registry.register(
            "leader_changes",
            "Times that a replica on this node became leader. A steady increase means that nodes restart or lose connections",
            metrics.leader_changes.clone(),
        );
        metrics
    }

    /// Checks the node and updates the gauges.
    pub async fn update(&self, checker: &HealthChecker, observer: &Observer) {
        let followers = self.update_lag(checker);
        self.delays.update(checker.replicator.timing().delays());
        self.budgets.update(&checker.budgets).await;
        checker.tiering.update_metrics();
        checker.transactions.update_metrics().await;
        let difference_ms = checker.node.clock.difference_ms();
        self.clock_difference.set(difference_ms as f64 / 1000.0);
        let own = async {
            let health = check_node(checker).await;
            self.update_problems(&health.problems);
            self.catch_ups
                .update(observer, &health.problems, &followers)
                .await;
            encode(checker.node.id, health)
        };
        let resilience = check_with(checker, own).await;
        let own = resilience.nodes.get(&checker.node.id);
        let can_stop =
            *checker.node.removed.borrow() || own.is_some_and(|it| it.must_run.is_none());
        self.can_stop.set(can_stop.into());
        self.survives_node
            .set((resilience.survives >= Survives::AnyNode).into());
        self.survives_zone
            .set((resilience.survives >= Survives::AnyZone).into());
        self.zones.set(resilience.zones as i64);
    }

    fn update_problems(&self, problems: &Problems) {
        let set = |gauge: &Gauge, count: usize| gauge.set(i64::try_from(count).unwrap_or(i64::MAX));
        set(&self.problems, problems.len());
        for (gauge, kind) in [
            (&self.leaderless, ProblemKind::NoLeader),
            (&self.under_replicated, ProblemKind::ReplicaBehind),
            (&self.corrupt, ProblemKind::ReplicaCorrupt),
        ] {
            set(gauge, problems.partitions(kind));
        }
        let rejected = problems.nodes(ProblemKind::NodeRejected);
        let unreachable = problems.nodes(ProblemKind::NodeUnreachable);
        set(&self.unreachable, unreachable + rejected);
        for (gauge, kind) in [
            (&self.disk_full, ProblemKind::NodeDiskFull),
            (&self.disk_failed, ProblemKind::NodeDiskFailed),
        ] {
            set(gauge, problems.nodes(kind));
        }
    }

    /// Returns the followers of this node.
    fn update_lag(&self, checker: &HealthChecker) -> Vec<NodeId> {
        let (mut quiesced, mut asleep) = (0, 0);
        let mut lags: BTreeMap<NodeId, u64> = BTreeMap::new();
        let topics = checker.node.table.snapshot();
        for running in topics.values().flat_map(|topic| topic.running()) {
            quiesced += i64::from(running.partition.is_quiesced());
            asleep += i64::from(running.partition.is_asleep());
            for follower in running.partition.progress() {
                let lag = lags.entry(follower.node).or_default();
                *lag = entries_behind(&follower).max(*lag);
            }
        }
        self.quiesced.set(quiesced);
        self.asleep.set(asleep);
        self.lag.clear();
        for (node, lag) in &lags {
            let node = node.get();
            let lag = i64::try_from(*lag).unwrap_or(i64::MAX);
            self.lag
                .get_or_create(&FollowerLabels { follower: node })
                .set(lag);
        }
        lags.into_keys().collect()
    }
}
