//! A replica that has lost entries does not vote until it has them again. Together with a replica
//! that never had the entries, it would otherwise elect a leader that lacks acknowledged records.
//!
//! The leader notices the loss: see `conflicts`.

use std::collections::BTreeSet;

use quipu_model::{NodeId, RaftIndex};
use tokio::sync::oneshot;

use crate::{error::AppendError, partition::Partition, protocol::members::stored_voters};

impl Partition {
    /// Returns whether this replica may vote, and a leader has compared its log since its start.
    /// Until then, the progress that the leader remembers can be that of a newer data directory.
    pub fn is_verified(&self) -> bool {
        self.inner().network.first_election.is_over() && self.can_vote()
    }

    /// Wakes a leader that this replica does not know as a voter. An old copy can predate all other
    /// voters, and a quiesced leader believes that it is complete.
    pub async fn wake_unknown_leader(&self, leader: NodeId) {
        let inner = self.inner();
        if !stored_voters(self.log()).contains(&leader) {
            inner.network.wake(inner.replica.node, leader).await;
        }
    }

    /// Returns the voters that this replica knows if it is intact, but lacks entries to vote.
    pub fn abstains_among(&self) -> Option<BTreeSet<NodeId>> {
        let log = self.log();
        (log.damage().is_none() && !log.may_vote()).then(|| stored_voters(log))
    }

    /// Lets a survivor of a pending forced recovery vote with the entries that it has. No leader
    /// can send it the others.
    pub fn vote_as_survivor(&self) {
        let (log, node) = (self.log(), self.inner().replica.node);
        if !log.may_vote()
            && self
                .awaited_survivors()
                .is_some_and(|it| it.contains(&node))
        {
            // A failed log cannot vote in any case, and the next start repeats a lost write.
            let _ = log.set_min_vote_index(RaftIndex::default(), Box::new(drop));
        }
    }

    pub(crate) async fn abstain(&self, until: RaftIndex) -> Result<(), AppendError> {
        let (log, (stored, storing)) = (self.log(), oneshot::channel());
        let done = Box::new(move |result| drop(stored.send(result)));
        log.set_min_vote_index(until.max(log.min_vote_index()), done)
            .map_err(|error| self.log_error(error))?;
        self.inner().began_abstention.notify_one();
        let stored = storing
            .await
            .map_err(|_| self.refused("it follows no leader yet".to_owned()))?;
        Ok(stored?)
    }
}
