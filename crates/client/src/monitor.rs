//! The statistics, the history and the events of a cluster.
//!
//! Each node knows only its own figures. A [`Monitor`] asks all nodes and combines their responses.

mod figure;
mod gaps;
mod groups;
mod keyspace;
mod merge;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::join_all;
pub use quipu_proto::v1::QueueConsumer;
pub use quipu_proto::v1::{
    ClientStatistics, FailingSubscription, GroupStatistics, HistoryRange, NodeEvent, NodeUsage,
    PartitionLag, PartitionStatistics, ReadHistoryRequest as HistoryQuery,
    ReadStatisticsRequest as StatisticsQuery, Series, Throughput, TopicStatistics,
};
use quipu_proto::v1::{
    Node, NodeStatistics, ProgressKind, ReadEventsRequest, ReadGroupHistoryRequest,
    ReadHistoryResponse, ReadQueueConsumersRequest,
};
use tokio::time::Instant;

use self::gaps::Gaps;
pub use self::{
    figure::{Coverage, Figure},
    groups::{GroupKind, GroupReport},
    keyspace::{KeyspaceStatistics, ListStatistics, SortedSetStatistics},
};
use crate::{
    Result,
    cluster::Cluster,
    error::{Error, ErrorKind, Outcome},
    retry::retry,
    rpc::{self, Call},
};

/// How long a node may take to respond. A view of the cluster must not wait for a failed node.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// Reads the figures of a cluster. Get it from [`Client::monitor`](crate::Client::monitor).
///
/// Each call waits two seconds for a node, and longer if all nodes are slow. It fails only if no
/// node responds.
///
/// # Example
///
/// ```
/// use quipu_client::monitor::StatisticsQuery;
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let cluster = quipu_testing::TestCluster::start(1).await?;
/// # cluster.create_topic("orders", 1).await?;
/// # let client = cluster.client();
/// let statistics = client.monitor().statistics(&StatisticsQuery::default()).await?;
/// assert!(statistics.missing_nodes.is_empty());
/// for topic in statistics.topics {
///     println!("{}: {} bytes", topic.topic, topic.size_bytes);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Monitor {
    cluster: Arc<Cluster>,
}

/// The current figures of a cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Statistics {
    /// The usage of each node, sorted by node id. Empty without Describe on the cluster.
    pub nodes: Vec<(u64, NodeUsage)>,
    /// The nodes that did not respond. Their partitions and groups are missing from the figures.
    pub missing_nodes: Vec<u64>,
    /// Sorted by name.
    pub topics: Vec<TopicStatistics>,
    /// Sorted by group and topic. A queue and a consumer group with the same names have an entry
    /// each.
    pub groups: Vec<GroupStatistics>,
    /// Sorted by client id and user.
    pub clients: Vec<ClientStatistics>,
}

/// The [`Statistics`] of a cluster, with further figures of its groups.
///
/// A number is only what the responding nodes have seen. The methods `coverage_of_…` turn it into
/// a [`Figure`], which says whether that is all.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Report {
    /// The figures of the nodes, topics, groups and clients.
    pub statistics: Statistics,
    /// The keys of Redis clients. `None` if the cluster has never had any, if their leader did not
    /// respond, or if the query names a topic or a group.
    pub keyspace: Option<KeyspaceStatistics>,
    /// Each group with its kind, sorted by group, topic and kind.
    pub groups: Vec<GroupReport>,
    /// The groups that also read a topic which the client may not describe. A sum over their
    /// entries is incomplete.
    pub partial_groups: BTreeSet<String>,
    /// The topics that also have a group which the client may not describe.
    pub partial_topics: BTreeSet<String>,
    /// The push subscriptions whose latest delivery has failed, once for each node on which it has.
    pub failing_subscriptions: Vec<FailingSubscription>,
    gaps: Gaps,
}

