//! The openraft instance that currently runs a replica.

use std::{
    fmt,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    ops::{Deref, DerefMut},
    sync::Arc,
    time::Duration,
};

use futures::FutureExt;
use openraft::{
    ServerState, async_runtime::watch::WatchReceiver as _, metrics::RaftServerMetrics,
    raft::linearizable_read::LinearizerOption,
};

use crate::{
    instance::raft_view::RaftView,
    log::state_machine::StateMachine,
    protocol::type_config::{Membership, TypeConfig},
    runtime::Clock,
};

pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// An openraft instance. Cheap to clone. The replica does not fall asleep while a request holds a
/// clone of `raft`.
#[derive(Clone)]
pub(crate) struct RaftHandle {
    pub(crate) raft: Arc<Raft>,
    pub(crate) clock: Arc<Clock>,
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

/// Leaves out the time of the leader's last message, which would wake the supervisor of a follower
/// for each batch.
fn role_digest(server: &RaftServerMetrics<TypeConfig>) -> u64 {
    let members = [
        &server.membership_config,
        &server.committed_membership_config,
    ];
    let members = members.map(|it| it.log_id().map(|id| (id.leader_id.term, id.index)));
    let (vote, is_committed) = (server.vote.leader_id(), server.vote.is_committed());
    let role = (server.state as u8, server.current_leader);
    let digested = (vote.term, vote.voted_for, is_committed, role, members);
    BuildHasherDefault::<DefaultHasher>::new().hash_one(digested)
}

impl RaftHandle {
    pub(crate) fn new(raft: Raft, clock: Arc<Clock>) -> Self {
        let view = RaftView {
            server: raft.server_metrics(),
            data: raft.data_metrics(),
            clock: Some(Arc::clone(&clock)),
            continued: None,
        };
        view.server.notify_only_of(role_digest);
        let raft = Arc::new(raft);
        Self { raft, clock, view }
    }

    /// Waits until the instance has handled all earlier requests. Returns the index of its last
    /// entry, or `None` if it has ended.
    pub(crate) async fn settle(&self) -> Option<Option<u64>> {
        let reading = self
            .raft
            .with_raft_state(|it| it.log_ids.last().map(|it| it.index));
        reading.boxed().await.ok()
    }

    /// Stops the instance, and waits for its end.
    pub(crate) async fn shut_down(&self) {
        // This never fails. The metrics say why an instance has ended by itself.
        drop(self.raft.shutdown().boxed().await);
    }

    /// Sends a heartbeat to all members. Returns whether a quorum responds in time.
    pub(crate) async fn heartbeat_quorum(&self, timeout: Duration) -> bool {
        let option = LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(timeout);
        // Boxed because openraft's futures are deeply nested, and most operations contain this one.
        let asking = self.raft.get_read_linearizer(option).boxed();
        // openraft's own limit is by its clock, and does not end while it stores a vote.
        matches!(tokio::time::timeout(timeout, asking).await, Ok(Ok(_)))
    }

    /// Sends a heartbeat to all members.
    pub(crate) async fn heartbeat(&self) {
        // The supervisor learns of the end of an instance from its metrics.
        drop(self.raft.trigger().heartbeat().boxed().await);
    }

    /// Ends the lease for the present vote, unless the vote changes first. The next message of its
    /// leader begins a new one.
    pub(crate) async fn end_lease(&self) {
        let (clock, vote) = (Arc::clone(&self.clock), self.vote());
        let ending = self.raft.external_request(move |state| {
            let granted_at = state.vote_last_modified();
            if let Some(at) = granted_at.filter(|_| *state.vote_ref() == vote) {
                clock.end_lease(at);
            }
        });
        drop(ending.boxed().await);
    }

    /// Lets the replica campaign when its election timeout expires, or not.
    pub(crate) fn allow_campaigns(&self, allowed: bool) {
        let config = self.raft.runtime_config();
        // Each call wakes the instance.
        if config.is_elect_enabled() != allowed {
            config.elect(allowed);
        }
    }

    /// Returns whether the replica sends or expects heartbeats while it is awake.
    pub(crate) fn has_heartbeats(&self) -> bool {
        let server = self.server.borrow_watched();
        let members = server.membership_config.membership();
        let committed = server.committed_membership_config.membership();
        let votes = |members: &Membership| members.voter_ids().any(|voter| voter == server.id);
        if server.state == ServerState::Leader {
            members.nodes().any(|(node, _)| *node != server.id)
        } else {
            votes(members) || votes(committed)
        }
    }
}
