//! Lets consumers read from a replica in their own rack.

use quipu_metadata::{BrokerError, NodeAddress};
use quipu_model::{NodeId, Offset};
use quipu_replication::{AppendError, Partition};

use super::Node;

/// The role in which this node serves a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadRole {
    /// It leads, or it does not reach a leader.
    Authority,
    /// It is in sync with a leader, has the reader's offset, and is in the reader's rack.
    Follower,
}

impl Node {
    /// Decides whether this node serves a reader in `rack`, which is empty if it is not known.
    ///
    /// # Errors
    /// Returns an error if the reader should use another node or retry later.
    pub(crate) fn read_role(
        &self,
        partition: &Partition,
        rack: &str,
        offset: Offset,
    ) -> Result<ReadRole, BrokerError> {
        if self.follows_in(partition, rack, offset) {
            return Ok(ReadRole::Follower);
        }
        self.redirect_error(partition)
            .map_or(Ok(ReadRole::Authority), Err)
    }

    fn follows_in(&self, partition: &Partition, rack: &str, offset: Offset) -> bool {
        let is_followed = |leader| leader != self.id && self.node_addresses.is_reachable(leader);
        !rack.is_empty()
            && self.is_in_rack(self.id, rack)
            && partition.leader().0.is_some_and(is_followed)
            && partition.damage().is_none()
            && partition.members().borrow().voters.contains(&self.id)
            && partition.can_serve_as_follower(offset)
    }

    fn is_in_rack(&self, node: NodeId, rack: &str) -> bool {
        let image = self.metadata.image();
        image
            .nodes
            .get(&node)
            .is_some_and(|it| it.rack == rack && !it.maintenance)
    }

    /// Returns the follower to which this leader refers a reader in `rack`. The leader answers
    /// itself if the offset can be out of range, because only it can decide that.
    pub(crate) fn nearest_replica(
        &self,
        partition: &Partition,
        rack: &str,
        offset: Offset,
    ) -> Option<NodeAddress> {
        if rack.is_empty() || !partition.is_leader() || self.is_in_rack(self.id, rack) {
            return None;
        }
        let readable = partition.start_offset()..=*partition.high_watermark().borrow();
        let voters = partition.members().borrow().voters.clone();
        let nearest = voters.into_iter().find(|it| {
            readable.contains(&offset)
                && self.is_in_rack(*it, rack)
                && self.node_addresses.is_reachable(*it)
                && partition.can_refer_to(*it, offset)
        })?;
        // Otherwise, the follower learns of a commit only with the next append or heartbeat.
        partition.announce_commits();
        self.node_addresses.address_of(nearest)
    }

    /// Returns an error if a reader at the end of the log would receive no new records here.
    pub(crate) fn waiting_error(
        &self,
        partition: &Partition,
        rack: &str,
        offset: Offset,
    ) -> Option<BrokerError> {
        let is_cut_off =
            !rack.is_empty() && !partition.is_leader() && !self.follows_in(partition, rack, offset);
        match is_cut_off {
            true => Some(self.ask_leader_error(partition)),
            false => self.no_quorum_error(partition),
        }
    }

    /// Returns the error with which a follower refers a reader to the leader.
    pub(crate) fn ask_leader_error(&self, partition: &Partition) -> BrokerError {
        let (key, leader) = (partition.key(), partition.leader().0);
        self.append_error(key, AppendError::NotLeader { key, leader })
    }
}
