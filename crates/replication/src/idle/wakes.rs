//! The one queue in which idle groups wake, a limited number at a time.
//!
//! After all nodes were restarted, no group has a leader. If thousands of groups campaigned at
//! once, their messages would be late, leases would expire, and the groups would campaign again. So
//! a restarted voter starts *dormant*: it is quiesced without a leader, and its turn comes when few
//! other groups of the node are electing. Then it wakes and campaigns when its election timeout
//! expires. A group that still has a leader answers the campaign with heartbeats.
//!
//! A dormant replica votes, and it wakes when a leader sends it a message. It moves to the front of
//! the queue if a client needs the leader, or if a candidate cannot win because it lacks
//! entries that this replica has.
//!
//! Each node begins with the groups for which it is the preferred leader. So different nodes elect
//! leaders for different groups, and most groups have a leader before their other replicas wake.
//!
//! [`Cause`] lists the other replicas that wait here.

mod gate;
mod queue;
mod rule;

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use quipu_model::NodeId;
use tokio::time::{Instant, sleep};

pub(crate) use self::queue::Need;
use self::{
    gate::WakeGate,
    queue::{Next, Ticket, WakeQueue},
};
use crate::{
    idle::{node_replicas::NodeReplicas, quiescence::ReplicaHandle},
    instance::lifecycle::Caller,
};

/// The time that a group has to elect a leader before the next one gets its turn.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The pauses between the comparisons of a replica. The other nodes need about a second to connect
/// to a node that has restarted.
const COMPARISON_BACKOFF_MS: [u64; 3] = [500, 1000, 2000];

#[derive(Clone, Copy, Debug)]
enum Cause {
    /// The replica is dormant.
    Restart,
    /// The replica's leader is on this node. See `failover`.
    LostLeader(NodeId),
    /// The replica leads, and its follower on this node lacks entries. See `returns`.
    LaggingFollower(NodeId),
    /// The broker has work for the group.
    Upkeep,
}

#[derive(Debug)]
struct Candidate {
    replica: Weak<ReplicaHandle>,
    cause: Cause,
}

/// The replicas on this node that wait for their turn.
#[derive(Debug)]
pub(crate) struct Wakes {
    queue: WakeQueue<Candidate>,
    gate: WakeGate,
    node_replicas: Arc<NodeReplicas>,
}

impl Wakes {
    /// Creates a schedule in which at most `max_concurrent` replicas campaign at the same time.
    pub(crate) fn new(node_replicas: Arc<NodeReplicas>, max_concurrent: usize) -> Self {
        Self {
            queue: WakeQueue::new(max_concurrent),
            gate: WakeGate::default(),
            node_replicas,
        }
    }

    /// Lets a restarted replica campaign, at once or when its turn comes. `rank` is the replica's
    /// position in the order of preferred leaders, starting at 0.
    pub(crate) fn schedule(self: &Arc<Self>, handle: &Arc<ReplicaHandle>, rank: u32) {
        if handle.lifecycle().is_asleep() {
            handle.become_dormant();
            let ticket = Ticket::new(Need::Comparison, 0, rank);
            return self.push(handle, ticket, Cause::Restart);
        }
        let candidate = Candidate {
            replica: Arc::downgrade(handle),
            cause: Cause::Restart,
        };
        let wait = || {
            handle.become_dormant();
        };
        let ticket = Ticket::new(Need::Background, 0, rank);
        let place = (handle.key(), ticket);
        if let Some(candidate) = self.queue.begin_or_wait(place, candidate, wait) {
            self.spawn_turns(Some((ticket, candidate)));
        }
    }

    /// Moves a dormant replica to the front of the queue, because a client needs the leader, or
    /// because this replica has entries that a candidate lacks.
    pub(crate) fn advance_turn(self: &Arc<Self>, replica: &Arc<ReplicaHandle>) {
        if replica.is_dormant() {
            self.push(replica, Ticket::new(Need::Requested, 0, 0), Cause::Restart);
        }
    }

    /// Gives a quiesced replica a turn to replace its leader, or moves that turn forward.
    pub(crate) fn replace_leader(
        self: &Arc<Self>,
        replica: &Arc<ReplicaHandle>,
        leader: NodeId,
        need: Need,
    ) {
        let rank = replica.lifecycle().election_rank(leader);
        let ticket = Ticket::new(need, 0, rank.unwrap_or(u32::MAX));
        self.push(replica, ticket, Cause::LostLeader(leader));
    }

    /// Gives a quiesced leader a turn to send its entries to `follower`.
    pub(crate) fn catch_up(
        self: &Arc<Self>,
        replica: &Arc<ReplicaHandle>,
        follower: NodeId,
        need: Need,
    ) {
        let ticket = Ticket::new(need, 0, 0);
        self.push(replica, ticket, Cause::LaggingFollower(follower));
    }

    pub(crate) fn wake_for_upkeep(self: &Arc<Self>, replica: &Arc<ReplicaHandle>) {
        self.push(replica, Ticket::new(Need::Background, 0, 0), Cause::Upkeep);
    }

    /// Holds back the wakes that no client waits for. The comparisons of a node that has returned
    /// make most of them needless.
    pub(crate) fn yield_to_comparisons(&self) {
        self.gate.note_comparison();
    }

    /// Returns whether the next turn is the first comparison of a replica.
    pub(crate) fn is_comparing(&self) -> bool {
        let next = self.queue.first();
        next.is_some_and(|it| it.need == Need::Comparison && it.attempt == 0)
    }

