//! The first entry of a log names the initial voters, and a replica cannot campaign without it.
//! Raft lets no replica write that entry after it has voted. So if the first candidate is lost
//! between its request for votes and its first append, no other replica could ever lead.
//!
//! Such a replica stores the entry itself, while it has no instance. Each initial voter would write
//! the same entry with the term 0, so this is the same as receiving it from the candidate.

use std::time::Duration;

use quipu_model::{LogId, NodeId, Term, Vote};
use quipu_storage::{ControlKind, LogEntry};
use tokio::sync::oneshot;

use crate::{
    log::replica::Replica,
    network::Network,
    protocol::type_config::{Membership, control, encode_membership},
};

/// The time for a candidate to send the first entry, on healthy machines.
pub(crate) const FIRST_ENTRY_TIMEOUT: Duration = Duration::from_secs(2);

impl Replica {
    /// Returns whether an initial voter with this vote has an empty log, which Raft cannot form.
    pub(crate) fn lacks_first_entry(&self, initial_voters: &[NodeId], vote: Vote) -> bool {
        !initial_voters.is_empty()
            && vote.term > Term::default()
            && self.log.state().last.is_none()
            && self.log.may_vote()
    }

    /// Stores the first entry if the replica lacks it, unless a voter reports later entries. The
    /// replica must have no instance.
    pub(crate) async fn store_first_entry(&self, network: &Network) -> Result<(), String> {
        let (vote, initial_voters) = (self.log.vote(), &network.initial_voters);
        let lacks_it = vote.is_some_and(|it| self.lacks_first_entry(initial_voters, it));
        if !lacks_it || !network.is_unformed(self.node).await {
            return Ok(());
        }
        let voters = initial_voters.iter().map(|it| it.get()).collect();
        let membership = Membership::new_with_defaults(vec![voters], []);
        let entry = LogEntry {
            id: LogId::new(0, 0),
            payload: control(ControlKind::Membership, encode_membership(&membership)),
        };
        let (flushed, flushing) = oneshot::channel();
        let done = Box::new(move |result| drop(flushed.send(result)));
        let appending = self.append(vec![entry], Vec::new(), done);
        appending.await.map_err(|error| error.to_string())?;
        let closed = |_| "the store was closed before the first entry was durable".to_owned();
        let result = flushing.await.map_err(closed)?;
        result.map_err(|error| error.to_string())
    }
}
