//! The settings of a cluster, its own activity, and its recovery.

mod bucket_owner;
mod catch_ups;
pub mod mirrors;
mod owners;
mod resilience;
mod salvage;
mod topics;

use std::sync::Arc;

pub use quipu_proto::v1::{
    AlterClusterConfigRequest as ClusterConfigChange, AmqpBinding, AmqpConsumer, AmqpExchange,
    AmqpPolicy, AmqpQueue, BucketStatus, ClusterSetting, ConnectionQuota,
    DescribeActivityResponse as Activity, DescribeAmqpResponse as AmqpTopology,
    ImportAmqpResponse as AmqpImport, LostPartition, MoveProgress, RequestQuota, RestoreCluster,
    RestorePointSummary, RestoreRequest, RestoreResponse, RestoreTopic, TopicTiers, UsageQuotas,
    VerifyBucketRequest, VerifyBucketResponse, restore_request::Scope as RestoreScope,
};
use quipu_proto::v1::{
    CancelDrainRequest, CreateRestorePointRequest, DescribeActivityRequest, DescribeAmqpRequest,
    DescribeBucketRequest, DescribeClusterConfigRequest, DescribeResilienceRequest,
    ImportAmqpRequest, ListUsageQuotasRequest, RecoverPartitionsRequest, ReleasePlacementRequest,
    SetMaintenanceRequest,
};

pub use self::{
    bucket_owner::ReclaimOptions,
    catch_ups::CatchUp,
    owners::TopicOwner,
    resilience::{NodeVerdict, Resilience, Survives},
    salvage::{LostBatches, SalvagePlan},
};
use crate::{
    cluster::Cluster,
    error::Result,
    rpc::{amqp, operations},
};

/// Operates a cluster. [`Client::operations`](crate::Client::operations) creates it.
#[derive(Clone, Debug)]
pub struct Operations {
    pub(crate) cluster: Arc<Cluster>,
}

impl Operations {
    /// Returns all settings of the cluster, sorted by name.
    ///
    /// # Errors
    /// Returns an error if no broker responds, or if the client is not authorized.
    pub async fn config(&self) -> Result<Vec<ClusterSetting>> {
        let call = operations::DESCRIBE_CLUSTER_CONFIG.with(&DescribeClusterConfigRequest {});
        Ok(self.cluster.call_idempotent(&call).await?.settings)
    }

    /// Changes settings of the cluster. Returns the topics whose retention the change shortens.
    ///
    /// # Errors
    /// Returns an error if a setting is invalid, or if the change would delete records
    /// without [`ClusterConfigChange::confirm_deletion`].
    pub async fn alter_config(&self, change: &ClusterConfigChange) -> Result<Vec<String>> {
        let call = operations::ALTER_CLUSTER_CONFIG.with(change);
        Ok(self.cluster.call_idempotent(&call).await?.shortened_topics)
    }

    /// Sets or removes the quota for the processor time of a client's requests.
    ///
    /// # Errors
    /// Returns an error if the user or the client id is invalid.
    pub async fn alter_request_quota(&self, quota: &RequestQuota) -> Result<()> {
        let call = operations::ALTER_REQUEST_QUOTA.with(quota);
        self.cluster.call_idempotent(&call).await.map(drop)
    }

    /// Sets or removes the quota for the new connections of an address.
    ///
    /// # Errors
    /// Returns an error if the address is invalid.
    pub async fn alter_connection_quota(&self, quota: &ConnectionQuota) -> Result<()> {
        let call = operations::ALTER_CONNECTION_QUOTA.with(quota);
        self.cluster.call_idempotent(&call).await.map(drop)
    }

    /// Returns the quotas for requests and connections.
    ///
    /// # Errors
    /// Returns an error if no broker responds, or if the client is not authorized.
    pub async fn usage_quotas(&self) -> Result<UsageQuotas> {
        let call = operations::LIST_USAGE_QUOTAS.with(&ListUsageQuotasRequest {});
        self.cluster.call_idempotent(&call).await
    }

    /// Starts or ends the maintenance of a node. In maintenance, the node gives its leaderships
    /// away, and the cluster does not rebuild its replicas while it is down.
    ///
    /// # Errors
    /// Returns an error if the node does not exist.
    pub async fn set_maintenance(&self, node: u64, maintenance: bool) -> Result<()> {
        let call = operations::SET_MAINTENANCE.with(&SetMaintenanceRequest {
            node_id: node,
            maintenance,
        });
        self.cluster.call_idempotent(&call).await.map(drop)
    }

    /// Ends the drain of a node. The node keeps the replicas that it still has, and receives its
    /// share again.
    ///
    /// # Errors
    /// Returns an error if the node does not exist or was removed.
    pub async fn cancel_drain(&self, node: u64) -> Result<()> {
        let call = operations::CANCEL_DRAIN.with(&CancelDrainRequest { node_id: node });
        self.cluster.call_idempotent(&call).await.map(drop)
    }

