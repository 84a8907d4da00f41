//! Requests that describe and administer the cluster.

use std::collections::HashMap;

use futures::future::BoxFuture;
use quipu_health::checks::{ClusterHealth, check_cluster, most_severe_problem};
use quipu_metadata::{BrokerError, Quota, QuotaChange, validate_change};
use quipu_model::{NodeId, PartitionId, TimestampMs, acl::Operation};
use quipu_node::{ClusterDescription, NodeLoad, RebalancePlan};
use quipu_proto::{
    peer::v1::{DrainNode, Reassign, RemoveNode, change_request::Change},
    v1::{CancelDrainRequest, ConnectionQuota, RequestQuota},
};

use super::session::{Resource, Session};

/// The requests of a session about nodes, leaders, health and quotas.
#[derive(Clone, Copy, Debug)]
pub struct ClusterCalls<'a> {
    session: &'a Session,
}

impl Session {
    /// Returns the requests about nodes, leaders, health and quotas.
    pub fn cluster(&self) -> ClusterCalls<'_> {
        ClusterCalls { session: self }
    }

    /// Returns the id of this node.
    pub fn node(&self) -> NodeId {
        self.unrestricted().node.id
    }

    /// Resolves when the node stops. The caller must not accept more requests then.
    pub fn stopping(&self) -> impl Future<Output = ()> + Send + use<> {
        self.unrestricted().node.stop.clone().cancelled_owned()
    }

    /// Returns the current time according to the node's clock.
    pub fn now(&self) -> TimestampMs {
        self.unrestricted().node.now()
    }
}

impl<'a> ClusterCalls<'a> {
    /// Returns the id, the controller and the nodes of the cluster, with the addresses for the
    /// client's listener.
    pub fn describe(self) -> ClusterDescription {
        let mut cluster = self.session.unrestricted().node.describe_cluster();
        cluster
            .nodes
            .iter_mut()
            .for_each(|node| self.session.listener().describe(node));
        cluster
    }

    /// Counts the replicas and leaders of each node.
    pub fn node_loads(self) -> HashMap<NodeId, NodeLoad> {
        self.session.unrestricted().node.node_loads()
    }

    /// Returns the most severe problem of this node.
    pub fn node_problem(self) -> Option<String> {
        // Every client asks when it connects, so a missing right is no event for the audit log.
        self.session
            .may_describe(Resource::Cluster)
            .then(|| most_severe_problem(&self.session.unrestricted().health))?
    }

