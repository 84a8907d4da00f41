//! Starts and removes the replicas of a node so that they match the metadata.

use quipu_model::{NodeId, PartitionKey};

use crate::{
    blocking::may_block,
    cluster::{Cluster, RunningNode},
    mutants::Mutant,
    rng::Rng,
    trace::note,
};

/// Runs until the node crashes or stops.
pub(crate) async fn reconcile(cluster: Cluster, node: NodeId, up: RunningNode, mut rng: Rng) {
    loop {
        tokio::time::sleep(rng.millis(100..1000)).await;
        let lives = || {
            cluster
                .up(node)
                .is_some_and(|now| now.disk.is_same_boot(&up.disk))
        };
        if !lives() {
            return;
        }
        // A disconnected node's metadata may be older than its files.
        if !cluster.network.reaches_majority(node, &cluster.nodes) {
            continue;
        }
        cluster.placement.refresh(node);
        for key in &cluster.keys {
            let wanted = cluster.placement.known_by(node, *key);
            let wanted = wanted.is_some_and(|known| known.holds(node));
            let runs = up.replicas.lock().contains_key(key);
            if wanted && runs {
                cluster.invariants.replica_added(node, *key);
            } else if wanted {
                note!(cluster.trace, "node {node} joins p{}", key.partition);
                // The disk may be full or may have lost power.
                if let Err(error) = cluster.start_replica(node, &up, *key).await {
                    note!(cluster.trace, "node {node} does not join: {error}");
                }
            } else if runs || up.store.partition(*key).is_some() {
                remove(&cluster, node, &up, *key).await;
            }
            if !lives() {
                return;
            }
        }
    }
}

async fn remove(cluster: &Cluster, node: NodeId, up: &RunningNode, key: PartitionKey) {
    note!(cluster.trace, "node {node} leaves p{}", key.partition);
    if cluster.mutant == Some(Mutant::KeepsRemovedReplica) {
        return cluster.invariants.replica_removed(node, key);
    }
    cluster.network.stop_serving(node, key);
    let replica = up.replicas.lock().remove(&key);
    if let Some(replica) = replica {
        cluster.stop_coordinator(up, key);
        replica.shutdown().await;
    }
    match may_block(|| up.store.remove_partition(key)) {
        Ok(()) => cluster.invariants.replica_removed(node, key),
        Err(error) => note!(cluster.trace, "node {node} does not leave: {error}"),
    }
}
