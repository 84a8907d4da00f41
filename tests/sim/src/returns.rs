//! Moves a partition away from a node and back, while another replica misses both moves. That
//! replica still counts the node as a voter, and could be elected by its new, empty replica. Random
//! faults rarely reach this state.

use std::time::Duration;

use quipu_model::{NodeId, PartitionKey};
use tokio::time::{Instant, sleep, timeout};

use crate::{cluster::Cluster, invariants::violated, reassignments, rng::Rng, trace::note};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const ROUND_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts rounds until `duration` has passed. The partitions have three replicas among five nodes.
pub(crate) async fn run(cluster: &Cluster, mut rng: Rng, duration: Duration) {
    let started_at = Instant::now();
    while started_at.elapsed() < duration {
        let key = *rng.pick(&cluster.keys);
        let round = timeout(ROUND_TIMEOUT, round(cluster, key, &mut rng));
        if round.await != Ok(Some(())) {
            let detail = format!("{key} did not return to its node");
            return cluster.invariants.note(violated("assignment", detail));
        }
    }
}

/// Returns `None` if the partition does not have three replicas.
async fn round(cluster: &Cluster, key: PartitionKey, rng: &mut Rng) -> Option<()> {
    sleep(rng.millis(1000..4000)).await;
    let mut replicas = <[NodeId; 3]>::try_from(cluster.placement.replicas(key)).ok()?;
    replicas.rotate_left(rng.within(0..3) as usize);
    // The moves are driven on the first replica that takes itself for the leader.
    let leader = cluster.leader(key).map(|(node, _)| node);
    if leader == Some(replicas[2]) {
        replicas.rotate_left(1);
    }
    let [stays, returns, outdated] = replicas;
    let joins = *rng.pick(&reassignments::candidates(cluster, key));
    let has_moved = || cluster.placement.latest(key).is_some_and(|it| !it.moving);
    let has_replica = || cluster.network.partition(returns, key).is_some();
    note!(
        cluster.trace,
        "RETURN {key} to {returns}, without {outdated}"
    );

    connect(cluster, |from, to| from != outdated && to != outdated);
    cluster.placement.begin(key, vec![stays, joins]);
    until(|| has_moved() && !has_replica()).await;

    // The returning node reaches a majority, and learns of the second move. The outdated one does
    // not. The leader cannot fill the new replica.
    let is_cut = |node: NodeId, other: NodeId| match node == returns {
        true => [stays, joins].contains(&other),
        false => node == outdated && other != returns,
    };
    connect(cluster, |from, to| !is_cut(from, to) && !is_cut(to, from));
    cluster.placement.begin(key, vec![stays, joins, returns]);
    until(has_replica).await;

    // The producers look for a leader, and only these two replicas could elect one.
    let pair = [returns, outdated];
    connect(cluster, |from, to| {
        pair.contains(&from) && pair.contains(&to)
    });
    sleep(rng.millis(6000..12_000)).await;

    connect(cluster, |_, _| true);
    until(|| has_moved() && cluster.network.partition(outdated, key).is_none()).await;
    Some(())
}

/// Lets a message pass only if `is_open` accepts its sender and its receiver.
fn connect(cluster: &Cluster, is_open: impl Fn(NodeId, NodeId) -> bool) {
    for &from in &cluster.nodes {
        for &to in &cluster.nodes {
            match from == to || is_open(from, to) {
                true => cluster.network.unblock(from, to),
                false => cluster.network.block(from, to),
            }
        }
    }
}

async fn until(is_done: impl Fn() -> bool) {
    while !is_done() {
        sleep(POLL_INTERVAL).await;
    }
}
