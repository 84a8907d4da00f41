//! Routes the requests of consumer groups to their coordinators.

use quipu_coordinator::{
    Now, RequestId,
    group::{Effects, GroupCoordinator, GroupId, MemberId, Reply},
};
use quipu_metadata::{BrokerError, Controller, MetadataImage, NodeAddress, Reason};
use quipu_model::{PartitionId, PartitionKey};
use tokio::time::Instant;

use super::{Groups, MemberSession};
use crate::{coordinators::not_coordinator_error, node::Coordinated};

impl Groups {
    /// Returns the partition of a group. Creates the internal topic if it does not exist.
    pub async fn group_partition(&self, group: &GroupId) -> Result<PartitionId, BrokerError> {
        Ok(self
            .node
            .coordinator_partition(Coordinated::Group(group))
            .await?
            .partition)
    }

    /// Returns the node that coordinates a group.
    ///
    /// # Errors
    /// Returns an error if the group has no coordinator at present.
    pub async fn find_coordinator(&self, group: &GroupId) -> Result<NodeAddress, BrokerError> {
        self.node
            .locate_coordinator(Coordinated::Group(group))
            .await
    }

    /// Like [`Groups::find_coordinator`], but waits before it reports a lost quorum, because links
    /// may break for a moment.
    ///
    /// # Errors
    /// Returns an error if the group has no coordinator at present.
    pub async fn wait_for_coordinator(&self, group: &GroupId) -> Result<NodeAddress, BrokerError> {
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
    pub async fn check_coordinator_quorums(&self) -> Result<(), BrokerError> {
        let deadline = Instant::now() + Controller::QUORUM_LOSS_TIMEOUT;
        let deadline = deadline.max(self.started + Controller::STARTUP_GRACE_PERIOD);
        let topic = MetadataImage::OFFSETS_TOPIC_ID;
        let find_lost = || {
            let count = self
                .node
                .metadata
                .image()
                .topic_by_id(topic)?
                .assignments
                .len();
            let mut partitions = (0..).take(count).map(PartitionId::new);
            partitions
                .find_map(|partition| self.node.lost_quorum(PartitionKey { topic, partition }))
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

    /// Runs an event on the coordinator of a group, if this node is the coordinator.
    ///
    /// # Errors
    /// Returns an error if another node is the coordinator, with its address if it is known, or if
    /// the result could not be stored.
    pub async fn call_coordinator<T: Send + 'static>(
        &self,
        group: GroupId,
        event: impl FnOnce(&mut GroupCoordinator, &GroupId, Now, &mut Effects) -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        if self.node.stop.is_cancelled() {
            return Err(BrokerError::shutting_down());
        }
        let partition = self.group_partition(&group).await?;
        let event = move |coordinator: &mut GroupCoordinator, now, effects: &mut Effects| {
            event(coordinator, &group, now, effects)
        };
        let called = match self.coordinator(partition) {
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
    pub async fn read_coordinator<T: Send + 'static>(
        &self,
        group: GroupId,
        read: impl FnOnce(&GroupCoordinator, &GroupId) -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        if self.node.stop.is_cancelled() {
            return Err(BrokerError::shutting_down());
        }
        let partition = self.group_partition(&group).await?;
        let seen = match self.coordinator(partition) {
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
    /// Returns the same errors as [`Groups::call_coordinator`].
    pub async fn request_from_coordinator(
        &self,
        group: GroupId,
        event: impl FnOnce(&mut GroupCoordinator, &GroupId, RequestId, Now, &mut Effects)
        + Send
        + 'static,
    ) -> Result<Reply, BrokerError> {
        if self.node.stop.is_cancelled() {
            return Err(BrokerError::shutting_down());
        }
        let partition = self.group_partition(&group).await?;
        let event =
            move |coordinator: &mut GroupCoordinator, request_id, now, effects: &mut Effects| {
                event(coordinator, &group, request_id, now, effects);
            };
        let asked = match self.coordinator(partition) {
            Some(coordinator) => tokio::select! {
                asked = coordinator.request(event) => asked,
                // The node stops only after all requests are answered, so pending ones must end
                // now.
                () = self.node.stop.cancelled() => Err(BrokerError::shutting_down()),
            },
            None => Err(not_coordinator_error()),
        };
        asked.map_err(|error| self.with_coordinator_address(error, partition))
    }

    /// Opens the session of a member, if this node coordinates its group.
    ///
    /// # Errors
    /// Returns an error if another node is the coordinator, with its address if it is known.
    pub async fn open_session(
        &self,
        group: &GroupId,
        member: &MemberId,
    ) -> Result<MemberSession, BrokerError> {
        let partition = self.group_partition(group).await?;
        let opened = self.open_session_in(partition, group, member);
        opened.map_err(|error| self.with_coordinator_address(error, partition))
    }

    /// Returns the error for a session whose coordinator moved to another node.
    pub async fn coordinator_moved_error(&self, group: &GroupId) -> BrokerError {
        match self.group_partition(group).await {
            Ok(partition) => self.with_coordinator_address(not_coordinator_error(), partition),
            Err(error) => error,
        }
    }

    /// Adds the address of the coordinator to a `NotCoordinator` error.
    fn with_coordinator_address(&self, error: BrokerError, partition: PartitionId) -> BrokerError {
        let topic = MetadataImage::OFFSETS_TOPIC_ID;
        self.node
            .with_coordinator(error, PartitionKey { topic, partition })
    }

    /// Checks that an offset is not past the end of a partition.
    ///
    /// # Errors
    /// Returns an error if this node is the confirmed leader of the partition and the offset is
    /// past its end.
    pub async fn check_not_past_end(
        &self,
        key: PartitionKey,
        offset: quipu_model::Offset,
    ) -> Result<(), BrokerError> {
        let Some(partition) = self.node.table.replica(key) else {
            return Ok(());
        };
        if offset <= *partition.high_watermark().borrow() {
            return Ok(());
        }
        match partition.confirmed_high_watermark().await {
            Ok(end) if offset > end => Err(BrokerError::new(
                Reason::OffsetOutOfRange,
                format!("offset {offset} is past the end of the partition, which is {end}"),
            )),
            _ => Ok(()),
        }
    }
}
