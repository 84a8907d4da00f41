//! The periodic work of a leader with followers: heartbeats, and the decision to quiesce.

use std::time::Duration;

use quipu_model::{LogId, Offset};
use tokio::time::Instant;

use crate::{
    config::{HEARTBEAT_INTERVAL, LEASE, MAX_SILENCE},
    idle::rest::{History, IDLE_CHECK_INTERVAL, Rest, rest_after},
    instance::{
        raft_handle::RaftHandle,
        raft_view::{QuiescePoint, RaftView},
        rounds::is_appending,
    },
    partition::Inner,
    runtime::tick_after,
};

/// Replaces [`MAX_SILENCE`] on a node with many awake groups. The next check can add
/// [`IDLE_CHECK_INTERVAL`], which is still well within the lease.
const MAX_CROWDED_SILENCE: Duration = Duration::from_millis(300);

#[derive(Debug)]
pub(super) struct Pulse {
    usual: Rest,
    /// The state of the idle group, and the time at which it was first seen.
    idle: Option<(QuiescePoint, Instant)>,
    /// The last entry that was seen, with its time and the time since the one before it.
    last_entry: Option<LogId>,
    written_at: Instant,
    pause: Duration,
    /// The end of the log at the start of the instance.
    first_end: Offset,
}

impl Pulse {
    pub(super) fn new(usual: Rest, first_end: Offset) -> Self {
        Self {
            usual,
            idle: None,
            last_entry: None,
            written_at: Instant::now(),
            pause: Duration::ZERO,
            first_end,
        }
    }

    /// Forgets that the group was idle.
    pub(super) fn reset(&mut self) {
        self.idle = None;
    }

    /// Returns the time of the next call of [`Self::beat`].
    pub(super) fn next_beat(&self, inner: &Inner) -> Instant {
        let interval = match inner.node_replicas.status().are_many_awake() {
            true => IDLE_CHECK_INTERVAL,
            false => HEARTBEAT_INTERVAL,
        };
        tick_after(interval.min(self.usual.quiesce) * heartbeat_factor(inner))
    }

    /// Sends a heartbeat if one is due. Returns the state in which the group should quiesce.
    pub(super) async fn beat(
        &mut self,
        inner: &Inner,
        raft_handle: &RaftHandle,
    ) -> Option<QuiescePoint> {
        let point = self.quiesce_point(inner, raft_handle);
        let silence = match inner.node_replicas.status().are_many_awake() {
            true => MAX_CROWDED_SILENCE,
            false => MAX_SILENCE,
        };
        // The followers of a group that quiesces must learn of the last commit.
        if point.is_some() || !raft_handle.have_all_answered(silence * heartbeat_factor(inner)) {
            raft_handle.heartbeat().await;
        }
        point
    }

    fn quiesce_point(&mut self, inner: &Inner, view: &RaftView) -> Option<QuiescePoint> {
        let (now, last) = (Instant::now(), inner.replica.log.state().last);
        if std::mem::replace(&mut self.last_entry, last) != last {
            self.pause = now - std::mem::replace(&mut self.written_at, now);
        }
        let previous = self.idle.take();
        let point = inner.handle.quiesce_point(view)?;
        // After a failed transfer, the group needs its timers for an election.
        if is_appending(&inner.append_lock) || inner.network.has_offered(point.leader.term) {
            return None;
        }
        let unchanged = previous.filter(|(seen, _)| *seen == point);
        let since = unchanged.map_or(now, |(_, since)| since);
        let mut history = History::default();
        history.is_unused = inner.replica.log.state().end_offset == self.first_end;
        history.pause = self.pause;
        let timeout = rest_after(self.usual, inner.node_replicas.crowding(), history).quiesce;
        let (point, _) = self.idle.insert((point, since));
        (now - since >= timeout && may_agree(inner, view, point)).then(|| point.clone())
    }
}

fn heartbeat_factor(inner: &Inner) -> u32 {
    let members = || inner.lifecycle.members().clone();
    inner.network.timing.heartbeat_factor(members)
}

/// Returns whether it is worth asking the members to quiesce. On a node with many awake groups,
/// late heartbeats are no reason to go on with them.
fn may_agree(inner: &Inner, view: &RaftView, point: &QuiescePoint) -> bool {
    view.are_responsive(&point.others) && !view.leads_without_acks_for(LEASE)
        || inner.node_replicas.status().are_many_awake() && view.is_quorum_with(&point.others)
}
