//! The openraft instance that currently runs a replica.

use std::{
    fmt,
    ops::{Deref, DerefMut},
    sync::Arc,
    time::Duration,
};

use futures::FutureExt;
use openraft::{
    ServerState, async_runtime::watch::WatchReceiver as _,
    raft::linearizable_read::LinearizerOption,
};
use quipu_model::NodeId;
use tokio::{task::JoinError, time::Instant};

use crate::{
    raft_view::RaftView,
    state_machine::StateMachine,
    type_config::{Membership, TypeConfig},
};

pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// An openraft instance. Cheap to clone. The replica does not fall asleep while a request holds a
/// clone of `raft`.
#[derive(Clone)]
pub(crate) struct RaftHandle {
    pub(crate) raft: Arc<Raft>,
    pub(crate) view: RaftView,
}

impl fmt::Debug for RaftHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RaftHandle")
    }
}

impl Deref for RaftHandle {
    type Target = RaftView;

    fn deref(&self) -> &RaftView {
        &self.view
    }
}

impl DerefMut for RaftHandle {
    fn deref_mut(&mut self) -> &mut RaftView {
        &mut self.view
    }
}

impl RaftHandle {
    pub(crate) fn new(raft: Raft) -> Self {
        let view = RaftView {
            server: raft.server_metrics(),
            data: raft.data_metrics(),
            started_at: Instant::now(),
        };
        let raft = Arc::new(raft);
        Self { raft, view }
    }

    /// Waits until the instance has handled all earlier requests. Returns the index of its last
    /// entry, or `None` if it has ended.
    pub(crate) async fn settle(&self) -> Option<Option<u64>> {
        let reading = self
            .raft
            .with_raft_state(|it| it.log_ids.last().map(|it| it.index));
        reading.boxed().await.ok()
    }

    /// Stops the instance, even if the caller is cancelled. If the first wait for the end of an
    /// instance is cancelled, openraft panics in all later requests.
    pub(crate) async fn shut_down(&self) -> Result<(), JoinError> {
        let raft = self.raft.clone();
        tokio::spawn(async move { raft.shutdown().await }).await?
    }

    /// Confirms that a quorum still follows this leader, unless recent acknowledgements prove it.
    /// openraft rejects proposals if a leader has received no acknowledgements for [`LEASE`].
    ///
    /// # Errors
    /// Returns the current leader, if known, if no quorum responds in time.
    pub(crate) async fn confirm_leadership(&self, timeout: Duration) -> Result<(), Option<NodeId>> {
        if self.is_confirmed() || self.heartbeat_quorum(timeout).await {
            Ok(())
        } else {
            Err(self.leading().err().flatten())
        }
    }

    /// Sends a heartbeat to all members. Returns whether a quorum responds in time.
    pub(crate) async fn heartbeat_quorum(&self, timeout: Duration) -> bool {
        let option = LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(timeout);
        // Boxed because openraft's futures are deeply nested, and most operations contain this one.
        self.raft.get_read_linearizer(option).boxed().await.is_ok()
    }

    /// Sends a heartbeat to the members that have not just answered.
    pub(crate) async fn heartbeat(&self) {
        // The supervisor learns of the end of an instance from its metrics.
        drop(self.raft.trigger().heartbeat().boxed().await);
    }

    /// Enables openraft's timer if it is `wanted` and the replica needs it: a leader with other
    /// members needs it for heartbeats, and a voter that is not the leader needs it for elections.
    /// Returns whether it is needed.
    ///
    /// The timer of a follower rests while it `hears_leader`, and that of a leader while its
    /// supervisor `sends_heartbeats`. On a node with many groups, these ticks would cost as much as
    /// the heartbeats.
    pub(crate) fn update_ticks(
        &self,
        wanted: bool,
        hears_leader: bool,
        sends_heartbeats: bool,
    ) -> bool {
        let needed = wanted && {
            let server = self.server.borrow_watched();
            let members = server.membership_config.membership();
            let committed = server.committed_membership_config.membership();
            let votes = |members: &Membership| members.voter_ids().any(|voter| voter == server.id);
            if server.state == ServerState::Leader {
                members.nodes().any(|(node, _)| *node != server.id)
            } else {
                votes(members) || votes(committed)
            }
        };
        let rests = hears_leader && self.follows() || sends_heartbeats && self.leading().is_ok();
        self.raft.runtime_config().tick(needed && !rests);
        needed
    }

    /// Returns whether this replica is a voter that knows another one as its leader.
    pub(crate) fn follows(&self) -> bool {
        let server = self.server.borrow_watched();
        server.state == ServerState::Follower && server.current_leader.is_some()
    }
}
