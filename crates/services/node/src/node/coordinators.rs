//! Finds the coordinators of groups and transactional ids.

use std::fmt;

use futures::future::BoxFuture;
use quipu_coordinator::group::GroupId;
use quipu_metadata::{BrokerError, Controller, MetadataImage, NodeAddress, Reason};
use quipu_model::{PartitionId, PartitionKey, TransactionalId};
use quipu_proto::peer::v1::{CreateOffsetsTopic, CreateTransactionsTopic, change_request::Change};

use super::Node;
use crate::coordinators::not_coordinator_error;

/// A name that has a coordinator.
#[derive(Clone, Copy, Debug)]
pub enum Coordinated<'a> {
    Group(&'a GroupId),
    Transaction(&'a TransactionalId),
}

impl fmt::Display for Coordinated<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Group(group) => write!(f, "group {group}"),
            Self::Transaction(id) => write!(f, "transactional id {:?}", id.as_str()),
        }
    }
}

/// Returns the partition of a name: its FNV-1a hash modulo the number of partitions. The function
/// must never change, because the records of the name are in that partition.
fn partition_of(name: &str, partitions: usize) -> PartitionId {
    let hash = name.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    // The cast is lossless, because the number of partitions fits into 32 bits.
    PartitionId::new((hash % partitions.max(1) as u64) as u32)
}

impl Node {
    /// Returns the partition with the state of a name, or `None` if its topic does not exist yet.
    pub fn coordinator_key(&self, of: Coordinated<'_>) -> Option<PartitionKey> {
        let (name, topic) = match of {
            Coordinated::Group(group) => (group.as_str(), MetadataImage::OFFSETS_TOPIC_ID),
            Coordinated::Transaction(id) => (id.as_str(), MetadataImage::TRANSACTIONS_TOPIC_ID),
        };
        let count = self.metadata.image().topic_by_id(topic)?.assignments.len();
        Some(PartitionKey {
            topic,
            partition: partition_of(name, count),
        })
    }

    /// Returns the partition with the state of a name. Creates its topic if it does not exist.
    pub fn coordinator_partition<'a>(
        &'a self,
        of: Coordinated<'a>,
    ) -> BoxFuture<'a, Result<PartitionKey, BrokerError>> {
        Box::pin(async move {
            if let Some(key) = self.coordinator_key(of) {
                return Ok(key);
            }
            let create = match of {
                Coordinated::Group(_) => Change::CreateOffsetsTopic(CreateOffsetsTopic {}),
                Coordinated::Transaction(_) => {
                    Change::CreateTransactionsTopic(CreateTransactionsTopic {})
                }
            };
            self.controller()?.change_and_wait(create, None).await?;
            self.coordinator_key(of).ok_or_else(not_coordinator_error)
        })
    }

    /// Returns the node that coordinates a name.
    ///
    /// # Errors
    /// Returns an error if the name has no coordinator at present.
    pub fn locate_coordinator<'a>(
        &'a self,
        of: Coordinated<'a>,
    ) -> BoxFuture<'a, Result<NodeAddress, BrokerError>> {
        Box::pin(async move {
            let key = self.coordinator_partition(of).await?;
            self.coordinator_of(key).ok_or_else(|| {
                if let Some(lost) = self.lost_quorum(key) {
                    // The other nodes may be starting too.
                    let is_starting = self.started.elapsed() < Controller::STARTUP_GRACE_PERIOD;
                    let reason = match is_starting {
                        true => Reason::CoordinatorLoading,
                        false => Reason::QuorumLost,
                    };
                    return BrokerError::new(reason, format!("{of} has no coordinator: {lost}"));
                }
                let message =
                    format!("{key}, which holds {of}, has no known leader: retry shortly");
                self.with_partition_name(key, BrokerError::new(Reason::CoordinatorLoading, message))
            })
        })
    }

    /// Returns the leader of a partition of an internal topic, if it is known and reachable.
    pub(crate) fn coordinator_of(&self, key: PartitionKey) -> Option<NodeAddress> {
        let replica = self.table.replica(key);
        let (leader, _) = self.leaders.newest(key, replica.as_ref())?;
        let here = leader == self.id;
        let serves = match here {
            // A leader without a quorum does not direct clients to itself.
            true => replica.is_some_and(|replica| replica.has_quorum()),
            false => self.connected_nodes.borrow().contains(&leader),
        };
        self.node_addresses.address_of(leader).filter(|_| serves)
    }

    /// Adds the address of the coordinator to a `NotCoordinator` error.
    pub(crate) fn with_coordinator(
        &self,
        mut error: BrokerError,
        key: PartitionKey,
    ) -> BrokerError {
        if error.reason == Reason::NotCoordinator {
            error.leader = self
                .coordinator_of(key)
                .filter(|leader| leader.id != self.id);
        }
        self.with_lost_quorum(error, key)
    }
}

#[cfg(test)]
mod tests {
    use super::partition_of;

    #[test]
    fn partition_of_a_group_is_stable() {
        for (group, partition) in [("g", 6), ("orders", 12), ("ä", 2)] {
            let found = partition_of(group, 16);
            assert_eq!(found.get(), partition, "{group}");
        }
    }
}
