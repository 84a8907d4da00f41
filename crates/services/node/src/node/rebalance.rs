//! The plan for `quipu cluster rebalance`.

use std::sync::Arc;

use quipu_metadata::{BrokerError, MetadataImage, Move, Reason, plan_moves};
use quipu_model::{NodeId, PartitionId, TopicName};

use super::Node;

/// The changes that spread replicas and leaders evenly over the nodes.
#[derive(Clone, Debug)]
pub struct RebalancePlan {
    /// Empty if the cluster is balanced.
    pub moves: Vec<PlannedMove>,
    /// The partitions that are already moving. The plan does not change their targets.
    pub in_progress: Vec<PlannedMove>,
}

/// A change of the replicas of a partition. The first node of each list is the preferred leader.
#[derive(Clone, Debug)]
pub struct PlannedMove {
    pub topic: TopicName,
    pub partition: PartitionId,
    /// Empty if the move is in progress.
    pub from: Vec<NodeId>,
    pub to: Vec<NodeId>,
}

impl Node {
    /// Plans the fewest changes that spread replicas and leaders evenly over the nodes. With
    /// `leaders_only`, no replica moves.
    ///
    /// # Errors
    /// Returns an error if a node is unreachable, because replicas could not be moved to it.
    pub async fn plan_rebalance(&self, leaders_only: bool) -> Result<RebalancePlan, BrokerError> {
        self.check_ready()?;
        let image = self.metadata.image();
        if let Some(node) = image
            .nodes
            .keys()
            .find(|node| !self.node_addresses.is_reachable(**node))
        {
            return Err(BrokerError::new(
                Reason::InvalidRequest,
                format!(
                    "{} is unreachable: start it, or remove it with `quipu cluster decommission {node}`, then rebalance",
                    self.node_addresses.address_or_empty(*node)
                ),
            ));
        }
        let moves = plan(Arc::clone(&image), leaders_only).await?;
        let moves = moves.into_iter().filter_map(|planned| {
            let topic = image.topic_by_id(planned.key.topic)?;
            Some(PlannedMove {
                topic: topic.name.clone(),
                partition: planned.key.partition,
                from: planned.from.to_vec(),
                to: planned.to.to_vec(),
            })
        });
        Ok(RebalancePlan {
            moves: moves.collect(),
            in_progress: in_progress(&image),
        })
    }
}

/// Computes the plan on a blocking thread, because it takes long with thousands of partitions.
///
/// # Errors
/// Returns an error if the node is shutting down.
pub async fn plan(image: Arc<MetadataImage>, leaders_only: bool) -> Result<Vec<Move>, BrokerError> {
    let planning = tokio::task::spawn_blocking(move || plan_moves(&image, leaders_only));
    planning.await.map_err(|_| BrokerError::shutting_down())
}

fn in_progress(image: &MetadataImage) -> Vec<PlannedMove> {
    let mut moving = Vec::new();
    for topic in image.topics() {
        for (partition, assignment) in (0..).zip(topic.assignments.iter()) {
            if assignment.is_moving() {
                moving.push(PlannedMove {
                    topic: topic.name.clone(),
                    partition: PartitionId::new(partition),
                    from: Vec::new(),
                    to: assignment.replicas.to_vec(),
                });
            }
        }
    }
    moving
}
