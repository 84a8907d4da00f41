//! Routes the requests of consumer groups to their coordinators.

use quipu_coordinator::{
    Now, RequestId,
    group::{Effects, GroupCoordinator, GroupId, MemberId, Reply},
};
use quipu_model::{PartitionId, PartitionKey};
use quipu_proto::peer::v1::{CreateOffsetsTopic, change_request::Change};
use tokio::time::Instant;

use super::{Core, fetch::confirmed_high_watermark};
use crate::{
    coordinators::not_coordinator_error,
    error::{BrokerError, NodeAddress, Reason},
    groups::MemberSession,
    metadata::{Controller, MetadataImage},
};

/// Returns the partition of a group: the FNV-1a hash of its name modulo the number of partitions.
/// The result is not stored, but the function must never change, because the group's records are in
/// that partition.
fn partition_of(group: &GroupId, partitions: usize) -> PartitionId {
    let hash = group
        .as_str()
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
    // The cast is lossless, because the number of partitions fits into 32 bits.
    PartitionId::new((hash % partitions.max(1) as u64) as u32)
}

impl Core {
    /// Returns the partition of a group. Creates the internal topic if it does not exist.
    async fn group_partition(&self, group: &GroupId) -> Result<PartitionId, BrokerError> {
        let partitions = || {
            let image = self.metadata.image();
            let topic = image.topic_by_id(MetadataImage::OFFSETS_TOPIC_ID)?;
            Some(topic.assignments.len())
        };
        let count = match partitions() {
            Some(count) => count,
            None => {
                let create = Change::CreateOffsetsTopic(CreateOffsetsTopic {});
                self.controller()?.change_and_wait(create, None).await?;
                partitions().ok_or_else(not_coordinator_error)?
            }
        };
        Ok(partition_of(group, count))
    }

    /// Returns the node that coordinates a group.
    ///
    /// # Errors
    /// Returns an error if the group has no coordinator at present.
    pub(crate) async fn find_coordinator(
        &self,
        group: &GroupId,
    ) -> Result<NodeAddress, BrokerError> {
        let partition = self.group_partition(group).await?;
        self.coordinator_of(partition).ok_or_else(|| {
            let topic = MetadataImage::OFFSETS_TOPIC_ID;
            if let Some(lost) = self.lost_quorum(PartitionKey { topic, partition }) {
                let message = format!("group {group} has no coordinator: {lost}");
                // The other nodes may be starting too.
                let is_starting =
                    self.groups.started.elapsed() < Controller::STARTUP_GRACE_PERIOD;
                let reason = match is_starting {
                    true => Reason::CoordinatorLoading,
                    false => Reason::QuorumLost,
                };
                return BrokerError::new(reason, message);
            }
            BrokerError::new(
                Reason::CoordinatorLoading,
                format!(
                    "partition {partition} of {}, which holds group {group}, has no known leader: retry shortly",
                    MetadataImage::OFFSETS_TOPIC
                ),
            )
        })
    }

    /// Like [`Core::find_coordinator`], but waits before it reports a lost quorum, because links
    /// may break for a moment.
    ///
    /// # Errors
    /// Returns an error if the group has no coordinator at present.
    pub(crate) async fn wait_for_coordinator(
        &self,
        group: &GroupId,
    ) -> Result<NodeAddress, BrokerError> {
        let deadline = Instant::now() + Controller::QUORUM_LOSS_TIMEOUT;
        loop {
            match self.find_coordinator(group).await {
                Err(error) if error.reason == Reason::QuorumLost && Instant::now() < deadline => {
                    tokio::time::sleep(Controller::QUORUM_POLL_INTERVAL).await;
                }
                found => return found,
            }
        }
    }

