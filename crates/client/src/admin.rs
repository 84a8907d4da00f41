//! Administration of topics, partitions, nodes and quotas.
//!
//! Get an [`Admin`] from [`Client::admin`](crate::Client::admin). The other types in this module
//! are the arguments and results of its methods.

use std::{collections::HashMap, sync::Arc};

use quipu_model::{Isolation, Offset, TimestampMs};
use quipu_proto::v1::{
    self, AddPartitionsRequest, AlterTopicConfigRequest, CheckHealthRequest, CreateTopicRequest,
    DeleteRecordsRequest, DeleteTopicRequest, DescribeClusterRequest, DrainNodeRequest,
    ListQuotasRequest, ListTopicsRequest, PlanRebalanceRequest, ReassignPartitionRequest,
    RemoveNodeRequest, TransferLeaderRequest,
    delete_records_request::{Before, HighWatermark},
};
pub use quipu_proto::v1::{
    AlterQuotaRequest as QuotaChange, CheckHealthResponse as ClusterHealth,
    DescribeClusterResponse as ClusterDescription, DescribeTopicResponse as TopicDescription,
    HealthProblem, Node, NodeState, PartitionDescription, PlanRebalanceResponse as RebalancePlan,
    PlannedMove, ProblemKind, Quota, QuotaUser, Topic,
};

use crate::{Result, cluster::Cluster, error::Error, rpc};

/// The start, the end and the size of a partition, according to its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartitionExtent {
    /// The first offset that the partition retains.
    pub start: Offset,
    /// The high watermark.
    pub end: Offset,
    /// The size of one replica.
    pub size_bytes: u64,
}

impl PartitionExtent {
    /// Returns `None` if the partition has no leader, or if its leader has not answered.
    pub fn of(partition: &PartitionDescription) -> Option<Self> {
        let is_available = partition.leader.is_some() && partition.damage.is_empty();
        (is_available || partition.high_watermark > 0 || partition.size_bytes > 0).then_some(Self {
            start: Offset::new(partition.log_start_offset),
            end: Offset::new(partition.high_watermark),
            size_bytes: partition.size_bytes,
        })
    }
}

/// The name and settings of a topic to create.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewTopic {
    /// The name: 1 to 249 characters of `[a-zA-Z0-9._-]`.
    pub name: String,
    /// The number of partitions, or `None` for the broker's default.
    ///
    /// It limits how many consumers of a group can read the topic in parallel. It can be increased
    /// later, but not reduced.
    pub partitions: Option<u32>,
    /// The number of replicas of each partition, or `None` for the broker's default.
    pub replication_factor: Option<u32>,
    /// Settings that differ from the defaults, such as `retention.ms`.
    pub config: HashMap<String, String>,
}

impl NewTopic {
    /// Creates a description with the broker's defaults.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            ..Self::default()
        }
    }

    /// Sets the number of replicas of each partition.
    #[must_use]
    pub fn replication_factor(mut self, replicas: u32) -> Self {
        self.replication_factor = Some(replicas);
        self
    }

    /// Sets one of the topic's settings, such as `retention.ms`.
    #[must_use]
    pub fn config(mut self, name: impl Into<String>, value: impl ToString) -> Self {
        self.config.insert(name.into(), value.to_string());
        self
    }

    /// Sets the number of partitions.
    #[must_use]
    pub fn partitions(mut self, partitions: u32) -> Self {
        self.partitions = Some(partitions);
        self
    }
}

/// The position in a partition whose offset [`Admin::list_offset`] returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffsetSpec {
    /// The first offset that the partition retains.
    Earliest,
    /// The high watermark: the offset after the last committed record.
    Latest,
    /// The last stable offset: the start of the oldest open transaction, or the high watermark if
    /// there is none. Consumers with [`Isolation::ReadCommitted`] read up to here.
    LastStable,
    /// The first record with this timestamp or a later one, or the high watermark if there is none.
    Timestamp(TimestampMs),
}

