//! Checks a cluster without faults: moves complete, leadership transfers succeed, and groups
//! quiesce and wake up.

use std::{sync::atomic::Ordering, time::Duration};

use quipu_model::{NodeId, PartitionKey, Term, Vote};
use quipu_replication::{AppendError, Partition, Request, TransferRequest};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    cluster::{Cluster, CrashKind, QUIESCE_AFTER},
    groups::SESSION_TIMEOUT,
    invariants::{
        assignment::{self, NodeReplica, REASSIGNMENT_TIMEOUT},
        leadership_transfer,
        quiescence::{SILENCE_DURATION, WAKE_TIMEOUT, check_asleep, check_silent, check_wakes},
    },
    mutants::Mutant,
    reassignments,
    trace::note,
};

const POLL_INTERVAL: Duration = Duration::from_millis(5);
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of leadership transfers of each partition.
const TRANSFERS_PER_PARTITION: usize = 3;

/// Moves every partition to its original number of replicas and waits until the moves are complete.
pub(crate) async fn finish_reassignments(cluster: &Cluster, replicas: usize) {
    for key in &cluster.keys {
        let mut wanted = cluster.placement.replicas(*key);
        wanted.extend(reassignments::candidates(cluster, *key));
        wanted.truncate(replicas);
        if wanted != cluster.placement.replicas(*key) {
            cluster.placement.begin(*key, wanted);
        }
    }
    for key in &cluster.keys {
        let settled = || {
            let now = cluster.placement.latest(*key);
            now.is_some_and(|now| {
                !now.moving
                    && assignment::matches_assignment(&now.replicas, &node_replicas(cluster, *key))
            })
        };
        let settling = async {
            while !settled() {
                sleep(POLL_INTERVAL * 10).await;
            }
        };
        // `check_assignment` reports a timeout.
        drop(timeout(REASSIGNMENT_TIMEOUT, settling).await);
        check_assignment(cluster, *key);
    }
}

/// Checks that exactly the assigned replicas of a partition exist.
pub(crate) fn check_assignment(cluster: &Cluster, key: PartitionKey) {
    if let Some(now) = cluster.placement.latest(key) {
        let node_replicas = node_replicas(cluster, key);
        let check = assignment::check(key, now.moving, &now.replicas, &node_replicas);
        cluster.invariants.note(check);
    }
}

fn node_replicas(cluster: &Cluster, key: PartitionKey) -> Vec<NodeReplica> {
    let node_replica = |node: &NodeId| {
        let partition = cluster.network.partition(*node, key);
        let store = cluster.up(*node).map(|up| up.store);
        NodeReplica {
            node: *node,
            members: partition.map(|partition| partition.members().borrow().clone()),
            has_files: store.is_some_and(|store| store.partition(key).is_some()),
        }
    };
    cluster.nodes.iter().map(node_replica).collect()
}

/// Transfers the leadership of every partition while producers are active.
pub(crate) async fn transfer_leaders(cluster: &Cluster) {
    for n in 0..TRANSFERS_PER_PARTITION {
        for key in cluster.producer_partitions() {
            let Some((node, leader)) = ready(cluster, key).await else {
                continue;
            };
            let others = cluster.placement.replicas(key).into_iter();
            let others: Vec<NodeId> = others.filter(|other| *other != node).collect();
            if let Some(to) = others.get(n % others.len().max(1)) {
                transfer_leader_to(cluster, key, (node, &leader), *to).await;
            }
        }
    }
}

async fn transfer_leader_to(
    cluster: &Cluster,
    key: PartitionKey,
    (node, leader): (NodeId, &Partition),
    to: NodeId,
) {
    let term = Term::new(leader.leader().1.get().max(0) as u64);
    if cluster.mutant == Some(Mutant::TransfersToLaggingReplica) {
        cluster.network.block(node, to);
        sleep(Duration::from_secs(1)).await;
        cluster.network.unblock(node, to);
    }
    let started_at = Instant::now();
    let mut requested_at = started_at;
    let transferring = async {
        if cluster.mutant == Some(Mutant::TransfersToLaggingReplica) {
            let data = TransferRequest {
                leader: Vote {
                    term,
                    node,
                    committed: true,
                },
                to,
                last: None,
            };
            let target = cluster.network.partition(to, key);
            let Some(target) = target else { return Ok(()) };
            return target.receive(Request::Transfer(data)).await.map(drop);
        }
        loop {
            requested_at = Instant::now();
            match leader.transfer_leader(to, LEADER_TIMEOUT).await {
                // A new leader may not know the progress of its followers yet.
                Err(AppendError::Refused { .. }) if started_at.elapsed() < LEADER_TIMEOUT => {
                    sleep(POLL_INTERVAL * 10).await;
                }
                result => return result,
            }
        }
    };
    let acknowledging = async {
        while cluster.invariants.last_acknowledged_term(key) <= term {
            sleep(POLL_INTERVAL).await;
        }
        Instant::now()
    };
    let (result, acknowledged) =
        tokio::join!(transferring, timeout(LEADER_TIMEOUT * 2, acknowledging));
    let pause = acknowledged.ok().map(|at| at - requested_at);
    note!(
        cluster.trace,
        "p{} leadership moved from {node} to {to}: {result:?}, pause {pause:?}",
        key.partition
    );
    let check = leadership_transfer::check(key, to, &result, pause);
    cluster.invariants.note(check);
}

/// Waits until the groups quiesce, kills the node of a leader, and waits until all partitions have
/// a leader again. Returns the killed node.
pub(crate) async fn quiesce_and_wake(cluster: &Cluster) -> Option<NodeId> {
    cluster.quiet.store(true, Ordering::Relaxed);
    // A member that never received the response to its join cannot leave. The coordinator removes
    // it after the session timeout, and appends the removal to its log.
    sleep(SESSION_TIMEOUT + QUIESCE_AFTER * 4).await;
    let before = cluster.network.messages();
    sleep(SILENCE_DURATION).await;
    let messages = cluster.network.messages() - before;
    cluster.invariants.note(check_silent(messages));
    for key in &cluster.keys {
        let replica = |node: &NodeId| cluster.network.partition(*node, *key);
        let mut nodes = cluster.nodes.iter();
        let awake =
            nodes.find(|it| replica(it).is_some_and(|it| it.is_quiesced() && !it.is_asleep()));
        cluster.invariants.note(check_asleep(*key, awake.copied()));
    }
    let key = cluster.keys.first()?;
    let (lost, _) = cluster.leader(*key)?;
    cluster.crash(lost, CrashKind::Kill);
    for key in &cluster.keys {
        let leads = timeout(WAKE_TIMEOUT, ready(cluster, *key)).await.is_ok();
        let check = check_wakes(*key, lost, leads, &cluster.describe(*key));
        cluster.invariants.note(check);
    }
    cluster.quiet.store(false, Ordering::Relaxed);
    Some(lost)
}

/// Waits until a partition has a leader that is ready. Returns `None` after a timeout.
async fn ready(cluster: &Cluster, key: PartitionKey) -> Option<(NodeId, Partition)> {
    let waiting = async {
        loop {
            let leader = cluster.leader(key);
            if let Some(leader) = leader.filter(|(_, leader)| leader.leadership().borrow().ready) {
                return leader;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(LEADER_TIMEOUT, waiting).await.ok()
}
