//! The partition leaders that the nodes announce to each other.

use std::collections::HashMap;

use parking_lot::RwLock;
use quipu_model::{LeaderEpoch, NodeId, PartitionKey};
use quipu_replication::Partition;

/// The newest announced leader of each partition. An entry is a hint: the leader may have been
/// deposed since.
#[derive(Debug, Default)]
pub struct LeaderTable {
    leaders: RwLock<HashMap<PartitionKey, (NodeId, LeaderEpoch)>>,
}

impl LeaderTable {
    /// Returns the announced leader with the highest epoch.
    pub fn leader(&self, key: PartitionKey) -> Option<(NodeId, LeaderEpoch)> {
        self.leaders.read().get(&key).copied()
    }

    /// Returns the leader with the highest epoch that the nodes have announced or the local replica
    /// knows.
    pub fn newest(
        &self,
        key: PartitionKey,
        replica: Option<&Partition>,
    ) -> Option<(NodeId, LeaderEpoch)> {
        match (replica.map(Partition::leader), self.leader(key)) {
            (Some((Some(leader), epoch)), Some((_, announced))) if epoch >= announced => {
                Some((leader, epoch))
            }
            (_, Some(announced)) => Some(announced),
            (Some((Some(leader), epoch)), None) => Some((leader, epoch)),
            _ => None,
        }
    }

    /// Records the partitions that `node` announced to lead.
    pub fn update(&self, node: NodeId, led: &[(PartitionKey, LeaderEpoch)]) {
        let mut leaders = self.leaders.write();
        for (key, epoch) in led {
            let known = leaders.get(key);
            if known.is_none_or(|(_, newest)| epoch >= newest) {
                leaders.insert(*key, (node, *epoch));
            }
        }
    }

    /// Returns all partitions with a known leader.
    pub fn partitions(&self) -> Vec<PartitionKey> {
        self.leaders.read().keys().copied().collect()
    }

    pub fn remove(&self, deleted: impl Iterator<Item = PartitionKey>) {
        let mut leaders = self.leaders.write();
        deleted.for_each(|key| _ = leaders.remove(&key));
    }

    /// Removes the entries whose partition or leader no longer exists.
    pub fn retain(&self, exists: impl Fn(PartitionKey, NodeId) -> bool) {
        self.leaders
            .write()
            .retain(|key, (leader, _)| exists(*key, *leader));
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::{LeaderEpoch, NodeId, PartitionId, PartitionKey, TopicId};

    use super::LeaderTable;

    #[test]
    fn newest_leader_epoch_wins_in_any_order() {
        let key = PartitionKey {
            topic: TopicId::from_bytes([7; 16]),
            partition: PartitionId::new(0),
        };
        let table = LeaderTable::default();
        assert_eq!(table.leader(key), None);
        for (node, epoch) in [(1, 3), (2, 5), (1, 4)] {
            table.update(NodeId::new(node), &[(key, LeaderEpoch::new(epoch))]);
        }
        assert_eq!(
            table.leader(key),
            Some((NodeId::new(2), LeaderEpoch::new(5)))
        );
        table.retain(|_, _| false);
        assert_eq!(table.leader(key), None);
    }
}
