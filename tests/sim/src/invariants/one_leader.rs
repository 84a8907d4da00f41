//! Checks that each term has only one leader.

use std::collections::BTreeMap;

use quipu_model::{NodeId, PartitionKey, Term, Vote};

use super::{Check, violated};

const NAME: &str = "one-leader";

/// The leaders of all terms, according to their own messages.
#[derive(Debug, Default)]
pub(super) struct Leaders {
    by_term: BTreeMap<(PartitionKey, Term), NodeId>,
}

impl Leaders {
    pub(super) fn forget(&mut self, node: NodeId) {
        self.by_term.retain(|_, leader| *leader != node);
    }

    pub(super) fn observe(&mut self, key: PartitionKey, vote: Vote) -> Check {
        let leader = *self.by_term.entry((key, vote.term)).or_insert(vote.node);
        if leader == vote.node {
            return Ok(());
        }
        violated(
            NAME,
            format!(
                "nodes {leader} and {} both lead {key} in term {}",
                vote.node, vote.term
            ),
        )
    }
}
