//! Checks whether a quorum of a group's voters is reachable.

use std::fmt;

use quipu_model::NodeId;

use crate::{Assignment, error::NodeAddress};

/// Too few voters of a group are reachable to elect a leader or to commit entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumLost {
    /// The unreachable voters.
    missing: Vec<NodeAddress>,
    /// The unreachable voters that other nodes reject because of their data directory.
    rejected: Vec<NodeAddress>,
    /// The number of all voters.
    voters: usize,
}

impl QuorumLost {
    /// Returns `None` if a quorum is reachable. `missing` returns the address of a voter if it is
    /// unreachable.
    pub fn check(
        voters: &[NodeId],
        missing: impl Fn(NodeId) -> Option<NodeAddress>,
    ) -> Option<Self> {
        let missing: Vec<_> = voters.iter().filter_map(|node| missing(*node)).collect();
        let quorum = voters.len() / 2 + 1;
        let is_lost = !voters.is_empty() && voters.len() - missing.len() < quorum;
        is_lost.then_some(Self {
            missing,
            rejected: Vec::new(),
            voters: voters.len(),
        })
    }

    /// Like [`Self::check`], for a partition without a leader. A move or a forced recovery can
    /// depend on any of its replicas.
    pub fn of_leaderless(
        assignment: &Assignment,
        missing: impl Fn(NodeId) -> Option<NodeAddress>,
    ) -> Option<Self> {
        if !assignment.is_moving() && assignment.forced_voters.is_none() {
            return Self::check(&assignment.replicas, missing);
        }
        let missing: Vec<_> = assignment.holders().filter_map(missing).collect();
        (!missing.is_empty()).then(|| Self {
            missing,
            rejected: Vec::new(),
            voters: assignment.holders().count(),
        })
    }

    /// Marks the unreachable voters that other nodes reject. Starting these voters would not
    /// restore the quorum.
    pub fn with_rejected(mut self, is_rejected: impl Fn(NodeId) -> bool) -> Self {
        let rejected = self.missing.extract_if(.., |node| is_rejected(node.id));
        self.rejected = rejected.collect();
        self
    }
}

impl fmt::Display for QuorumLost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |nodes: &[NodeAddress]| {
            let nodes: Vec<_> = nodes.iter().map(ToString::to_string).collect();
            nodes.join(" and ")
        };
        let (unreachable, voters) = (self.missing.len() + self.rejected.len(), self.voters);
        // Only a move or a forced recovery can need more than a majority of these replicas.
        let state = match 2 * unreachable < voters {
            true => "the quorum may be lost",
            false => "the quorum is lost",
        };
        write!(
            f,
            "{state}, {unreachable} of {voters} replicas are unreachable"
        )?;
        if !self.missing.is_empty() {
            let missing = list(&self.missing);
            write!(f, ": start {missing}, or restore the network")?;
        }
        if !self.rejected.is_empty() {
            let rejected = list(&self.rejected);
            write!(f, "; the data directory of {rejected} is rejected")?;
        }
        f.write_str("; if their data is lost, use `quipu cluster recover`")
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::NodeId;

    use super::QuorumLost;
    use crate::error::NodeAddress;

    fn check(voters: &[u64], missing: &[u64]) -> Option<String> {
        let voters: Vec<_> = voters.iter().copied().map(NodeId::new).collect();
        let named = |id: NodeId| {
            missing.contains(&id.get()).then(|| NodeAddress {
                id,
                address: format!("host-{id}:9093"),
            })
        };
        QuorumLost::check(&voters, named).map(|lost| lost.to_string())
    }

    #[test]
    fn a_quorum_is_more_than_half_of_the_voters() {
        for (voters, missing, lost) in [
            (&[1][..], &[][..], false),
            (&[1], &[1], true),
            (&[1, 2], &[2], true),
            (&[1, 2, 3], &[2], false),
            (&[1, 2, 3], &[2, 3], true),
            (&[1, 2, 3, 4], &[3, 4], true),
            (&[1, 2, 3, 4, 5], &[4, 5], false),
            (&[], &[], false),
        ] {
            assert_eq!(
                check(voters, missing).is_some(),
                lost,
                "{voters:?} {missing:?}"
            );
        }
    }

    #[test]
    fn the_loss_is_not_certain_while_a_majority_of_the_replicas_is_reachable() {
        let one_of = |voters| QuorumLost {
            missing: vec![NodeAddress {
                id: NodeId::new(1),
                address: String::new(),
            }],
            rejected: Vec::new(),
            voters,
        };
        assert!(one_of(2).to_string().starts_with("the quorum is lost"));
        assert!(one_of(3).to_string().starts_with("the quorum may be lost"));
    }

    #[test]
    fn message_does_not_ask_to_start_a_rejected_node() {
        let voters = [1, 2, 3].map(NodeId::new);
        let address = String::new();
        let lost = QuorumLost::check(&voters, |id| {
            (id.get() > 1).then(|| NodeAddress {
                id,
                address: address.clone(),
            })
        });
        let lost = lost.unwrap().with_rejected(|node| node.get() == 3);
        let message = lost.to_string();
        assert!(message.contains("2 of 3 replicas"), "{message}");
        assert!(message.contains("start node 2"), "{message}");
        assert!(message.contains("directory of node 3"), "{message}");
    }

    #[test]
    fn message_names_unreachable_nodes() {
        let lost = check(&[1, 2, 3], &[2, 3]).unwrap();
        assert!(
            lost.contains("start node 2 (host-2:9093) and node 3 (host-3:9093)"),
            "{lost}"
        );
    }
}
