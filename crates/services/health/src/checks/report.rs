//! The result of a health check, and the encoding of its problems between nodes.

use quipu_model::{NodeId, PartitionId};
use quipu_proto::v1;
use uuid::Uuid;

/// The health of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterHealth {
    pub cluster_id: Option<Uuid>,
    pub metadata_leader: Option<NodeId>,
    /// The number of nodes that were checked.
    pub nodes: u32,
    /// The number of partitions that were checked, including those of internal topics.
    pub partitions: u32,
    /// Empty if and only if the cluster is healthy.
    pub problems: Vec<HealthProblem>,
    /// The number of replicas that a rebalance would move.
    pub uneven_replicas: u32,
    /// The number of preferred leaders that a rebalance would change.
    pub uneven_leaders: u32,
}

/// A problem of a node or of partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthProblem {
    pub kind: ProblemKind,
    /// `None` if the problem does not belong to one node.
    pub node: Option<NodeId>,
    /// Empty if the problem affects the node itself.
    pub topic: String,
    pub partitions: Vec<PartitionId>,
    /// One line that describes the problem and its remedy.
    pub message: String,
    /// The unreachable nodes without which the partitions have no quorum.
    pub waits_for: Vec<NodeId>,
}

/// The kind of a problem. `proto/quipu/v1/health.proto` defines each of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProblemKind {
    /// The problem concerns the bucket, or a node with another version has reported it.
    Unknown,
    NodeUnreachable,
    NodeNotReady,
    NodeDraining,
    NodeDiskFailed,
    NodeDiskFull,
    NodeOutOfMemory,
    NoLeader,
    ReplicaBehind,
    ReplicaFailed,
    ReplicaCorrupt,
    PartitionMoving,
    NodeClockDiffers,
    NodeRejected,
    NodeCertificate,
    TooFewReplicas,
}

impl From<v1::HealthProblem> for HealthProblem {
    fn from(problem: v1::HealthProblem) -> Self {
        let kind = match problem.kind() {
            v1::ProblemKind::Unspecified => ProblemKind::Unknown,
            v1::ProblemKind::NodeUnreachable => ProblemKind::NodeUnreachable,
            v1::ProblemKind::NodeNotReady => ProblemKind::NodeNotReady,
            v1::ProblemKind::NodeDraining => ProblemKind::NodeDraining,
            v1::ProblemKind::NodeDiskFailed => ProblemKind::NodeDiskFailed,
            v1::ProblemKind::NodeDiskFull => ProblemKind::NodeDiskFull,
            v1::ProblemKind::NodeOutOfMemory => ProblemKind::NodeOutOfMemory,
            v1::ProblemKind::NoLeader => ProblemKind::NoLeader,
            v1::ProblemKind::ReplicaBehind => ProblemKind::ReplicaBehind,
            v1::ProblemKind::ReplicaFailed => ProblemKind::ReplicaFailed,
            v1::ProblemKind::ReplicaCorrupt => ProblemKind::ReplicaCorrupt,
            v1::ProblemKind::PartitionMoving => ProblemKind::PartitionMoving,
            v1::ProblemKind::NodeClockDiffers => ProblemKind::NodeClockDiffers,
            v1::ProblemKind::NodeRejected => ProblemKind::NodeRejected,
            v1::ProblemKind::NodeCertificate => ProblemKind::NodeCertificate,
            v1::ProblemKind::TooFewReplicas => ProblemKind::TooFewReplicas,
        };
        Self {
            kind,
            node: (problem.node != 0).then(|| NodeId::new(problem.node)),
            topic: problem.topic,
            partitions: problem
                .partitions
                .into_iter()
                .map(PartitionId::new)
                .collect(),
            message: problem.message,
            waits_for: problem.waits_for.into_iter().map(NodeId::new).collect(),
        }
    }
}

impl From<HealthProblem> for v1::HealthProblem {
    fn from(problem: HealthProblem) -> Self {
        let kind = match problem.kind {
            ProblemKind::Unknown => v1::ProblemKind::Unspecified,
            ProblemKind::NodeUnreachable => v1::ProblemKind::NodeUnreachable,
            ProblemKind::NodeNotReady => v1::ProblemKind::NodeNotReady,
            ProblemKind::NodeDraining => v1::ProblemKind::NodeDraining,
            ProblemKind::NodeDiskFailed => v1::ProblemKind::NodeDiskFailed,
            ProblemKind::NodeDiskFull => v1::ProblemKind::NodeDiskFull,
            ProblemKind::NodeOutOfMemory => v1::ProblemKind::NodeOutOfMemory,
            ProblemKind::NoLeader => v1::ProblemKind::NoLeader,
            ProblemKind::ReplicaBehind => v1::ProblemKind::ReplicaBehind,
            ProblemKind::ReplicaFailed => v1::ProblemKind::ReplicaFailed,
            ProblemKind::ReplicaCorrupt => v1::ProblemKind::ReplicaCorrupt,
            ProblemKind::PartitionMoving => v1::ProblemKind::PartitionMoving,
            ProblemKind::NodeClockDiffers => v1::ProblemKind::NodeClockDiffers,
            ProblemKind::NodeRejected => v1::ProblemKind::NodeRejected,
            ProblemKind::NodeCertificate => v1::ProblemKind::NodeCertificate,
            ProblemKind::TooFewReplicas => v1::ProblemKind::TooFewReplicas,
        };
        Self {
            kind: kind.into(),
            node: problem.node.map_or(0, NodeId::get),
            topic: problem.topic,
            partitions: problem.partitions.iter().map(|id| id.get()).collect(),
            message: problem.message,
            waits_for: problem.waits_for.iter().map(|id| id.get()).collect(),
        }
    }
}
