//! A group coordinator that runs without a broker, for the simulator.

use std::{fmt, sync::Arc};

use quipu_coordinator::{
    TopicView, TopicsView,
    group::{
        Commit, CommittedOffset, Committer, ConsumerHeartbeat, ConsumerHeartbeatResponse,
        GroupCoordinator, GroupError, GroupId, Limits, MemberId,
    },
};
use quipu_metadata::{GroupRequestError, MetadataImage};
use quipu_model::{NodeId, PartitionKey, TopicId};
use quipu_replication::{Partition, Watchable};
use quipu_storage::io::Clock;
use tokio_util::sync::DropGuard;

use super::GroupPartition;
use crate::{
    coordinators::{CoordinatorHandle, Runtime},
    partitions::RunningReplica,
};

/// Coordinates the groups of a replica of the internal topic while that replica leads. Stops when
/// it is dropped.
pub struct StandaloneCoordinator {
    coordinator: Arc<CoordinatorHandle<GroupCoordinator>>,
    _stop_guard: DropGuard,
}

impl fmt::Debug for StandaloneCoordinator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StandaloneCoordinator")
    }
}

impl StandaloneCoordinator {
    /// Starts the coordinator. Members can subscribe to one topic, which is given by its name, its
    /// id and its number of partitions.
    pub fn start(
        node: NodeId,
        partition: Partition,
        clock: Arc<dyn Clock>,
        (name, id, partitions): (&str, TopicId, usize),
    ) -> Self {
        let topic = TopicView {
            id,
            racks: vec![[].into(); partitions],
        };
        let topics = Arc::new(TopicsView::new([(name.into(), topic)]));
        let replica = RunningReplica::new(partition);
        let GroupPartition { coordinator, .. } = GroupPartition::new();
        let (topic, create) = (MetadataImage::OFFSETS_TOPIC, || {
            GroupCoordinator::new(Limits::default())
        });
        Runtime::new((node, clock), topic, &replica, &coordinator, create)
            .with_topics(Watchable::new(topics).subscribe())
            .spawn();

        Self {
            coordinator,
            _stop_guard: replica.stopped.drop_guard(),
        }
    }

    /// Processes a heartbeat, which may also add the member.
    ///
    /// # Errors
    /// Returns an error if the coordinator rejects the heartbeat, or if this replica is not the
    /// leader.
    pub async fn heartbeat(
        &self,
        group: GroupId,
        heartbeat: ConsumerHeartbeat,
    ) -> Result<ConsumerHeartbeatResponse, GroupRequestError> {
        let result = self.coordinator.call(move |groups, now, effects| {
            groups.consumer_heartbeat(now, &group, &heartbeat, effects)
        });
        Ok(result.await??)
    }

    /// Removes a member.
    ///
    /// # Errors
    /// Returns an error if the member is unknown, or if this replica is not the leader.
    pub async fn leave(&self, group: GroupId, member: MemberId) -> Result<(), GroupRequestError> {
        let departing = self.coordinator.call(move |groups, now, effects| {
            groups.consumer_leave(now, &group, (&member, None), false, effects)
        });
        Ok(departing.await??)
    }

    /// Stores offsets. Returns the partitions whose offsets were rejected.
    ///
    /// # Errors
    /// Returns an error if no offset was stored.
    pub async fn commit(
        &self,
        group: GroupId,
        committer: Committer,
        offsets: Vec<(PartitionKey, CommittedOffset)>,
    ) -> Result<Vec<(PartitionKey, GroupError)>, GroupRequestError> {
        let commit = Commit { committer, offsets };
        let committing = self
            .coordinator
            .call(move |groups, now, effects| groups.commit(now, &group, commit, effects));
        Ok(committing.await??)
    }

    /// Returns the committed offsets.
    ///
    /// # Errors
    /// Returns an error if this replica cannot confirm that it is the leader.
    pub async fn fetch(
        &self,
        group: GroupId,
    ) -> Result<Vec<(PartitionKey, CommittedOffset)>, GroupRequestError> {
        let fetching = self
            .coordinator
            .read(move |groups| groups.fetch(&group, None));
        Ok(fetching.await?)
    }
}