    fn push(self: &Arc<Self>, replica: &Arc<ReplicaHandle>, ticket: Ticket, cause: Cause) {
        let candidate = Candidate {
            replica: Arc::downgrade(replica),
            cause,
        };
        if self.queue.push(replica.key(), ticket, candidate) {
            self.spawn_turns(None);
        }
    }

    fn spawn_turns(self: &Arc<Self>, begun: Option<(Ticket, Candidate)>) {
        let turns = Arc::clone(self).execute_turns(begun);
        self.node_replicas.tasks.spawn("wakes", Box::pin(turns));
    }

    /// Waits for the election that has begun, and then runs those of the queued replicas until the
    /// queue is empty.
    async fn execute_turns(self: Arc<Self>, begun: Option<(Ticket, Candidate)>) {
        if let Some((ticket, candidate)) = begun {
            self.wait_for_leader(ticket, &candidate).await;
        }
        while let Some((ticket, candidate)) = self.next_turn().await {
            if self.begin(ticket, &candidate).await {
                self.wait_for_leader(ticket, &candidate).await;
            }
            // Thousands of turns in a row can have nothing to wait for.
            tokio::task::coop::consume_budget().await;
        }
    }

    async fn next_turn(&self) -> Option<(Ticket, Candidate)> {
        loop {
            match self.queue.next(|need| self.gate.is_open(need)) {
                Next::Turn(ticket, candidate) => return Some((ticket, candidate)),
                Next::Later => self.gate.wait().await,
                Next::End => return None,
            }
        }
    }

    /// Wakes a replica, unless its cause has ended. Returns whether it looks for a leader.
    async fn begin(self: &Arc<Self>, ticket: Ticket, candidate: &Candidate) -> bool {
        let Some(replica) = candidate.replica.upgrade() else {
            return false;
        };
        let is_due = match candidate.cause {
            Cause::Restart if ticket.need == Need::Comparison => {
                self.compare(ticket, &replica).await;
                false
            }
            Cause::Restart => return self.seek_leader(ticket, &replica, None).await,
            Cause::LostLeader(node) => return self.seek_leader(ticket, &replica, Some(node)).await,
            Cause::LaggingFollower(node) => {
                replica.is_quiesced_without(node) && !self.node_replicas.status().is_lost(node)
            }
            Cause::Upkeep => true,
        };
        if is_due {
            self.gate.wake(&replica, ticket.need);
        }
        false
    }

    /// Compares a dormant replica with its group. If it stays dormant, it gets another turn.
    async fn compare(self: &Arc<Self>, ticket: Ticket, replica: &Arc<ReplicaHandle>) {
        if replica.is_dormant() {
            Box::pin(replica.compare(ticket.attempt == 0)).await;
        }
        let backoff = COMPARISON_BACKOFF_MS.get(ticket.attempt as usize);
        let next = match backoff.filter(|_| replica.lifecycle().is_asleep()) {
            Some(backoff) => Ticket::new(Need::Comparison, ticket.attempt + 1, ticket.rank)
                .after(Duration::from_millis(*backoff)),
            None => Ticket::new(Need::Background, 0, ticket.rank),
        };
        if replica.is_dormant() {
            self.push(replica, next, Cause::Restart);
        }
    }

    /// Wakes a replica, unless it has a leader by now. Returns whether an election can follow.
    async fn seek_leader(
        &self,
        ticket: Ticket,
        replica: &Arc<ReplicaHandle>,
        lost_leader: Option<NodeId>,
    ) -> bool {
        let is_orphaned = match lost_leader.filter(|it| replica.is_quiesced_under(*it)) {
            // A node that has returned may have restarted, and then leads nothing.
            Some(leader) => replica.is_leader_lost() || !replica.is_readmitted_by(leader).await,
            None => replica.is_quiesced() && replica.is_leader_lost(),
        };
        if !is_orphaned && (!replica.is_dormant() || replica.rejoin_asleep().await) {
            return false;
        }
        self.gate.wake(replica, ticket.need);
        // The other followers wait for their election timeout, so that no vote is split.
        if let Some(leader) = lost_leader.filter(|_| ticket.rank == 0)
            && !self.node_replicas.status().is_draining()
        {
            drop(replica.lifecycle().instance(Caller::Replica).await);
            replica.lifecycle().campaign_after(leader).await;
        }
        true
    }

    /// Waits until a replica has a leader. If this takes long and others are waiting, a restarted
    /// replica becomes dormant again. Any other one goes on with its timer.
    async fn wait_for_leader(self: &Arc<Self>, ticket: Ticket, candidate: &Candidate) {
        let began = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            let Some(replica) = candidate.replica.upgrade() else {
                return;
            };
            let timing = &self.node_replicas.status().timing;
            let stretch = timing.stretch(|| replica.lifecycle().members().clone());
            let is_late = began.elapsed() >= ELECTION_TIMEOUT * stretch.electing;
            if let Cause::LostLeader(lost) = candidate.cause {
                let leader = replica.lifecycle().current_leadership().leader;
                if is_late || replica.is_quiesced() || leader.is_some_and(|it| it != lost) {
                    return;
                }
            } else if !replica.lacks_leader() {
                return;
            } else if is_late && !self.queue.is_empty() && replica.become_dormant() {
                let next = Ticket::new(
                    Need::Background,
                    ticket.attempt.saturating_add(1),
                    ticket.rank,
                );
                return self.push(&replica, next, Cause::Restart);
            }
        }
    }
}
