//! Administration of consumer groups and their committed offsets.

use std::collections::{BTreeMap, HashSet};

use futures::future::BoxFuture;
use quipu_model::{LeaderEpoch, Offset, TimestampMs};
use quipu_proto::v1::{
    CommitOffsetsRequest, DeleteGroupRequest, DeleteOffsetsRequest, DescribeGroupRequest,
    FetchOffsetsRequest, GroupMember, ListGroupsRequest, PartitionOffset, TopicOffsets,
    TransactionalProducer,
};
pub use quipu_proto::v1::{
    DescribeGroupResponse as GroupDescription, GroupListing, MemberDescription, TopicPartitions,
};
use tokio::time::{Instant, sleep};

use super::coordinator;
use crate::{
    Admin, Result,
    cluster::{Cluster, LEADER_WAIT_TIMEOUT},
    error::{Error, ErrorReason, node_address},
    retry::{Attempt, MAX_BACKOFF, is_transient, retry},
    rpc,
};

/// The committed offset of a group in one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupOffset {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: u32,
    /// The offset of the next record to process.
    pub offset: Offset,
    /// The leader epoch of the last processed record, if known.
    pub leader_epoch: Option<LeaderEpoch>,
    /// Text that was stored with the offset, up to 4096 bytes.
    pub metadata: String,
    /// The time of the commit. Ignored when offsets are changed: use [`TimestampMs::NONE`].
    pub committed_at: TimestampMs,
}

impl GroupOffset {
    /// Creates an offset without metadata.
    pub fn new(topic: impl Into<String>, partition: u32, offset: Offset) -> Self {
        Self {
            topic: topic.into(),
            partition,
            offset,
            leader_epoch: None,
            metadata: String::new(),
            committed_at: TimestampMs::NONE,
        }
    }
}

impl Admin {
    /// Returns all consumer groups of the cluster, sorted by name.
    ///
    /// # Errors
    /// Returns an error if a node does not respond, because its groups would be missing.
    pub async fn list_groups(&self) -> Result<Vec<GroupListing>> {
        let list = |attempt: Attempt| self.list_groups_once(attempt.deadline);
        retry(self.cluster().request_timeout(), is_transient, list).await
    }

    async fn list_groups_once(&self, deadline: Instant) -> Result<Vec<GroupListing>> {
        let nodes = self.cluster().reached_nodes().await?.into_iter();
        let mut groups = BTreeMap::new();
        for address in nodes.filter_map(node_address) {
            for group in list_groups_at(self.cluster(), &address, deadline).await? {
                groups.insert(group.group.clone(), group);
            }
        }
        Ok(groups.into_values().collect())
    }

    /// Returns the state of a group and its members.
    ///
    /// # Errors
    /// Returns an error if the group does not exist.
    pub async fn describe_group(&self, group: &str) -> Result<GroupDescription> {
        let request = DescribeGroupRequest {
            group: group.to_owned(),
        };
        let call = rpc::groups::DESCRIBE_GROUP.with(&request);
        coordinator::call(self.cluster(), group, None, &call).await
    }

    /// Returns all committed offsets of a group.
    ///
    /// # Errors
    /// Returns an error if the coordinator does not respond.
    pub async fn list_group_offsets(&self, group: &str) -> Result<Vec<GroupOffset>> {
        fetch_offsets(self.cluster(), group, None, &[], false).await
    }

    /// Changes the committed offsets of a group. The group must not have members.
    ///
    /// # Errors
    /// Returns an error if the group has members or an offset is rejected. Other offsets may have
    /// been changed in that case.
    pub async fn alter_group_offsets(&self, group: &str, offsets: &[GroupOffset]) -> Result<()> {
        commit_offsets(self.cluster(), group, None, None, None, offsets).await
    }

    /// Deletes the committed offsets of a group for these partitions.
    ///
    /// # Errors
    /// Returns an error if the group does not exist, or if a member reads one of the topics.
    pub async fn delete_group_offsets(
        &self,
        group: &str,
        partitions: &[(&str, u32)],
    ) -> Result<()> {
        let request = DeleteOffsetsRequest {
            group: group.to_owned(),
            topics: by_topic(partitions),
        };
        let call = rpc::groups::DELETE_OFFSETS.with(&request);
        coordinator::call_patiently(self.cluster(), group, &call)
            .await
            .map(drop)
    }

    /// Deletes a group and its committed offsets. The group must not have members.
    ///
    /// # Errors
    /// Returns an error if the group does not exist or has members.
    pub async fn delete_group(&self, group: &str) -> Result<()> {
        let request = DeleteGroupRequest {
            group: group.to_owned(),
        };
        let call = rpc::groups::DELETE_GROUP.with(&request);
        coordinator::call_patiently(self.cluster(), group, &call)
            .await
            .map(drop)
    }
}

/// Returns the groups that a node coordinates. Waits until the node has loaded all of them.
async fn list_groups_at(
    cluster: &Cluster,
    address: &str,
    deadline: Instant,
) -> Result<Vec<GroupListing>> {
    let give_up_at = Instant::now() + LEADER_WAIT_TIMEOUT;
    let call = rpc::groups::LIST_GROUPS.with(&ListGroupsRequest {});
    loop {
        let listed = cluster.call_at(address, deadline, &call).await?;
        if !listed.loading {
            return Ok(listed.groups);
        }
        if Instant::now() > give_up_at {
            return Err(Error::unsent(format_args!(
                "{address} is still loading its groups: retry shortly"
            )));
        }
        sleep(MAX_BACKOFF).await;
    }
}