    /// Checks all nodes and all partitions.
    ///
    /// # Errors
    /// Returns an error if this node has not joined the cluster yet or was removed from it.
    pub fn check_health(self) -> BoxFuture<'a, Result<ClusterHealth, BrokerError>> {
        Box::pin(async move {
            check_cluster(
                &self
                    .session
                    .authorize(Operation::Describe, Resource::Cluster)?
                    .health,
            )
            .await
        })
    }

    /// Plans the fewest changes that spread replicas and leaders evenly over the nodes. With
    /// `leaders_only`, no replica moves.
    ///
    /// # Errors
    /// Returns an error if a node is unreachable.
    pub fn plan_rebalance(
        self,
        leaders_only: bool,
    ) -> BoxFuture<'a, Result<RebalancePlan, BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Describe, Resource::Cluster)?;
            services.node.plan_rebalance(leaders_only).await
        })
    }

    /// Starts the reassignment of a partition to other nodes.
    ///
    /// # Errors
    /// Returns an error if the reassignment is rejected or the cluster metadata cannot be changed
    /// now.
    pub fn reassign(
        self,
        topic: &'a str,
        partition: PartitionId,
        replicas: &'a [NodeId],
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Alter, Resource::Cluster)?;
            let reassign = Change::Reassign(Reassign {
                name: topic.to_owned(),
                partition: partition.get(),
                replicas: replicas.iter().map(|node| node.get()).collect(),
            });
            services
                .node
                .controller()?
                .change_and_wait(reassign, self.session.author())
                .await
        })
    }

    /// Transfers the leadership of a partition from this node to another replica.
    ///
    /// # Errors
    /// Returns an error if this node does not lead the partition or the other replica cannot lead
    /// it.
    pub fn transfer_leader(
        self,
        topic: &'a str,
        partition: PartitionId,
        to: NodeId,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Alter, Resource::Cluster)?;
            let drain = async |key| services.queues.drain(key).await;
            services
                .node
                .transfer_leader(topic, partition, to, drain)
                .await
        })
    }

    /// Starts to move all replicas of a node to other nodes.
    ///
    /// # Errors
    /// Returns an error if the change is rejected or the cluster metadata cannot be changed now.
    pub fn drain_node(self, node: NodeId) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Alter, Resource::Cluster)?;
            let node_id = node.get();
            let drain = Change::DrainNode(DrainNode { node_id });
            services
                .node
                .controller()?
                .change_and_wait(drain, self.session.author())
                .await
        })
    }

    /// Ends the drain of a node.
    ///
    /// # Errors
    /// Returns an error if the node was removed or the cluster metadata cannot be changed now.
    pub fn cancel_drain(self, node: NodeId) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Alter, Resource::Cluster)?;
            let cancel = Change::CancelDrain(CancelDrainRequest {
                node_id: node.get(),
            });
            services
                .node
                .controller()?
                .change_and_wait(cancel, self.session.author())
                .await
        })
    }

    /// Removes a drained node from the cluster.
    ///
    /// # Errors
    /// Returns an error if the change is rejected or the cluster metadata cannot be changed now.
    pub fn remove_node(self, node: NodeId) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Alter, Resource::Cluster)?;
            let node_id = node.get();
            let remove = Change::RemoveNode(RemoveNode { node_id });
            let (controller, author) = (services.node.controller()?, self.session.author());
            if node == services.node.id {
                // A removed node receives no more metadata, so it cannot wait for the record.
                controller.change_or_forward(remove, 0, author).await?;
                services.node.removed.send_replace(true);
                return Ok(());
            }
            controller.change_and_wait(remove, author).await
        })
    }

    /// Returns all quotas, sorted by user and client id. Defaults come before names.
    ///
    /// # Errors
    /// Returns an error if the caller is not authorized.
    pub fn quotas(self) -> Result<Vec<Quota>, BrokerError> {
        let services = self
            .session
            .authorize(Operation::DescribeConfigs, Resource::Cluster)?;
        Ok(services.node.metadata.image().quotas.list())
    }

    /// Returns the quotas for new connections, the default first.
    ///
    /// # Errors
    /// Returns an error if the caller is not authorized.
    pub fn connection_quotas(self) -> Result<Vec<ConnectionQuota>, BrokerError> {
        let services = self
            .session
            .authorize(Operation::DescribeConfigs, Resource::Cluster)?;
        Ok(services.node.metadata.image().connection_quotas.list())
    }

    /// Sets or removes a quota for requests.
    ///
    /// # Errors
    /// Returns an error if the change is rejected or the cluster metadata cannot be changed now.
    pub fn alter_request_quota(
        self,
        quota: RequestQuota,
        validate_only: bool,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(self.alter_usage_quota(Change::AlterRequestQuota(quota), validate_only))
    }

    /// Sets or removes a quota for new connections.
    ///
    /// # Errors
    /// Returns an error if the change is rejected or the cluster metadata cannot be changed now.
    pub fn alter_connection_quota(
        self,
        quota: ConnectionQuota,
        validate_only: bool,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(self.alter_usage_quota(Change::AlterConnectionQuota(quota), validate_only))
    }

    async fn alter_usage_quota(
        self,
        change: Change,
        validate_only: bool,
    ) -> Result<(), BrokerError> {
        let node = &self
            .session
            .authorize(Operation::AlterConfigs, Resource::Cluster)?
            .node;
        if validate_only {
            return validate_change(&node.metadata.image(), change);
        }
        node.controller()?
            .change_and_wait(change, self.session.author())
            .await
    }

    /// Validates a change of a quota without applying it.
    ///
    /// # Errors
    /// Returns an error if the change would be rejected.
    pub fn check_quota(self, change: QuotaChange) -> Result<(), BrokerError> {
        let services = self
            .session
            .authorize(Operation::AlterConfigs, Resource::Cluster)?;
        let image = services.node.metadata.image();
        image.quotas.decide(change.into()).map(drop)
    }

    /// Changes a quota. Returns the new quota.
    ///
    /// # Errors
    /// Returns an error if the change is rejected or the cluster metadata cannot be changed now.
    pub fn alter_quota(self, change: QuotaChange) -> BoxFuture<'a, Result<Quota, BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::AlterConfigs, Resource::Cluster)?;
            services
                .node
                .controller()?
                .alter_quota(change, self.session.author())
                .await
        })
    }
}
