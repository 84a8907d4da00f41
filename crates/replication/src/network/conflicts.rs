//! Recognizes a follower that has lost entries that it had acknowledged, for example because a
//! snapshot of its volume was restored.
//!
//! openraft repairs such a follower when it sees the conflict, and forgets what the follower had.
//! The conflict is therefore withheld until the follower has stored that it must not vote.

use quipu_model::RaftIndex;

use crate::protocol::messages::AppendResponse;

/// What one client of a leader knows about the log of a follower.
#[derive(Debug, Default)]
pub(crate) struct ConflictTracker {
    acknowledged: Option<RaftIndex>,
    /// The follower has confirmed that it abstains since its last success.
    abstains: bool,
}

impl ConflictTracker {
    /// Records a response. If the follower must abstain before openraft may see the response,
    /// returns the last entry that the follower had. A heartbeat refers only to an entry that the
    /// follower has acknowledged.
    pub(crate) fn find_loss(
        &mut self,
        answer: AppendResponse,
        is_heartbeat: bool,
    ) -> Option<RaftIndex> {
        match answer {
            AppendResponse::Matched(id) => {
                self.acknowledged = self.acknowledged.max(id.map(|it| it.index));
                self.abstains = false;
                None
            }
            AppendResponse::Conflict(_) if self.abstains => {
                *self = Self::default();
                None
            }
            AppendResponse::Conflict(at) if is_heartbeat => Some(at.index),
            AppendResponse::Conflict(at) => self.acknowledged.filter(|had| at.index <= *had),
            AppendResponse::HigherVote(_) => None,
        }
    }

    pub(crate) fn record_abstention(&mut self) {
        self.abstains = true;
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::{LogId, RaftIndex};

    use super::ConflictTracker;
    use crate::AppendResponse::{Conflict, Matched};

    #[test]
    fn lost_entries_are_withheld_until_the_follower_abstains() {
        let (mut tracker, id) = (ConflictTracker::default(), |index| LogId::new(3, index));
        for searching in [Conflict(id(9)), Matched(Some(id(4))), Conflict(id(6))] {
            assert_eq!(tracker.find_loss(searching, false), None);
        }
        for lost in [4, 4, 2] {
            assert_eq!(
                tracker.find_loss(Conflict(id(lost)), false),
                Some(RaftIndex::new(4))
            );
        }
        tracker.record_abstention();
        for searching in [4, 2] {
            assert_eq!(tracker.find_loss(Conflict(id(searching)), false), None);
        }
        assert_eq!(
            tracker.find_loss(Conflict(id(1)), true),
            Some(RaftIndex::new(1))
        );
    }
}
