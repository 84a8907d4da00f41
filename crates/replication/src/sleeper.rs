//! The proof that a replica has ended its Raft instance without a loss.

use openraft::async_runtime::watch::WatchReceiver as _;
use quipu_model::{LogId, Vote};

use crate::{
    raft_view::RaftView,
    replica::Replica,
    type_config::{from_raft_id, from_raft_vote},
};

/// Allows the next instance to continue a leadership without an election. It exists only in memory,
/// so it ends with the process, and the next instance consumes it.
#[derive(Debug)]
pub(crate) struct Sleeper {
    view: RaftView,
}

impl Sleeper {
    /// Waits until the log is flushed, because the next instance takes all of it for durable.
    /// `view` is that of an instance that has ended.
    pub(crate) async fn flush(view: RaftView, replica: &Replica) -> Option<Self> {
        replica.flush().await.ok()?;
        Some(Self { view })
    }

    pub(crate) fn leads(&self) -> bool {
        self.view.leading().is_ok()
    }

    /// Returns whether the replica still has what its last instance has reported.
    pub(crate) fn matches(&self, replica: &Replica) -> bool {
        let (log, voters) = (&replica.log, self.view.members().voters);
        let last: Option<LogId> = self
            .view
            .data
            .borrow_watched()
            .last_log
            .as_ref()
            .map(from_raft_id);
        let vote: Vote = from_raft_vote(&self.view.vote());
        // A restarted leader has given up its vote only in memory.
        let has_vote = log.vote().is_some_and(|stored| match self.leads() {
            true => stored == vote,
            false => (stored.term, stored.node) == (vote.term, vote.node),
        });
        let forced = replica.forced_voters.borrow();
        has_vote
            && log.state().last == last
            && log.damage().is_none()
            && !forced.as_ref().is_some_and(|it| it.replaces(&voters))
    }
}