/// Returns the committed offsets of a group for these partitions, or for all partitions if the list
/// is empty. With `require_stable`, waits for transactions that have pending offsets.
pub(crate) fn fetch_offsets<'a>(
    cluster: &'a Cluster,
    group: &'a str,
    coordinator: Option<Box<str>>,
    partitions: &'a [(&'a str, u32)],
    require_stable: bool,
) -> BoxFuture<'a, Result<Vec<GroupOffset>>> {
    Box::pin(async move {
        let request = FetchOffsetsRequest {
            require_stable,
            group: group.to_owned(),
            topics: by_topic(partitions),
        };
        let call = rpc::groups::FETCH_OFFSETS.with(&request);
        let fetched = coordinator::call(cluster, group, coordinator, &call).await?;
        let mut offsets = Vec::new();
        for TopicOffsets { topic, partitions } in fetched.topics {
            offsets.extend(partitions.into_iter().map(|found| GroupOffset {
                topic: topic.clone(),
                partition: found.partition,
                offset: Offset::new(found.offset),
                leader_epoch: found.leader_epoch.map(LeaderEpoch::new),
                metadata: found.metadata,
                committed_at: TimestampMs::new(found.committed_at_ms),
            }));
        }
        Ok(offsets)
    })
}

/// Commits offsets for a group, immediately or with a transaction.
pub(super) fn commit_offsets<'a>(
    cluster: &'a Cluster,
    group: &'a str,
    coordinator: Option<Box<str>>,
    member: Option<GroupMember>,
    transaction: Option<TransactionalProducer>,
    offsets: &'a [GroupOffset],
) -> BoxFuture<'a, Result<()>> {
    let request = CommitOffsetsRequest {
        group: group.to_owned(),
        member,
        transaction,
        topics: topic_offsets(offsets),
        expected: Vec::new(),
    };
    Box::pin(async move { commit(cluster, coordinator, &request).await.map(drop) })
}

/// Commits offsets, unless the group has one in their partitions, or a member in their topics.
pub(super) async fn commit_first_start(
    cluster: &Cluster,
    group: &str,
    offsets: &[GroupOffset],
) -> Result<()> {
    let none = |it: &GroupOffset| GroupOffset::new(&it.topic, it.partition, Offset::ZERO);
    let request = CommitOffsetsRequest {
        group: group.to_owned(),
        member: None,
        transaction: None,
        topics: topic_offsets(offsets),
        expected: topic_offsets(&Vec::from_iter(offsets.iter().map(none))),
    };
    match commit(cluster, None, &request).await {
        Err(error) if error.is(ErrorReason::GroupNotEmpty) => Ok(()),
        committed => committed.map(drop),
    }
}

/// The result of [`replace_offset`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Replacement {
    Stored,
    Outdated,
    /// The group has another offset, which an earlier attempt may have stored.
    OutdatedAfterRetry,
}

/// Commits an offset if the group has the `expected` one.
pub(crate) fn replace_offset<'a>(
    cluster: &'a Cluster,
    group: &str,
    expected: GroupOffset,
    offset: GroupOffset,
) -> BoxFuture<'a, Result<Replacement>> {
    let request = CommitOffsetsRequest {
        group: group.to_owned(),
        member: None,
        transaction: None,
        topics: topic_offsets(&[offset]),
        expected: topic_offsets(&[expected]),
    };
    Box::pin(async move { commit(cluster, None, &request).await })
}

async fn commit(
    cluster: &Cluster,
    coordinator: Option<Box<str>>,
    request: &CommitOffsetsRequest,
) -> Result<Replacement> {
    let call = rpc::groups::COMMIT_OFFSETS.with(request);
    let answer = coordinator::call(cluster, &request.group, coordinator, &call).await?;
    let refused = answer.refused.into_iter().find_map(|refused| refused.error);
    // An earlier attempt may have stored the offset.
    match (refused, call.attempts() > 1) {
        (Some(error), true) => Err(Error::from_proto(error).into_indefinite()),
        (Some(error), false) => Err(Error::from_proto(error)),
        (None, _) if !answer.outdated => Ok(Replacement::Stored),
        (None, true) => Ok(Replacement::OutdatedAfterRetry),
        (None, false) => Ok(Replacement::Outdated),
    }
}

pub(crate) fn topic_offsets(offsets: &[GroupOffset]) -> Vec<TopicOffsets> {
    let mut topics = BTreeMap::<&str, Vec<PartitionOffset>>::new();
    for offset in offsets {
        let partition = PartitionOffset {
            partition: offset.partition,
            offset: offset.offset.get(),
            leader_epoch: offset.leader_epoch.map(LeaderEpoch::get),
            metadata: offset.metadata.clone(),
            committed_at_ms: 0,
        };
        topics.entry(&offset.topic).or_default().push(partition);
    }
    let topics = topics.into_iter().map(|(topic, partitions)| TopicOffsets {
        topic: topic.to_owned(),
        partitions,
    });
    topics.collect()
}

fn by_topic(partitions: &[(&str, u32)]) -> Vec<TopicPartitions> {
    let topics: HashSet<&str> = partitions.iter().map(|(topic, _)| *topic).collect();
    let of = |topic: &str| {
        let partitions = partitions.iter().filter(|(named, _)| *named == topic);
        partitions.map(|(_, partition)| *partition).collect()
    };
    let topics = topics.into_iter().map(|topic| TopicPartitions {
        topic: topic.to_owned(),
        partitions: of(topic),
    });
    topics.collect()
}