    /// Lets the cluster move the replicas and the leader of a partition that was placed by hand.
    /// `None` selects all partitions of the topic.
    ///
    /// # Errors
    /// Returns an error if the topic or the partition does not exist.
    pub async fn release_placement(&self, topic: &str, partition: Option<u32>) -> Result<()> {
        let topic = topic.to_owned();
        let call =
            operations::RELEASE_PLACEMENT.with(&ReleasePlacementRequest { topic, partition });
        self.cluster.call_idempotent(&call).await.map(drop)
    }

    /// Returns the failure that the cluster survives at present, and the nodes that can stop.
    ///
    /// # Errors
    /// Returns an error if no broker responds, or if the client is not authorized.
    pub async fn resilience(&self) -> Result<Resilience> {
        let call = operations::DESCRIBE_RESILIENCE.with(&DescribeResilienceRequest {});
        self.cluster
            .call_checking(&call)
            .await
            .map(Resilience::decode)
    }

    /// Returns the moves of partitions, and what else the cluster does or waits for.
    ///
    /// # Errors
    /// Returns an error if no broker responds, or if the client is not authorized.
    pub async fn activity(&self) -> Result<Activity> {
        let call = operations::DESCRIBE_ACTIVITY.with(&DescribeActivityRequest {});
        self.cluster.call_idempotent(&call).await
    }

    /// Returns the bucket of the cluster, its restore points, and the bytes in each tier.
    ///
    /// # Errors
    /// Returns an error if no broker responds, or if the client is not authorized.
    pub async fn bucket(&self) -> Result<BucketStatus> {
        let call = operations::DESCRIBE_BUCKET.with(&DescribeBucketRequest {});
        self.cluster.call_idempotent(&call).await
    }

    /// Uploads all committed records and stores a restore point.
    ///
    /// # Errors
    /// Returns an error if the cluster cannot write to a bucket.
    pub async fn create_restore_point(&self) -> Result<RestorePointSummary> {
        let call = operations::CREATE_RESTORE_POINT.with(&CreateRestorePointRequest {});
        self.cluster.call_long_running(&call).await
    }

    /// Checks objects of one partition for a few seconds. The response has the offset for the next
    /// call.
    ///
    /// # Errors
    /// Returns an error if the partition has no leader, or if the bucket does not answer.
    pub async fn verify_bucket(
        &self,
        request: &VerifyBucketRequest,
    ) -> Result<VerifyBucketResponse> {
        self.cluster
            .call_long_running(&operations::VERIFY_BUCKET.with(request))
            .await
    }

    /// Starts to restore a topic or a whole cluster. [`Operations::bucket`] shows the progress.
    ///
    /// # Errors
    /// Returns an error if there is no such restore point, or if it does not fit the cluster.
    /// A take-over waits 12 seconds for the owner of the bucket, and fails if that is alive.
    pub async fn restore(&self, request: &RestoreRequest) -> Result<RestoreResponse> {
        self.cluster
            .call_non_idempotent(&operations::RESTORE.with(request))
            .await
    }

    /// Returns the exchanges, queues, bindings and consumers of AMQP that the client may describe.
    /// An empty `vhost` selects all vhosts, and an empty `queue` all queues.
    ///
    /// # Errors
    /// Returns an error if the vhost does not exist.
    pub async fn amqp_topology(&self, vhost: &str, queue: &str) -> Result<AmqpTopology> {
        let request = DescribeAmqpRequest {
            vhost: vhost.to_owned(),
            queue: queue.to_owned(),
        };
        self.cluster
            .call_idempotent(&amqp::DESCRIBE_AMQP.with(&request))
            .await
    }

    /// Creates what a definitions file of RabbitMQ contains. Entries that name no vhost go to
    /// `vhost`. The result lists the entries that were refused.
    ///
    /// # Errors
    /// Returns an error if the text is not such a file.
    pub async fn import_amqp(&self, definitions: &str, vhost: &str) -> Result<AmqpImport> {
        let request = ImportAmqpRequest {
            definitions: definitions.to_owned(),
            vhost: vhost.to_owned(),
        };
        self.cluster
            .call_idempotent(&amqp::IMPORT_AMQP.with(&request))
            .await
    }

    /// Returns the partitions that [`Operations::recover`] would restore, and changes nothing.
    ///
    /// # Errors
    /// Returns the errors of [`Operations::recover`].
    pub async fn plan_recovery(&self, lost_nodes: &[u64]) -> Result<Vec<LostPartition>> {
        let request = RecoverPartitionsRequest {
            lost_nodes: lost_nodes.to_vec(),
            dry_run: true,
        };
        let call = operations::RECOVER_PARTITIONS.with(&request);
        Ok(self.cluster.call_idempotent(&call).await?.partitions)
    }

    /// Removes nodes whose data is lost, and restores the partitions that had their majority on
    /// them. Acknowledged records can be lost, and the nodes can never return.
    ///
    /// # Errors
    /// Returns an error if one of the nodes runs, or if no partition has lost its majority.
    pub async fn recover(&self, lost_nodes: &[u64]) -> Result<Vec<LostPartition>> {
        let request = RecoverPartitionsRequest {
            lost_nodes: lost_nodes.to_vec(),
            dry_run: false,
        };
        let call = operations::RECOVER_PARTITIONS.with(&request);
        Ok(self.cluster.call_idempotent(&call).await?.partitions)
    }
}
