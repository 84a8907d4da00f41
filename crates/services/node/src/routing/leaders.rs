//! The partition leaders that the nodes announce to each other.

use std::{
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use parking_lot::RwLock;
use quipu_model::{LeaderEpoch, NodeId, PartitionKey};
use quipu_replication::Partition;
use tokio::time::Instant;

/// A node pings twice in a second.
const HEARD_FOR: Duration = Duration::from_secs(2);

/// The newest announced leader of each partition. An entry is a hint: the leader may have been
/// deposed since.
#[derive(Debug, Default)]
pub struct LeaderTable(RwLock<Entries>);

type Leaders = HashMap<PartitionKey, (NodeId, LeaderEpoch)>;

/// A partition that has lost all replicas begins again with its first epoch. The entries of removed
/// nodes must not hide its leaders.
#[derive(Debug, Default)]
struct Entries {
    newest: Leaders,
    /// Announcements that came after one with a higher epoch. A leader announces itself once,
    /// possibly before this node learns that its predecessor was removed.
    outranked: Leaders,
    removed_nodes: BTreeSet<NodeId>,
    /// The last pings of nodes to which this node could not connect at the time.
    heard_at: HashMap<NodeId, Instant>,
}

impl LeaderTable {
    /// Returns the announced leader with the highest epoch.
    pub fn leader(&self, key: PartitionKey) -> Option<(NodeId, LeaderEpoch)> {
        self.0.read().newest.get(&key).copied()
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
        let entries = &mut *self.0.write();
        if entries.removed_nodes.contains(&node) {
            return;
        }
        for (key, epoch) in led {
            let is_newest = |it: &Leaders| it.get(key).is_none_or(|(_, known)| epoch >= known);
            if is_newest(&entries.newest) {
                entries.newest.insert(*key, (node, *epoch));
                entries.outranked.remove(key);
            } else {
                entries.outranked.insert(*key, (node, *epoch));
            }
        }
    }

    /// Records a ping of a node to which this node cannot connect. That node replicates over its
    /// own links, so it can still lead.
    pub fn note_one_way_ping(&self, node: NodeId) {
        self.0.write().heard_at.insert(node, Instant::now());
    }

    /// Returns whether a node has just sent a [one-way ping](Self::note_one_way_ping).
    pub fn is_heard(&self, node: NodeId) -> bool {
        let entries = self.0.read();
        let heard_at = entries.heard_at.get(&node);
        heard_at.is_some_and(|it| it.elapsed() < HEARD_FOR)
    }

    /// Returns all partitions with a known leader.
    pub fn partitions(&self) -> Vec<PartitionKey> {
        self.0.read().newest.keys().copied().collect()
    }

    pub fn remove(&self, deleted: impl Iterator<Item = PartitionKey>) {
        let mut entries = self.0.write();
        for key in deleted {
            entries.newest.remove(&key);
            entries.outranked.remove(&key);
        }
    }

    /// Forgets the leaderships of a node that never returns, and ignores further news of them. A
    /// new replica can still find that node in its first vote.
    pub fn remove_node(&self, node: NodeId) {
        let entries = &mut *self.0.write();
        if !entries.removed_nodes.insert(node) {
            return;
        }
        entries.newest.retain(|_, (leader, _)| *leader != node);
        entries.outranked.retain(|_, (leader, _)| *leader != node);
        for (key, leader) in &entries.outranked {
            entries.newest.entry(*key).or_insert(*leader);
        }
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::{LeaderEpoch, NodeId, PartitionId, PartitionKey, TopicId};

    use super::LeaderTable;

    fn key() -> PartitionKey {
        PartitionKey {
            topic: TopicId::from_bytes([7; 16]),
            partition: PartitionId::new(0),
        }
    }

    #[test]
    fn newest_leader_epoch_wins_in_any_order() {
        let key = key();
        let table = LeaderTable::default();
        assert_eq!(table.leader(key), None);
        for (node, epoch) in [(1, 3), (2, 5), (1, 4)] {
            table.update(NodeId::new(node), &[(key, LeaderEpoch::new(epoch))]);
        }
        assert_eq!(
            table.leader(key),
            Some((NodeId::new(2), LeaderEpoch::new(5)))
        );
        table.remove([key].into_iter());
        assert_eq!(table.leader(key), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_behind_a_one_way_link_is_heard_while_it_pings() {
        let (table, node) = (LeaderTable::default(), NodeId::new(2));
        assert!(!table.is_heard(node));
        table.note_one_way_ping(node);
        assert!(table.is_heard(node) && !table.is_heard(NodeId::new(3)));
        tokio::time::advance(super::HEARD_FOR).await;
        assert!(!table.is_heard(node));
    }

    #[test]
    fn a_removed_node_hides_no_leader_with_a_lower_epoch() {
        let (lost, successor) = (NodeId::new(1), NodeId::new(2));
        // Each letter is a step: news of the lost node or of its successor, or the removal.
        for order in ["lrs", "lsr", "rls", "rsl", "srl"] {
            let table = LeaderTable::default();
            order.chars().for_each(|step| match step {
                'l' => table.update(lost, &[(key(), LeaderEpoch::new(9))]),
                's' => table.update(successor, &[(key(), LeaderEpoch::new(1))]),
                _ => table.remove_node(lost),
            });
            let expected = Some((successor, LeaderEpoch::new(1)));
            assert_eq!(table.leader(key()), expected, "{order}");
        }
    }
}