/// Further figures of a group in one topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupDetails {
    /// The records that were deleted before the group had processed them. For a volatile queue,
    /// these are the messages for which it had no memory. The count starts again when the group
    /// moves to another node, and after a restart.
    pub lost: u64,
    /// The dead letters that their target has not stored yet.
    pub unsent_dead_letters: u64,
    /// Whether the group is an AMQP queue in the memory of a node. Its topic does not exist.
    pub is_volatile: bool,
    /// The partitions that the figures lack, wholly or in part, because they could not be measured
    /// in time. The figures are then lower bounds or earlier values.
    pub unmeasured_partitions: u32,
}

impl Report {
    fn merge(
        mut received: Vec<NodeStatistics>,
        missing: Vec<u64>,
        query: &StatisticsQuery,
    ) -> Self {
        let gaps = Gaps::merge(&received, &missing);
        received.push(gaps.as_response(query));
        received.iter_mut().for_each(groups::add_unmeasured);
        let nodes = || received.iter();
        Self {
            groups: groups::merge(&received),
            partial_groups: nodes().flat_map(|it| it.partial_groups.clone()).collect(),
            partial_topics: nodes().flat_map(|it| it.partial_topics.clone()).collect(),
            failing_subscriptions: nodes()
                .flat_map(|it| it.failing_subscriptions.clone())
                .collect(),
            keyspace: received
                .iter_mut()
                .find_map(|it| it.keyspace.take())
                .map(keyspace::convert),
            statistics: merge::statistics(received, missing),
            gaps,
        }
    }

    /// Returns the further figures for an entry of [`Statistics::groups`].
    pub fn details(&self, group: &GroupStatistics) -> GroupDetails {
        let place = |it: &GroupReport| {
            (&it.figures.group, &it.figures.topic).cmp(&(&group.group, &group.topic))
        };
        let first = self.groups.partition_point(|it| place(it).is_lt());
        let namesakes = self.groups[first..]
            .iter()
            .take_while(|it| place(it).is_eq());
        let mut sum = GroupDetails::default();
        for it in namesakes.filter(|it| it.figures.queue == group.queue) {
            groups::add_details(&mut sum, it.details);
        }
        sum
    }
}

/// The values of some series over time.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct History {
    /// The time of the first value, in milliseconds since the Unix epoch.
    pub start_ms: i64,
    /// The time between two values, in milliseconds.
    pub interval_ms: u32,
    /// One column for each requested series. NaN stands for a time without a value.
    pub columns: Vec<Vec<f32>>,
    /// Whether a node did not respond, or has no room to record these series.
    pub incomplete: bool,
}

/// The responses of the nodes, and the ids of the nodes without one.
struct Responses<T> {
    received: Vec<T>,
    missing: Vec<u64>,
}

