//! Requests that describe and administer the cluster.

use std::collections::HashMap;

use futures::future::BoxFuture;
use quipu_model::{NodeId, PartitionId, TimestampMs, acl::Operation};
use quipu_proto::peer::v1::{DrainNode, Reassign, RemoveNode, change_request::Change};

use super::session::{Resource, Session};
use crate::{
    core::{ClusterDescription, NodeLoad, RebalancePlan},
    error::BrokerError,
    health::{ClusterHealth, check_cluster, most_severe_problem},
    metadata::{Quota, QuotaChange},
};

impl Session {
    /// Returns the id of this node.
    pub fn node(&self) -> NodeId {
        self.unrestricted().node
    }

    /// Resolves when the node stops. The caller must not accept more requests then.
    pub fn stopping(&self) -> impl Future<Output = ()> + Send + use<> {
        self.unrestricted().stop.clone().cancelled_owned()
    }

    /// Returns the current time according to the node's clock.
    pub fn now(&self) -> TimestampMs {
        self.unrestricted().now()
    }

    /// Returns the id, the controller and the nodes of the cluster.
    pub fn cluster(&self) -> ClusterDescription {
        self.unrestricted().describe_cluster()
    }

    /// Counts the replicas and leaders of each node.
    pub fn node_loads(&self) -> HashMap<NodeId, NodeLoad> {
        self.unrestricted().node_loads()
    }

    /// Returns the most severe problem of this node.
    pub fn node_problem(&self) -> Option<String> {
        // Every client asks when it connects, so a missing right is no event for the audit log.
        self.may_describe(Resource::Cluster)
            .then(|| most_severe_problem(self.unrestricted()))?
    }

    /// Checks all nodes and all partitions.
    ///
    /// # Errors
    /// Returns an error if this node has not joined the cluster yet or was removed from it.
    pub fn check_health(&self) -> BoxFuture<'_, Result<ClusterHealth, BrokerError>> {
        Box::pin(async move {
            check_cluster(self.authorize(Operation::Describe, Resource::Cluster)?).await
        })
    }

    /// Plans the fewest changes that spread replicas and leaders evenly over the nodes. With
    /// `leaders_only`, no replica moves.
    ///
    /// # Errors
    /// Returns an error if a node is unreachable.
    pub fn plan_rebalance(
        &self,
        leaders_only: bool,
    ) -> BoxFuture<'_, Result<RebalancePlan, BrokerError>> {
        Box::pin(async move {
            let core = self.authorize(Operation::Describe, Resource::Cluster)?;
            core.plan_rebalance(leaders_only).await
        })
    }

    /// Starts the reassignment of a partition to other nodes.
    ///
    /// # Errors
    /// Returns an error if the reassignment is rejected or the cluster metadata cannot be changed
    /// now.
    pub fn reassign<'a>(
        &'a self,
        topic: &'a str,
        partition: PartitionId,
        replicas: &'a [NodeId],
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let core = self.authorize(Operation::Alter, Resource::Cluster)?;
            let reassign = Change::Reassign(Reassign {
                name: topic.to_owned(),
                partition: partition.get(),
                replicas: replicas.iter().map(|node| node.get()).collect(),
            });
            core.controller()?
                .change_and_wait(reassign, self.author())
                .await
        })
    }

    /// Transfers the leadership of a partition from this node to another replica.
    ///
    /// # Errors
    /// Returns an error if this node does not lead the partition or the other replica cannot lead
    /// it.
    pub fn transfer_leader<'a>(
        &'a self,
        topic: &'a str,
        partition: PartitionId,
        to: NodeId,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let core = self.authorize(Operation::Alter, Resource::Cluster)?;
            core.transfer_leader(topic, partition, to).await
        })
    }

    /// Starts to move all replicas of a node to other nodes.
    ///
    /// # Errors
    /// Returns an error if the change is rejected or the cluster metadata cannot be changed now.
    pub fn drain_node(&self, node: NodeId) -> BoxFuture<'_, Result<(), BrokerError>> {
        Box::pin(async move {
            let core = self.authorize(Operation::Alter, Resource::Cluster)?;
            let node_id = node.get();
            let drain = Change::DrainNode(DrainNode { node_id });
            core.controller()?
                .change_and_wait(drain, self.author())
                .await
        })
    }

    /// Removes a drained node from the cluster.
    ///
    /// # Errors
    /// Returns an error if the change is rejected or the cluster metadata cannot be changed now.
    pub fn remove_node(&self, node: NodeId) -> BoxFuture<'_, Result<(), BrokerError>> {
        Box::pin(async move {
            let core = self.authorize(Operation::Alter, Resource::Cluster)?;
            let node_id = node.get();
            let remove = Change::RemoveNode(RemoveNode { node_id });
            core.controller()?
                .change_and_wait(remove, self.author())
                .await
        })
    }

    /// Returns all quotas, sorted by user and client id. Defaults come before names.
    ///
    /// # Errors
    /// Returns an error if the caller is not authorized.
    pub fn quotas(&self) -> Result<Vec<Quota>, BrokerError> {
        let core = self.authorize(Operation::DescribeConfigs, Resource::Cluster)?;
        Ok(core.metadata.image().quotas.list())
    }

    /// Validates a change of a quota without applying it.
    ///
    /// # Errors
    /// Returns an error if the change would be rejected.
    pub fn check_quota(&self, change: QuotaChange) -> Result<(), BrokerError> {
        let core = self.authorize(Operation::AlterConfigs, Resource::Cluster)?;
        let image = core.metadata.image();
        image.quotas.decide(change.into()).map(drop)
    }

    /// Changes a quota. Returns the new quota.
    ///
    /// # Errors
    /// Returns an error if the change is rejected or the cluster metadata cannot be changed now.
    pub fn alter_quota(&self, change: QuotaChange) -> BoxFuture<'_, Result<Quota, BrokerError>> {
        Box::pin(async move {
            let core = self.authorize(Operation::AlterConfigs, Resource::Cluster)?;
            core.controller()?.alter_quota(change, self.author()).await
        })
    }
}
