//! Quiescence: a group without traffic runs no timers and sends no messages.
//!
//! **Quiescing.** A leader starts to quiesce its group if nothing has happened for a while, all
//! members that are not lost have its last entry, and that entry is committed. It stops its timer,
//! waits until the last heartbeats have arrived, and asks these members to quiesce. A member with
//! the same last entry agrees and stops its timer. If all agree and there is still no traffic, the
//! leader's timer remains off. Otherwise, the leader continues, and its heartbeats wake the members
//! that agreed.
//!
//! **Waking.** Any activity wakes a replica: an append on the leader, a message of the group on
//! another member, a membership change, or a shutdown. The leader confirms its leadership before
//! the append, because it has received no responses for so long. A voter that is awake and receives
//! no heartbeats soon sends pre-vote requests, which wake the other members, including the leader.
//!
//! **No group remains quiesced without a leader.** The broker reports the loss of a node through
//! [`crate::Replicator::node_lost`]. The groups whose leader is on the lost node then wake. They
//! stay awake until they have another leader or the node is reachable again. A restarted member may
//! not know all committed entries. If it is a voter, it sends pre-vote requests, at once or in its
//! turn (see `wakes`). If it is a learner, it wakes the voters repeatedly until it receives a
//! message from the leader.
//!
//! **A lost node does not keep groups awake.** The groups that it does not lead quiesce without it.
//! When it is reachable again, the leaders of these groups wake, a limited number at a time, and
//! send it the entries that it lacks. Until then, they send it nothing. A node with many replicas
//! needs seconds to start them, so a group also quiesces without a member that has not answered
//! since its return, and wakes again later.
//!
//! **A quiesced group never changes its leader without a wake-up.** After a long time without
//! heartbeats, the followers would vote for any candidate or campaign themselves. So a quiesced
//! replica rejects pre-vote requests. The leader, which receives the request as well, wakes and
//! sends a heartbeat to all members. The followers remain quiesced until the heartbeat arrives or
//! is overdue.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use futures::future::{join_all, try_join_all};
use parking_lot::{Mutex, RwLock};
use quipu_model::{NodeId, PartitionKey};
use tokio::time::Instant;

use crate::{
    instance::{
        lifecycle::{Caller, Lifecycle},
        raft_view::{QuiescePoint, RaftView},
        rounds::{AppendLock, is_appending},
    },
    network::Network,
    node::{load::Counted, node_status::NodeStatus},
    protocol::{
        messages::{QuiesceRequest, QuiesceResponse, Request},
        phase::Phase,
    },
    runtime::{TICK, watch},
};

/// The time to wait for the last heartbeats to arrive.
const HEARTBEAT_DRAIN_DELAY: Duration = Duration::from_millis(300);
/// The timeout for the request to quiesce. An overloaded node answers late, and only its answers
/// can end the overload. The link to a silent node breaks sooner.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for responses of other members.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a quiesced follower waits for a heartbeat after it has rejected a pre-vote request.
const LEADER_WAKE_TIMEOUT: Duration = Duration::from_secs(1);
/// A replica that wakes has waited for its leader longer than any election timeout. It does not
/// campaign for this time, in which it handles the message that has woken it.
const WAKE_GRACE_PERIOD: Duration = TICK;

/// The handle through which a node wakes and quiesces one of its replicas. It changes the
/// [`Phase`], and with it the timer of the Raft instance.
#[derive(Debug)]
pub(crate) struct ReplicaHandle {
    lifecycle: Arc<Lifecycle>,
    node_status: Arc<NodeStatus>,
    network: Arc<Network>,
    /// Set while the node counts the replica as awake.
    counted: Mutex<Option<Counted>>,
    /// The time of the last wake-up.
    woken_at: RwLock<Option<Instant>>,
    /// The end of the last instance that has received records.
    used_at: RwLock<Option<Instant>>,
    /// Whether a wake-up is scheduled.
    wake_scheduled: AtomicBool,
    /// The number of requests to quiesce to which this replica has agreed.
    agreements: AtomicU32,
}

