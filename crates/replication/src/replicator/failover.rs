//! The replacement of the leaders on a lost node.
//!
//! A silent leader may only be slow, so its followers wait for the lease and an election timeout
//! before they replace it. If its process is known to have exited, there is no reason to wait. Each
//! follower that is notified of the exit releases its lease. Then these followers campaign one
//! after another, so that they do not compete for votes. A follower that was not notified keeps its
//! lease and rejects the vote request. So a single mistaken follower cannot depose a leader.
//!
//! Sleeping groups take turns, because their elections would delay those of groups in use. Those
//! that had records lately come first. See `wakes`.

use std::{hash::BuildHasher, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use quipu_model::NodeId;
use tokio::time::{Instant, sleep};

use crate::{
    idle::{
        node_replicas::NodeReplicas,
        quiescence::ReplicaHandle,
        wakes::{Need, Wakes},
    },
    partition::Partition,
};

/// The maximum time between the first and the last notification of the followers that their leader
/// has exited.
const MAX_NOTIFICATION_SKEW: Duration = Duration::from_millis(100);
/// The delay between the campaigns of two followers. It is longer than an election with two writes
/// to busy disks. If two campaigns overlapped, the group would need another timeout and a third
/// election.
const CAMPAIGN_INTERVAL: Duration = Duration::from_millis(400);

/// The minimum time over which the groups of a lost node are woken, so that its followers do not
/// all campaign at once.
const MIN_WAKE_SPREAD: Duration = Duration::from_millis(500);
/// The maximum number of groups of a lost node that are woken per second.
const MAX_WAKES_PER_SECOND: u32 = 1000;
/// For this time after it has fallen asleep with new records, a group counts as being in use.
const RECENT_USE: Duration = Duration::from_secs(120);

/// Replaces the leaders on one node.
#[derive(Debug)]
pub(crate) struct Failover {
    pub(crate) node: NodeId,
    pub(crate) node_replicas: Arc<NodeReplicas>,
    pub(crate) wakes: Arc<Wakes>,
}

impl Failover {
    /// Replaces the leaders of a process that has exited.
    pub(crate) async fn after_exit(self) {
        let (node, node_replicas) = (self.node, &self.node_replicas);
        let mut led: Vec<_> = node_replicas
            .replicas()
            .into_iter()
            .filter(|replica| !replica.lifecycle().is_asleep())
            .filter(|replica| replica.lifecycle().current_leadership().leader == Some(node))
            .filter_map(|replica| Some((replica.lifecycle().election_rank(node)?, replica)))
            .collect();
        led.sort_by_key(|(rank, _)| *rank);
        for (_, replica) in &led {
            replica.wake();
            replica.lifecycle().release_lease(node).await;
        }
        sleep(MAX_NOTIFICATION_SKEW).await;
        self.queue_recently_used();
        let mut current_rank = 0;
        for (rank, replica) in led {
            if rank > current_rank {
                sleep(CAMPAIGN_INTERVAL * (rank - current_rank)).await;
                current_rank = rank;
            }
            let may_campaign = !node_replicas.status().is_draining();
            if may_campaign && replica.lifecycle().campaign_after(node).await {
                sleep(Duration::from_secs(1) / MAX_WAKES_PER_SECOND).await;
            }
        }
        self.wake_quiesced().await;
    }

    /// Replaces the leaders of a node that has become silent. Awake groups notice that themselves.
    pub(crate) async fn after_silence(self) {
        self.queue_recently_used();
        self.wake_quiesced().await;
    }

    fn quiesced_groups(&self) -> Vec<Arc<ReplicaHandle>> {
        let mut led = self.node_replicas.replicas();
        led.retain(|replica| replica.is_quiesced_under(self.node));
        led
    }

    fn queue_recently_used(&self) {
        let mut used = self.quiesced_groups();
        used.retain(|it| {
            it.lifecycle().is_asleep() && it.used_at().is_some_and(|at| at.elapsed() < RECENT_USE)
        });
        used.sort_by_cached_key(|it| (std::cmp::Reverse(it.used_at()), it.key()));
        for replica in &used {
            self.wakes
                .replace_leader(replica, self.node, Need::Expected);
        }
    }

    /// Wakes the quiesced groups in random order and spread over time, and queues the sleeping
    /// ones.
    async fn wake_quiesced(&self) {
        let (mut led, random) = (self.quiesced_groups(), std::hash::RandomState::new());
        led.sort_by_cached_key(|replica| random.hash_one(replica.key()));
        let (mut queued, led): (Vec<_>, Vec<_>) =
            led.into_iter().partition(|it| it.lifecycle().is_asleep());
        let count = u32::try_from(led.len()).unwrap_or(u32::MAX).max(1);
        let spread = MIN_WAKE_SPREAD.max(Duration::from_secs(1) * count / MAX_WAKES_PER_SECOND);
        // Nodes that wake the same group should do so at different times.
        sleep(spread.mul_f64(random.hash_one(self.node) as f64 / u64::MAX as f64) / count).await;
        for replica in led {
            if self.node_replicas.status().is_unheard(self.node) {
                replica.wake();
                sleep(spread / count).await;
            } else {
                // Only a link may have broken, which its turn finds out without a wake.
                queued.push(replica);
            }
        }
        for replica in &queued {
            self.wakes
                .replace_leader(replica, self.node, Need::Background);
        }
    }
}

impl Partition {
    /// Lets this replica campaign soon if it waits for its turn, after a restart or after the loss
    /// of its leader. The broker calls this when a client needs the leader.
    pub fn request_election(&self) {
        let inner = self.inner();
        inner.wakes.advance_turn(&inner.handle);
        self.replace_lost_leader(Need::Requested);
    }

    /// Lets this replica replace a lost leader before the groups that no client has asked for.
    pub fn expect_use(&self) {
        self.replace_lost_leader(Need::Expected);
    }

    /// Wakes a quiesced group for work that no client waits for. Returns `false` if the node has no
    /// time for that until `deadline`.
    pub fn wake_in_turn(&self, deadline: Instant) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            if Instant::now() >= deadline {
                return false;
            }
            let replica = &self.inner().handle;
            let mut phase = replica.watch();
            self.inner().wakes.wake_for_upkeep(replica);
            let waking = phase.wait_for(|it| !it.is_quiet());
            tokio::time::timeout_at(deadline, waking).await.is_ok()
        })
    }

    fn replace_lost_leader(&self, need: Need) {
        let (replica, wakes) = (&self.inner().handle, &self.inner().wakes);
        if let (true, Some(leader)) = (self.is_asleep(), replica.lost_leader()) {
            wakes.replace_leader(replica, leader, need);
        }
    }
}
