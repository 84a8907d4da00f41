//! The rules for the votes that a replica stores. Together, they allow one leader in each term.

use quipu_model::{NodeId, Term, Vote};

/// A replica supports one candidate in a term. It may follow another one that has won without it.
pub(super) fn may_replace(stored: Vote, next: Vote) -> bool {
    next.term > stored.term
        || next.term == stored.term && (next.node == stored.node || next.committed)
}

/// Returns the vote with which `node` leads in `term`.
pub(super) fn of_leader(node: NodeId, term: Term) -> Vote {
    Vote {
        term,
        node,
        committed: true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_supports_one_candidate_in_each_term() {
        let vote = |term, node, committed| Vote {
            term: Term::new(term),
            node: NodeId::new(node),
            committed,
        };
        for (next, is_allowed) in [
            (vote(5, 1, false), true),
            (vote(5, 1, true), true),
            (vote(5, 2, true), true),
            (vote(6, 2, false), true),
            (vote(5, 2, false), false),
            (vote(4, 1, true), false),
        ] {
            assert_eq!(may_replace(vote(5, 1, false), next), is_allowed, "{next:?}");
        }
    }
}