impl ReplicaHandle {
    pub(crate) fn new(
        lifecycle: Arc<Lifecycle>,
        node_status: Arc<NodeStatus>,
        network: Arc<Network>,
    ) -> Self {
        Self {
            lifecycle,
            node_status,
            network,
            counted: Mutex::default(),
            woken_at: RwLock::default(),
            used_at: RwLock::default(),
            wake_scheduled: AtomicBool::new(false),
            agreements: AtomicU32::new(0),
        }
    }

    pub(crate) fn lifecycle(&self) -> &Lifecycle {
        &self.lifecycle
    }

    pub(crate) fn network(&self) -> &Network {
        &self.network
    }

    pub(crate) fn key(&self) -> PartitionKey {
        self.lifecycle.replica().log.key()
    }

    pub(crate) fn phase(&self) -> Phase {
        *self.network.phase.borrow()
    }

    /// Returns whether the replica is quiesced or dormant.
    pub(crate) fn is_quiesced(&self) -> bool {
        self.phase().is_quiet()
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Phase> {
        self.network.phase.subscribe()
    }

    /// Enters the phase that `next` returns, if any, and returns whether there was one. The lock
    /// orders `next` with a wake, and with the search for the groups of a lost node.
    fn enter(&self, next: impl FnOnce(Phase) -> Option<Phase>) -> bool {
        let (mut has_entered, mut reveals_leader) = (false, false);
        self.network.phase.send_if_modified(|phase| {
            let (before, next) = (*phase, next(*phase));
            has_entered = next.is_some();
            let Some(next) = next.filter(|it| *it != before) else {
                return false;
            };
            assert!(before.may_become(next), "{before:?} cannot become {next:?}");
            debug_assert!(
                self.lifecycle.run_state().allows(next),
                "a leader that wakes cannot become {next:?}"
            );
            *phase = next;
            reveals_leader = before.hides_leader() && next.has_had_leader();
            if before.is_quiet() && !next.is_quiet() {
                *self.woken_at.write() = Some(Instant::now());
                self.lifecycle.request_instance();
            }
            self.update_ticks_for(next.is_quiet());
            true
        });
        if reveals_leader {
            self.lifecycle.notify_watchers();
        }
        has_entered
    }

    /// Prepares for a restarted Raft instance, which is awake and has to find its leader again.
    pub(crate) fn reset(&self) {
        self.enter(|_| Some(Phase::Starting));
    }

    /// Enables or disables the replica's timer, depending on its current state.
    pub(crate) fn update_ticks(&self) {
        self.enter(|phase| {
            self.update_ticks_for(phase.is_quiet());
            None
        });
    }

    fn update_ticks_for(&self, quiesced: bool) {
        let run_state = self.lifecycle.run_state();
        let runs = run_state.raft_handle().is_some_and(|raft_handle| {
            let is_active = !quiesced && self.lifecycle.replica().log.may_vote();
            let may_lead = !self.node_status.is_draining();
            raft_handle.allow_campaigns(is_active && may_lead && self.grace_end().is_none());
            is_active && (may_lead || raft_handle.leading().is_ok()) && raft_handle.has_heartbeats()
        });
        *self.counted.lock() = runs.then(|| self.node_status.load.awake.add());
    }

    /// Returns the time from which a replica that has just woken may campaign.
    pub(crate) fn grace_end(&self) -> Option<Instant> {
        let end = self.woken_at()? + WAKE_GRACE_PERIOD;
        (Instant::now() < end).then_some(end)
    }

    /// Wakes the replica. Returns whether it was quiesced.
    pub(crate) fn wake(&self) -> bool {
        self.is_quiesced()
            && self.enter(|phase| match phase {
                Phase::Dormant => Some(Phase::Seeking),
                Phase::Quiesced => Some(Phase::Active),
                Phase::Starting | Phase::Seeking | Phase::Active => None,
            })
    }

    pub(crate) fn woken_at(&self) -> Option<Instant> {
        *self.woken_at.read()
    }

    pub(crate) fn used_at(&self) -> Option<Instant> {
        *self.used_at.read()
    }

    pub(crate) fn note_use(&self) {
        *self.used_at.write() = Some(Instant::now());
    }

    /// Quiesces the replica if `may` returns `true`. Returns whether the replica is quiesced.
    fn try_quiesce(&self, may: impl FnOnce(&RaftView) -> bool) -> bool {
        self.enter(|phase| {
            // A restarted replica must receive a message from its leader first.
            let may = phase.has_had_leader() && self.lifecycle.run_state().view().is_some_and(may);
            may.then_some(Phase::Quiesced)
        })
    }

    pub(crate) fn is_quiesced_under(&self, leader: NodeId) -> bool {
        self.is_quiesced() && self.lifecycle.current_leadership().leader == Some(leader)
    }

    /// Returns whether this replica leads a quiesced group in which the member on `node` lacks
    /// entries.
    pub(crate) fn is_quiesced_without(&self, node: NodeId) -> bool {
        if !self.is_quiesced() {
            return false;
        }
        let progress = self.lifecycle.run_state().view().map(RaftView::progress);
        let mut member = progress
            .iter()
            .flatten()
            .filter(|member| member.node == node);
        member.any(|member| member.matched != member.last)
    }

    /// Returns the state in which the group can quiesce, or `None` if it cannot.
    pub(crate) fn quiesce_point(&self, view: &RaftView) -> Option<QuiescePoint> {
        view.quiesce_point(|other| {
            let is_starting =
                |since| other.matched != other.last && !view.has_answered(other.node, since);
            self.node_status.is_lost(other.node)
                || self
                    .node_status
                    .returned_at(other.node)
                    .is_some_and(is_starting)
        })
    }

    /// Returns the last known leader if its node is lost, or cannot connect to this one.
    pub(crate) fn lost_leader(&self) -> Option<NodeId> {
        let leader = self.lifecycle.current_leadership().leader;
        leader.filter(|leader| self.node_status.is_unheard(*leader))
    }

    pub(crate) fn is_leader_lost(&self) -> bool {
        self.lost_leader().is_some()
    }

    /// Quiesces a dormant replica without a wake, if `adopt` gives it a leader.
    pub(crate) fn end_dormancy(&self, adopt: impl FnOnce() -> bool) -> bool {
        let has_ended =
            self.enter(|it| (it == Phase::Dormant && adopt()).then_some(Phase::Quiesced));
        if has_ended {
            self.network.first_election.end();
            self.lifecycle.stir();
        }
        has_ended
    }

    /// Handles the leader's request to quiesce.
    pub(crate) fn handle_quiesce_request(&self, request: QuiesceRequest) -> QuiesceResponse {
        let is_connected = || !self.node_status.is_lost(request.leader.node);
        self.end_dormancy(|| is_connected() && self.lifecycle.follow_asleep(request));
        let agreed = self.try_quiesce(|view| view.can_quiesce_at(request) && is_connected());
        if agreed {
            self.agreements.fetch_add(1, Ordering::Relaxed);
            QuiesceResponse::Agreed
        } else {
            QuiesceResponse::Refused
        }
    }

    pub(crate) fn agreements(&self) -> u32 {
        self.agreements.load(Ordering::Relaxed)
    }

    /// Records that a leader sent a message, and wakes the replica.
    pub(crate) fn on_leader_message(&self) {
        if self.phase() != Phase::Active {
            self.enter(|_| Some(Phase::Active));
        }
    }

    /// Returns whether the replica is quiesced because it has not had its turn to campaign since it
    /// was restarted.
    pub(crate) fn is_dormant(&self) -> bool {
        self.phase() == Phase::Dormant
    }

    /// Returns whether the replica runs and has neither received a message from a leader since its
    /// start nor become the leader.
    pub(crate) fn lacks_leader(&self) -> bool {
        self.lacks_leader_in(self.phase())
    }

    fn lacks_leader_in(&self, phase: Phase) -> bool {
        let run_state = self.lifecycle.run_state();
        !phase.has_had_leader() && run_state.view().is_some_and(|it| it.leading().is_err())
    }

    /// Stops the replica's timer until its turn, unless it has a leader. Returns whether it is
    /// dormant.
    pub(crate) fn become_dormant(&self) -> bool {
        self.enter(|phase| self.lacks_leader_in(phase).then_some(Phase::Dormant))
    }

    /// Records that this replica has won an election.
    pub(crate) fn on_elected(&self) {
        self.enter(|phase| (!phase.has_had_leader()).then_some(Phase::Active));
    }

    /// Returns whether to reject a pre-vote request because this replica is quiesced and its leader
    /// is not known to be lost. A leader then wakes and sends heartbeats. A follower wakes later if
    /// it receives none.
    pub(crate) async fn rejects_pre_vote_while_quiesced(self: &Arc<Self>, view: &RaftView) -> bool {
        if self.is_dormant() {
            return false;
        }
        if !self.is_quiesced() || self.is_leader_lost() {
            self.wake();
            return false;
        }
        if view.leading().is_ok() {
            // The election of a leader that slept takes the place of the heartbeat.
            let was_asleep = self.lifecycle.is_asleep();
            self.wake();
            if !was_asleep && let Some(raft_handle) = self.lifecycle.instance(Caller::Replica).await
            {
                raft_handle.heartbeat_quorum(RESPONSE_TIMEOUT).await;
            }
        } else if !self.wake_scheduled.swap(true, Ordering::Relaxed) {
            tokio::spawn(Arc::clone(self).wake_if_heartbeat_overdue());
        }
        true
    }

    async fn wake_if_heartbeat_overdue(self: Arc<Self>) {
        let woken_before = *self.woken_at.read();
        let leader = self.lifecycle.current_leadership().leader;
        let timing = &self.network.timing;
        let timeout = leader.map(|it| timing.for_answer(it, LEADER_WAKE_TIMEOUT));
        tokio::time::sleep(timeout.unwrap_or(LEADER_WAKE_TIMEOUT)).await;
        self.wake_scheduled.store(false, Ordering::Relaxed);
        // If the heartbeat has arrived, the group may have quiesced again.
        if *self.woken_at.read() == woken_before {
            self.wake();
        }
    }

    /// Quiesces the group, unless something happens after `point` or a member refuses. Runs on
    /// the leader, which sends no heartbeats meanwhile.
    pub(crate) async fn quiesce_group(&self, append_lock: &AppendLock, point: QuiescePoint) {
        let timing = &self.network.timing;
        let round_trip = point.others.iter().map(|it| timing.round_trip(*it)).max();
        tokio::time::sleep(HEARTBEAT_DRAIN_DELAY + round_trip.unwrap_or_default()).await;
        let last = self.lifecycle.replica().log.state().last;
        if last != Some(point.last) || is_appending(append_lock) {
            return;
        }
        let asking = point.others.iter().map(|other| async {
            let is_agreed = self.is_agreed_by(*other, &point, AGREEMENT_TIMEOUT).await;
            is_agreed.then_some(()).ok_or(())
        });
        let all_agreed = try_join_all(asking).await.is_ok();
        // If another task holds the append lock, that task is about to append.
        let append_lock = append_lock.try_lock();
        if all_agreed && append_lock.as_ref().is_ok_and(|it| !it.holds_batches()) {
            self.try_quiesce(|view| self.quiesce_point(view).as_ref() == Some(&point));
        }
    }

    /// Asks a member to quiesce at `point`, and returns whether it has.
    pub(crate) async fn is_agreed_by(
        &self,
        member: NodeId,
        point: &QuiescePoint,
        timeout: Duration,
    ) -> bool {
        let (leader, last) = (point.leader, point.last);
        let request = Request::Quiesce(QuiesceRequest { leader, last });
        let answer = self.network.call(member, request, timeout).await;
        matches!(answer, Ok(QuiesceResponse::Agreed))
    }

    /// Wakes the other voters. Runs on a replica that needs a new leader or a message from it, but
    /// does not campaign.
    pub(crate) fn wake_voters(&self) {
        let (own, network) = (self.lifecycle.replica().node, self.network.clone());
        let voters = self.lifecycle.members().voters.clone();
        tokio::spawn(async move {
            let others = voters.into_iter().filter(|voter| *voter != own);
            join_all(others.map(|voter| network.wake(own, voter))).await;
        });
    }
}