impl Monitor {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        Self { cluster }
    }

    /// Returns the current figures of the nodes, topics, groups and clients.
    ///
    /// # Errors
    /// Returns an error if no node responds.
    pub async fn statistics(&self, query: &StatisticsQuery) -> Result<Statistics> {
        let Responses { received, missing } = self.ask_for_statistics(query).await?;
        Ok(merge::statistics(received, missing))
    }

    async fn ask_for_statistics(
        &self,
        query: &StatisticsQuery,
    ) -> Result<Responses<NodeStatistics>> {
        let read = rpc::monitor::READ_STATISTICS.with(query);
        let mut responses = self.ask(None, &read).await?;
        responses.received.iter_mut().for_each(groups::take_kinds);
        Ok(responses)
    }

    /// Like [`Monitor::statistics`], but also returns the losses and the unsent dead letters of
    /// the groups. It also lists a group in a topic without any measured partition: see
    /// [`GroupDetails::unmeasured_partitions`].
    ///
    /// # Errors
    /// Returns an error if no node responds.
    pub async fn report(&self, query: &StatisticsQuery) -> Result<Report> {
        let Responses { received, missing } = self.ask_for_statistics(query).await?;
        Ok(Report::merge(received, missing, query))
    }

    /// Returns the history of one node, or of the whole cluster if `node` is `None`.
    ///
    /// A cluster's latency and lag in seconds are the maximum over its nodes, and its free disk
    /// space is the minimum. All other series are sums. A series that the client may not describe
    /// has no values.
    ///
    /// # Errors
    /// Returns an error if no node responds, or if the query is invalid.
    pub async fn history(&self, node: Option<u64>, query: &HistoryQuery) -> Result<History> {
        let read = rpc::monitor::READ_HISTORY.with(query);
        self.merged_history(node, query, &read).await
    }

    /// Like [`Monitor::history`] for the whole cluster, but the lag covers only the groups of one
    /// kind. A node before 0.6 counts as one that does not respond.
    ///
    /// # Errors
    /// Returns an error if no node responds, or if the query is invalid.
    pub async fn group_history(&self, kind: GroupKind, query: &HistoryQuery) -> Result<History> {
        let kind = match kind {
            GroupKind::Consumers => ProgressKind::Consumers,
            GroupKind::Queue => ProgressKind::Queue,
            GroupKind::Stream => ProgressKind::Stream,
        };
        let read = rpc::monitor::READ_GROUP_HISTORY.with(&ReadGroupHistoryRequest {
            query: Some(query.clone()),
            kind: kind.into(),
        });
        self.merged_history(None, query, &read).await
    }

    async fn merged_history(
        &self,
        node: Option<u64>,
        query: &HistoryQuery,
        read: &Call<ReadHistoryResponse>,
    ) -> Result<History> {
        let Responses { received, missing } = self.ask(node, read).await?;
        let mut history = merge::history(query.series(), &received);
        history.incomplete |= !missing.is_empty();
        Ok(history)
    }

    /// Returns the recent warnings and errors of one node or of all nodes, the newest first.
    ///
    /// # Errors
    /// Returns an error if no node responds.
    pub async fn events(&self, node: Option<u64>) -> Result<Vec<NodeEvent>> {
        let read = rpc::monitor::READ_EVENTS.with(&ReadEventsRequest {});
        let responses = self.ask(node, &read).await?.received.into_iter();
        let mut events: Vec<_> = responses.flat_map(|response| response.events).collect();
        events.sort_by_key(|event| std::cmp::Reverse(event.time_ms));
        Ok(events)
    }

    /// Returns the clients that receive the messages of a queue, sorted by client id.
    ///
    /// # Errors
    /// Returns an error if no node responds.
    pub async fn queue_consumers(&self, topic: &str, group: &str) -> Result<Vec<QueueConsumer>> {
        let read = rpc::monitor::READ_QUEUE_CONSUMERS.with(&ReadQueueConsumersRequest {
            topic: topic.to_owned(),
            group: group.to_owned(),
        });
        let responses = self.ask(None, &read).await?.received.into_iter();
        Ok(merge::consumers(
            responses.flat_map(|it| it.consumers).collect(),
        ))
    }

    async fn ask<T>(&self, only: Option<u64>, call: &Call<T>) -> Result<Responses<T>> {
        let mut nodes = self.cluster.describe(NODE_TIMEOUT).await?.nodes;
        let count = nodes.len();
        nodes.retain(|node| only.is_none_or(|id| id == node.id));
        // One node has just described the cluster, so the silence of all is no outage.
        let are_slow = |error: &Error| {
            nodes.len() == count
                && matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::Unreachable)
                && error.outcome() == Outcome::Indefinite
        };
        let began = Instant::now();
        let attempt = |_| self.ask_nodes(&nodes, NODE_TIMEOUT + began.elapsed(), call);
        let time = self.cluster.request_timeout().max(2 * NODE_TIMEOUT);
        retry(time, are_slow, attempt).await
    }

    async fn ask_nodes<T>(
        &self,
        nodes: &[Node],
        time: Duration,
        call: &Call<T>,
    ) -> Result<Responses<T>> {
        let deadline = Instant::now() + time;
        let calls = nodes
            .iter()
            .map(|node| self.cluster.call_at(&node.address, deadline, call));
        let (mut received, mut missing, mut failure) = (Vec::new(), Vec::new(), None);
        for (node, response) in nodes.iter().zip(join_all(calls).await) {
            match response {
                Ok(response) => received.push(response),
                Err(error) => {
                    missing.push(node.id);
                    failure = Some(error);
                }
            }
        }
        match failure {
            Some(error) if received.is_empty() => Err(error),
            _ => Ok(Responses { received, missing }),
        }
    }
}
