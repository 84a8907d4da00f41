//! Gives a voter its turn beside a candidate that wastes its votes.
//!
//! Each vote restarts the voter's election timer. A candidate whose timeouts are shorter than a
//! sync gives up before the vote arrives, and asks again, so neither of them would ever lead.

use std::time::Duration;

use parking_lot::Mutex;
use quipu_model::{NodeId, Vote};
use tokio::time::Instant;

/// A candidate that lengthens its timeouts needs no more attempts.
const MAX_WASTED: u32 = 3;
/// The voter may be unable to win, for example without outgoing links.
const MAX_TURN: Duration = Duration::from_secs(30);

/// The requests in a row of one candidate.
#[derive(Clone, Copy, Debug)]
struct Series {
    count: u32,
    last: Vote,
    at: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct WastedVotes(Mutex<Option<Series>>);

/// What a voter does about a candidate's pre-vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    Candidate,
    /// The voter refuses, and campaigns.
    Begins,
    /// The voter refuses, because its first campaign runs.
    Runs,
}

fn is_open_for(stored: Option<Vote>, candidate: NodeId) -> bool {
    stored.is_some_and(|it| it.node == candidate && !it.committed)
}

impl WastedVotes {
    /// Counts a request for a vote. `before` is the stored one.
    pub(crate) fn record(&self, before: Option<Vote>, asked: Vote) {
        if before.is_some_and(|it| it.term >= asked.term) {
            return;
        }
        let mut series = self.0.lock();
        let earlier = series.filter(|_| is_open_for(before, asked.node));
        *series = Some(Series {
            count: earlier.map_or(1, |it| it.count.saturating_add(1)),
            last: asked,
            at: Instant::now(),
        });
    }

    /// A turn has one campaign, which wastes too few votes to give the other replica a turn. So two
    /// replicas never refuse each other.
    pub(crate) fn turn(&self, own: NodeId, stored: Option<Vote>, candidate: NodeId) -> Turn {
        let is_wasting = |it: &Series| {
            it.last.node == candidate && it.count >= MAX_WASTED && it.at.elapsed() < MAX_TURN
        };
        let Some(Series { last, .. }) = self.0.lock().filter(is_wasting) else {
            return Turn::Candidate;
        };
        let is_first = stored.is_some_and(|it| it.term.get() <= last.term.get().saturating_add(1));
        match is_open_for(stored, own) && is_first {
            true => Turn::Runs,
            false if is_open_for(stored, candidate) => Turn::Begins,
            false => Turn::Candidate,
        }
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::Term;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_repeated_votes_for_one_candidate_give_the_voter_a_turn() {
        let vote = |term, node| Vote {
            term: Term::new(term),
            node: NodeId::new(node),
            committed: false,
        };
        let (votes, mut stored) = (WastedVotes::default(), None);
        let turn = |stored, node| votes.turn(NodeId::new(1), stored, NodeId::new(node));
        for (term, node, expected) in [
            (1, 2, Turn::Candidate),
            (2, 3, Turn::Candidate),
            (3, 3, Turn::Candidate),
            (3, 3, Turn::Candidate),
            (4, 3, Turn::Begins),
        ] {
            votes.record(stored.replace(vote(term, node)), vote(term, node));
            assert_eq!(turn(stored, node), expected);
        }
        let won = Vote {
            committed: true,
            ..vote(4, 3)
        };
        assert_eq!(turn(Some(won), 3), Turn::Candidate);
        assert_eq!(turn(stored, 2), Turn::Candidate);
        assert_eq!(turn(Some(vote(5, 1)), 3), Turn::Runs);
        assert_eq!(turn(Some(vote(6, 1)), 3), Turn::Candidate);
        tokio::time::sleep(MAX_TURN).await;
        assert_eq!(turn(stored, 3), Turn::Candidate);
    }
}
