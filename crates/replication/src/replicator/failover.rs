//! The replacement of the leaders on a lost node.
//!
//! A silent leader may only be slow, so its followers wait for the lease and an election timeout
//! before they replace it. If its process is known to have exited, there is no reason to wait. Each
//! follower that is notified of the exit releases its lease. Then these followers campaign one
//! after another, so that they do not compete for votes. A follower that was not notified keeps its
//! lease and rejects the vote request. So a single mistaken follower cannot depose a leader.
//!
//! Quiesced groups take turns, because their elections would delay those of busy groups. Those that
//! had records lately come first. See `wakes`.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use quipu_model::NodeId;
use tokio::time::{Instant, sleep};

use crate::{
    idle::{
        node_replicas::NodeReplicas,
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
            replica.lifecycle().release_lease(node).await;
        }
        led.retain(|(_, replica)| !replica.is_quiesced());
        sleep(MAX_NOTIFICATION_SKEW).await;
        self.queue_quiesced(Need::Expected);
        let mut current_rank = 0;
        for (rank, replica) in led {
            if rank > current_rank {
                sleep(CAMPAIGN_INTERVAL * (rank - current_rank)).await;
                current_rank = rank;
            }
            if !node_replicas.status().is_draining() {
                replica.lifecycle().campaign_after(node).await;
            }
        }
        self.queue_quiesced(Need::Background);
    }

    /// Replaces the leaders of a node that has become silent. Awake groups notice that themselves.
    pub(crate) fn after_silence(self) {
        self.queue_quiesced(Need::Background);
    }

    /// Queues the groups that have quiesced under the node, unless they are less urgent than this.
    fn queue_quiesced(&self, least_urgent: Need) {
        let mut led = self.node_replicas.replicas();
        led.retain(|replica| replica.is_quiesced_under(self.node));
        led.sort_by_cached_key(|it| (it.lifecycle().is_asleep(), Reverse(it.used_at()), it.key()));
        for replica in &led {
            let is_in_use = !replica.lifecycle().is_asleep()
                || replica
                    .used_at()
                    .is_some_and(|at| at.elapsed() < RECENT_USE);
            let need = match is_in_use {
                true => Need::Expected,
                false => Need::Background,
            };
            if need <= least_urgent {
                self.wakes.replace_leader(replica, self.node, need);
            }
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
        if let (true, Some(leader)) = (replica.is_quiesced(), replica.lost_leader()) {
            wakes.replace_leader(replica, leader, need);
        }
    }
}