/// The result of [`Admin::list_offset`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListedOffset {
    /// The offset.
    pub offset: Offset,
    /// The timestamp of the record at this offset, if it was found by timestamp.
    pub timestamp: Option<TimestampMs>,
}

/// Manages topics, partitions, consumer groups, nodes and quotas.
///
/// Each call is retried until the [request timeout](crate::ClientConfig::request_timeout), also
/// while no broker is reachable. A call that changes something is retried only after errors that
/// prove that it had no effect. If it fails with an indefinite [outcome](Error::outcome), check the
/// state of the cluster before you repeat it.
///
/// # Example
///
/// ```
/// use quipu_client::NewTopic;
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let cluster = quipu_testing::TestCluster::start(1).await?;
/// # let client = cluster.client();
/// let admin = client.admin();
/// let orders = NewTopic::new("orders").partitions(6).config("retention.ms", 86_400_000);
/// admin.create_topic(orders).await?;
/// assert_eq!(admin.describe_topic("orders").await?.partitions.len(), 6);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Admin {
    cluster: Arc<Cluster>,
    pub(crate) freshness: Freshness,
}

/// Whether a lookup accepts an end of a partition that no quorum confirms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Freshness {
    Confirmed,
    MayBeStale,
}

impl Admin {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        Self {
            cluster,
            freshness: Freshness::Confirmed,
        }
    }

    /// Returns a handle whose [`Admin::list_offset`] and [`Admin::resolve_offset`] also work while
    /// a partition has no quorum. The end of the partition can then be too low, so use it to stop a
    /// read, and never as the position of a consumer.
    #[must_use]
    pub fn allowing_stale_offsets(&self) -> Self {
        Self {
            freshness: Freshness::MayBeStale,
            ..self.clone()
        }
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub(crate) fn shared_cluster(&self) -> Arc<Cluster> {
        Arc::clone(&self.cluster)
    }

    /// Creates a topic.
    ///
    /// # Errors
    /// Returns an error if the name is invalid or already exists, or if a setting is invalid.
    pub async fn create_topic(&self, topic: NewTopic) -> Result<Topic> {
        let request = CreateTopicRequest {
            name: topic.name,
            partitions: topic.partitions.unwrap_or(0),
            replication_factor: topic.replication_factor.unwrap_or(0),
            config: topic.config,
        };
        require(
            self.cluster
                .call_non_idempotent(&rpc::admin::CREATE_TOPIC.with(&request))
                .await?
                .topic,
        )
    }

    /// Returns all topics, sorted by name. Internal topics (`__…`) are included only on request.
    ///
    /// # Errors
    /// Returns an error if no broker responds.
    pub async fn list_topics(&self, include_internal: bool) -> Result<Vec<Topic>> {
        let mut topics = self
            .cluster
            .call_idempotent(&rpc::admin::LIST_TOPICS.with(&ListTopicsRequest { include_internal }))
            .await?
            .topics;
        topics.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(topics)
    }

    /// Returns the settings of a topic and the state of its partitions. [`PartitionExtent::of`]
    /// gives their offsets and sizes.
    ///
    /// # Errors
    /// Returns an error if the topic does not exist.
    pub async fn describe_topic(&self, name: &str) -> Result<TopicDescription> {
        let request = v1::DescribeTopicRequest {
            name: name.to_owned(),
            local: false,
        };
        self.cluster
            .call_where_known(&rpc::admin::DESCRIBE_TOPIC.with(&request))
            .await
    }

    /// Changes the settings in `set`, and returns those in `reset` to their defaults. Other
    /// settings keep their values.
    ///
    /// # Errors
    /// Returns an error if the topic does not exist or a setting is invalid. No setting is changed
    /// then.
    pub async fn alter_topic_config(
        &self,
        name: &str,
        set: HashMap<String, String>,
        reset: Vec<String>,
    ) -> Result<Topic> {
        let request = AlterTopicConfigRequest {
            name: name.to_owned(),
            set,
            reset,
        };
        require(
            self.cluster
                .call_idempotent(&rpc::admin::ALTER_TOPIC_CONFIG.with(&request))
                .await?
                .topic,
        )
    }

    /// Deletes a topic and all its records.
    ///
    /// # Errors
    /// Returns an error if the topic does not exist or is internal.
    pub async fn delete_topic(&self, name: &str) -> Result<()> {
        let request = DeleteTopicRequest {
            name: name.to_owned(),
        };
        self.cluster
            .call_non_idempotent(&rpc::admin::DELETE_TOPIC.with(&request))
            .await?;
        self.cluster.invalidate_topic(name);
        Ok(())
    }

    /// Increases the number of partitions to `partitions`.
    ///
    /// Existing records stay where they are, but later records with the same key may go to another
    /// partition.
    ///
    /// # Errors
    /// Returns an error if the topic does not exist or already has this many partitions.
    pub async fn add_partitions(&self, name: &str, partitions: u32) -> Result<Topic> {
        let request = AddPartitionsRequest {
            name: name.to_owned(),
            partitions,
        };
        let topic = require(
            self.cluster
                .call_non_idempotent(&rpc::admin::ADD_PARTITIONS.with(&request))
                .await?
                .topic,
        )?;
        self.cluster.invalidate_topic(name);
        Ok(topic)
    }

    /// Starts to move a partition to the given nodes. The first one becomes its preferred leader.
    ///
    /// This returns before the data is copied. The move is complete when [`Admin::describe_topic`]
    /// shows no nodes that are being added or removed.
    ///
    /// # Errors
    /// Returns an error if the partition or a node does not exist, if a node is named twice, or if
    /// a node is being drained.
    pub async fn reassign_partition(
        &self,
        topic: &str,
        partition: u32,
        replicas: Vec<u64>,
    ) -> Result<()> {
        let request = ReassignPartitionRequest {
            topic: topic.to_owned(),
            partition,
            replicas,
        };
        self.cluster
            .call_non_idempotent(&rpc::admin::REASSIGN_PARTITION.with(&request))
            .await
            .map(drop)
    }

    /// Deletes all records of a partition before an offset. Without an offset, deletes all
    /// committed records.
    ///
    /// Returns the new log start offset, which applies to all replicas.
    ///
    /// # Errors
    /// Returns an error if the partition does not exist, or if the offset is above the high
    /// watermark.
    pub async fn delete_records(
        &self,
        topic: &str,
        partition: u32,
        before: Option<Offset>,
    ) -> Result<Offset> {
        // With a fixed offset, the call can be repeated on the successor of a stalled leader.
        let before = match before {
            Some(offset) => Some(offset),
            None => match Box::pin(self.list_offset(topic, partition, OffsetSpec::Latest)).await {
                Err(error) if error.is_forbidden() => None,
                end => Some(end?.offset),
            },
        };
        let request = DeleteRecordsRequest {
            topic: topic.to_owned(),
            partition,
            before: Some(match before {
                Some(offset) => Before::Offset(offset.get()),
                None => Before::HighWatermark(HighWatermark {}),
            }),
        };
        let call = rpc::admin::DELETE_RECORDS.with(&request);
        let response = match before {
            Some(_) => self.cluster.call_long_running(&call).await?,
            None => self.cluster.call_non_idempotent(&call).await?,
        };
        Ok(Offset::new(response.log_start_offset))
    }

    /// Transfers the leadership of a partition to another of its replicas.
    ///
    /// # Errors
    /// Returns an error if that replica is not a voter, or if it is too far behind the leader.
    pub async fn transfer_leader(&self, topic: &str, partition: u32, to: u64) -> Result<()> {
        let request = TransferLeaderRequest {
            topic: topic.to_owned(),
            partition,
            to,
        };
        self.cluster
            .call_long_running(&rpc::admin::TRANSFER_LEADER.with(&request))
            .await?;
        self.cluster.invalidate_topic(topic);
        Ok(())
    }

    /// Plans the fewest changes that distribute replicas and leaders evenly over the nodes. With
    /// `leaders_only`, the plan changes only leaders and moves no replica.
    ///
    /// This changes nothing. Pass the planned moves to [`Admin::reassign_partition`].
    ///
    /// # Errors
    /// Returns an error if a node is unreachable.
    pub async fn plan_rebalance(&self, leaders_only: bool) -> Result<RebalancePlan> {
        self.cluster
            .call_idempotent(
                &rpc::admin::PLAN_REBALANCE.with(&PlanRebalanceRequest { leaders_only }),
            )
            .await
    }

    /// Starts to move all replicas of a node to other nodes. The node receives no new partitions.
    ///
    /// This returns before the data is copied. [`Admin::describe_cluster`] shows how many replicas
    /// are left.
    ///
    /// # Errors
    /// Returns an error if the node does not exist, or if there are too few other nodes for its
    /// replicas.
    pub async fn drain_node(&self, node: u64) -> Result<()> {
        self.cluster
            .call_idempotent(&rpc::admin::DRAIN_NODE.with(&DrainNodeRequest { node_id: node }))
            .await
            .map(drop)
    }

    /// Removes an empty node from the cluster permanently. Its id is never used again.
    ///
    /// # Errors
    /// Returns an error if the node does not exist or still has replicas.
    pub async fn remove_node(&self, node: u64) -> Result<()> {
        self.cluster
            .call_idempotent(&rpc::admin::REMOVE_NODE.with(&RemoveNodeRequest { node_id: node }))
            .await
            .map(drop)
    }

    /// Sets or removes a quota, and returns the resulting one.
    ///
    /// A quota limits the bytes per second that a user or a client id may produce to and fetch from
    /// each node. A quota of the user takes precedence over one of the default user, and both take
    /// precedence over a quota of the client id alone.
    ///
    /// # Errors
    /// Returns an error if a name is too long, or if the maximum number of quotas exists.
    pub async fn alter_quota(&self, change: QuotaChange) -> Result<Quota> {
        let answer = self
            .cluster
            .call_non_idempotent(&rpc::admin::ALTER_QUOTA.with(&change))
            .await?;
        Ok(answer.quota.unwrap_or_default())
    }

    /// Returns all quotas, sorted by user and client id. Defaults come before names.
    ///
    /// # Errors
    /// Returns an error if no broker responds.
    pub async fn list_quotas(&self) -> Result<Vec<Quota>> {
        Ok(self
            .cluster
            .call_idempotent(&rpc::admin::LIST_QUOTAS.with(&ListQuotasRequest {}))
            .await?
            .quotas)
    }

    /// Checks every node and every partition. The cluster is healthy if the result contains no
    /// problems.
    ///
    /// # Errors
    /// Returns an error if no broker responds, or if none has joined the cluster yet.
    pub async fn check_health(&self) -> Result<ClusterHealth> {
        self.cluster
            .call_checking(&rpc::admin::CHECK_HEALTH.with(&CheckHealthRequest {}))
            .await
    }

    /// Returns the nodes of the cluster and their state.
    ///
    /// # Errors
    /// Returns an error if no broker responds.
    pub async fn describe_cluster(&self) -> Result<ClusterDescription> {
        self.cluster
            .call_idempotent(&rpc::admin::DESCRIBE_CLUSTER.with(&DescribeClusterRequest {}))
            .await
    }
}

pub(crate) fn isolation_to_proto(isolation: Isolation) -> v1::Isolation {
    match isolation {
        Isolation::ReadCommitted => v1::Isolation::ReadCommitted,
        Isolation::ReadUncommitted => v1::Isolation::ReadUncommitted,
    }
}

fn require<T>(field: Option<T>) -> Result<T> {
    field.ok_or_else(|| Error::malformed("the broker's response does not name the topic"))
}