    /// Checks that every partition of the internal topic has a quorum. Waits before it reports a
    /// lost one, because links may break for a moment.
    ///
    /// # Errors
    /// Returns an error that names the missing nodes.
    pub(crate) async fn check_coordinator_quorums(&self) -> Result<(), BrokerError> {
        let deadline = Instant::now() + Controller::QUORUM_LOSS_TIMEOUT;
        let deadline = deadline.max(self.groups.started + Controller::STARTUP_GRACE_PERIOD);
        let topic = MetadataImage::OFFSETS_TOPIC_ID;
        let find_lost = || {
            let count = self.metadata.image().topic_by_id(topic)?.assignments.len();
            let mut partitions = (0..).take(count).map(PartitionId::new);
            partitions.find_map(|partition| self.lost_quorum(PartitionKey { topic, partition }))
        };
        while let Some(lost) = find_lost() {
            if Instant::now() >= deadline {
                let message = format!("some groups have no coordinator: {lost}");
                return Err(BrokerError::new(Reason::QuorumLost, message));
            }
            tokio::time::sleep(Controller::QUORUM_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the leader of a partition of the internal topic, if it is known and reachable.
    fn coordinator_of(&self, partition: PartitionId) -> Option<NodeAddress> {
        let key = PartitionKey {
            topic: MetadataImage::OFFSETS_TOPIC_ID,
            partition,
        };
        let replica = self.table.replica(key);
        let (leader, _) = self.leaders.newest(key, replica.as_ref())?;
        let here = leader == self.node;
        let serves = match here {
            // A leader without a quorum does not direct clients to itself.
            true => replica.is_some_and(|replica| replica.has_quorum()),
            false => self.connected_nodes.borrow().contains(&leader),
        };
        self.node_addresses.address_of(leader).filter(|_| serves)
    }

    /// Runs an event on the coordinator of a group, if this node is the coordinator.
    ///
    /// # Errors
    /// Returns an error if another node is the coordinator, with its address if it is known, or if
    /// the result could not be stored.
    pub(crate) async fn call_coordinator<T: Send + 'static>(
        &self,
        group: GroupId,
        event: impl FnOnce(&mut GroupCoordinator, &GroupId, Now, &mut Effects) -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        if self.stop.is_cancelled() {
            return Err(BrokerError::shutting_down());
        }
        let partition = self.group_partition(&group).await?;
        let event = move |coordinator: &mut GroupCoordinator, now, effects: &mut Effects| {
            event(coordinator, &group, now, effects)
        };
        let called = match self.groups.coordinator(partition) {
            Some(coordinator) => coordinator.call(event).await,
            None => Err(not_coordinator_error()),
        };
        called.map_err(|error| self.with_coordinator_address(error, partition))
    }

    /// Reads the state of a group's coordinator. The result is returned only after a quorum
    /// confirms that this node is the coordinator.
    ///
    /// # Errors
    /// Returns an error if another node is or may be the coordinator.
    pub(crate) async fn read_coordinator<T: Send + 'static>(
        &self,
        group: GroupId,
        read: impl FnOnce(&GroupCoordinator, &GroupId) -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        if self.stop.is_cancelled() {
            return Err(BrokerError::shutting_down());
        }
        let partition = self.group_partition(&group).await?;
        let seen = match self.groups.coordinator(partition) {
            Some(coordinator) => {
                coordinator
                    .read(move |coordinator| read(coordinator, &group))
                    .await
            }
            None => Err(not_coordinator_error()),
        };
        seen.map_err(|error| self.with_coordinator_address(error, partition))
    }

    /// Runs an event on the coordinator of a group, if this node is the coordinator, and waits for
    /// the reply, which may follow later.
    ///
    /// # Errors
    /// Returns the same errors as [`Core::call_coordinator`].
    pub(crate) async fn request_from_coordinator(
        &self,
        group: GroupId,
        event: impl FnOnce(&mut GroupCoordinator, &GroupId, RequestId, Now, &mut Effects)
        + Send
        + 'static,
    ) -> Result<Reply, BrokerError> {
        if self.stop.is_cancelled() {
            return Err(BrokerError::shutting_down());
        }
        let partition = self.group_partition(&group).await?;
        let event =
            move |coordinator: &mut GroupCoordinator, request_id, now, effects: &mut Effects| {
                event(coordinator, &group, request_id, now, effects);
            };
        let asked = match self.groups.coordinator(partition) {
            Some(coordinator) => tokio::select! {
                asked = coordinator.request(event) => asked,
                // The node stops only after all requests are answered, so pending ones must end
                // now.
                () = self.stop.cancelled() => Err(BrokerError::shutting_down()),
            },
            None => Err(not_coordinator_error()),
        };
        asked.map_err(|error| self.with_coordinator_address(error, partition))
    }

    /// Opens the session of a member, if this node coordinates its group.
    ///
    /// # Errors
    /// Returns an error if another node is the coordinator, with its address if it is known.
    pub(crate) async fn open_session(
        &self,
        group: &GroupId,
        member: &MemberId,
    ) -> Result<MemberSession, BrokerError> {
        let partition = self.group_partition(group).await?;
        let opened = self.groups.open_session(partition, group, member);
        opened.map_err(|error| self.with_coordinator_address(error, partition))
    }

    /// Returns the error for a session whose coordinator moved to another node.
    pub(crate) async fn coordinator_moved_error(&self, group: &GroupId) -> BrokerError {
        match self.group_partition(group).await {
            Ok(partition) => self.with_coordinator_address(not_coordinator_error(), partition),
            Err(error) => error,
        }
    }

    /// Adds the address of the coordinator to a `NotCoordinator` error.
    fn with_coordinator_address(&self, error: BrokerError, partition: PartitionId) -> BrokerError {
        let error = match error.reason {
            Reason::NotCoordinator => BrokerError {
                leader: self
                    .coordinator_of(partition)
                    .filter(|leader| leader.id != self.node),
                ..error
            },
            _ => error,
        };
        let topic = MetadataImage::OFFSETS_TOPIC_ID;
        self.with_lost_quorum(error, PartitionKey { topic, partition })
    }

    /// Checks that an offset is not past the end of a partition.
    ///
    /// # Errors
    /// Returns an error if this node is the confirmed leader of the partition and the offset is
    /// past its end.
    pub(crate) async fn check_not_past_end(
        &self,
        key: PartitionKey,
        offset: quipu_model::Offset,
    ) -> Result<(), BrokerError> {
        let Some(partition) = self.table.replica(key) else {
            return Ok(());
        };
        if offset <= *partition.high_watermark().borrow() {
            return Ok(());
        }
        match confirmed_high_watermark(&partition).await {
            Some(end) if offset > end => Err(BrokerError::new(
                Reason::OffsetOutOfRange,
                format!("offset {offset} is past the end of the partition, which is {end}"),
            )),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{GroupId, partition_of};

    #[test]
    fn partition_of_a_group_is_stable() {
        for (group, partition) in [("g", 6), ("orders", 12), ("ä", 2)] {
            let found = partition_of(&GroupId::new(group).unwrap(), 16);
            assert_eq!(found.get(), partition, "{group}");
        }
    }
}
