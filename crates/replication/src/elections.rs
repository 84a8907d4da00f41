//! Elections after a restart, a limited number at a time.
//!
//! After all nodes were restarted, no group has a leader. If thousands of groups campaigned at
//! once, their messages would be late, leases would expire, and the groups would campaign again. So
//! a restarted voter starts *dormant*: it is quiesced without a leader, and its turn comes when few
//! other groups of the node are electing. Then it wakes and campaigns when its election timeout
//! expires. A group that still has a leader answers the campaign with heartbeats.
//!
//! A dormant replica votes, and it wakes when a leader sends it a message. It moves to the front of
//! the election queue if a client needs the leader, or if a candidate cannot win because it lacks
//! entries that this replica has.
//!
//! Each node begins with the groups for which it is the preferred leader. So different nodes elect
//! leaders for different groups, and most groups have a leader before their other replicas wake.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::time::Instant;

use crate::{
    election_queue::{ElectionQueue, Turn},
    node_replicas::NodeReplicas,
    quiescence::Quiescence,
};

/// The time that a group has to elect a leader before the next one gets its turn.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const PERMIT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The restarted replicas on this node that have no leader yet.
#[derive(Debug)]
pub(crate) struct Elections {
    queue: ElectionQueue<Weak<Quiescence>>,
    node_replicas: Arc<NodeReplicas>,
}

impl Elections {
    /// Creates a schedule in which at most `max_concurrent` replicas campaign at the same time.
    pub(crate) fn new(node_replicas: Arc<NodeReplicas>, max_concurrent: usize) -> Self {
        Self {
            queue: ElectionQueue::new(max_concurrent),
            node_replicas,
        }
    }

    /// Lets a restarted replica campaign, at once or when its turn comes. `rank` is the replica's
    /// position in the order of preferred leaders, starting at 0.
    pub(crate) fn schedule(self: &Arc<Self>, quiescence: &Arc<Quiescence>, rank: u32) {
        let (turn, replica) = (Turn::new(0, rank), Arc::downgrade(quiescence));
        let wait = || {
            quiescence.become_dormant();
        };
        // Only the wake of a dormant replica starts the instance of one that has started asleep.
        if quiescence.lifecycle().is_asleep() {
            wait();
        }
        if let Some(replica) = self.queue.begin_or_wait(turn, replica, wait) {
            quiescence.wake();
            let turns = Arc::clone(self).execute_turns(turn, replica);
            self.node_replicas.tasks.spawn("elections", Box::pin(turns));
        }
    }

    /// Moves a dormant replica to the front of the queue, because a client needs the leader, or
    /// because this replica has entries that a candidate lacks.
    pub(crate) fn advance_turn(&self, replica: &Arc<Quiescence>) {
        // If the queue does not move the replica now, the client or the candidate asks again.
        if replica.is_dormant() {
            self.queue.advance(Arc::downgrade(replica));
        }
    }

    /// Waits for the election of an awake replica, and then runs the elections of the queued
    /// replicas until the queue is empty.
    async fn execute_turns(self: Arc<Self>, mut turn: Turn, mut replica: Weak<Quiescence>) {
        loop {
            if self.wait_for_leader(&replica).await == ElectionOutcome::Postponed {
                let next = Turn::new(turn.attempt.saturating_add(1), turn.rank);
                self.queue.push(next, replica);
            }
            let permits = &self.node_replicas.permits;
            self.node_replicas.wait_until_few_awake().await;
            // A client that needs a leader does not wait for the groups that no client needs.
            while !self.queue.has_advanced() && !self.queue.is_empty() && !permits.has_free() {
                tokio::time::sleep(PERMIT_POLL_INTERVAL).await;
            }
            loop {
                let Some(next) = self.queue.next() else {
                    return;
                };
                (turn, replica) = next;
                // A replica that is no longer dormant has a leader.
                let woken = |quiescence: Arc<Quiescence>| {
                    quiescence.is_dormant() && permits.wake(&quiescence)
                };
                if replica.upgrade().is_some_and(woken) {
                    break;
                }
            }
        }
    }

    /// Waits until a replica has a leader. If this takes long and others are waiting, the replica
    /// becomes dormant again.
    async fn wait_for_leader(&self, replica: &Weak<Quiescence>) -> ElectionOutcome {
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let Some(quiescence) = replica.upgrade() else {
                return ElectionOutcome::Finished;
            };
            if !quiescence.lacks_leader() {
                return ElectionOutcome::Finished;
            }
            if Instant::now() >= deadline && !self.queue.is_empty() && quiescence.become_dormant() {
                return ElectionOutcome::Postponed;
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ElectionOutcome {
    /// The replica has a leader or was shut down.
    Finished,
    /// The replica is dormant again.
    Postponed,
}
