//! The voters of groups, and whether this node reaches them.

use std::collections::BTreeSet;

use quipu_metadata::{METADATA_KEY, QuorumLost};
use quipu_model::NodeId;
use quipu_replication::Partition;

use super::Node;

impl Node {
    /// Returns the voters of the cluster metadata, as far as this node knows.
    pub fn metadata_voters(&self) -> BTreeSet<NodeId> {
        let metadata = self.table.replica(METADATA_KEY);
        metadata
            .map(|it| it.members().borrow().voters.clone())
            .unwrap_or_default()
    }

    /// Returns the details if this node reaches no majority of one of a group's sets of voters.
    pub fn unreached_quorum(&self, replica: &Partition) -> Option<QuorumLost> {
        let mut sets = replica.voter_sets().into_iter().rev();
        sets.find_map(|set| self.node_addresses.lost_quorum(&Vec::from_iter(set)))
    }
}
