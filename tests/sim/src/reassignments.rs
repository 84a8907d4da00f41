//! Moves partitions to other nodes. An operator requests the moves, and the leader of each
//! partition carries them out in the same steps as the broker.

use std::{collections::BTreeSet, time::Duration};

use quipu_model::{NodeId, PartitionKey};
use quipu_replication::{AppendError, Partition, StableMembership};

use crate::{
    cluster::Cluster, corruption::majority_is_intact, mutants::Mutant, placement::Assignment,
    rng::Rng, trace::note,
};

const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of entries that a replica may lack when it becomes a voter.
pub(crate) const MAX_VOTER_LAG: u64 = 100;

/// Repeatedly requests a new assignment for a partition, sometimes before the previous move is
/// complete.
pub(crate) async fn request_reassignments(cluster: Cluster, key: PartitionKey, mut rng: Rng) {
    loop {
        let pause = if rng.per_mille(150) {
            200..1500
        } else {
            4000..30_000
        };
        tokio::time::sleep(rng.millis(pause)).await;
        if cluster.stays_idle(&mut rng) {
            continue;
        }
        let Some(wanted) = random_assignment(&cluster, key, &mut rng) else {
            continue;
        };
        note!(cluster.trace, "MOVE p{} to {wanted:?}", key.partition);
        cluster.placement.begin(key, wanted);
    }
}

/// Returns the nodes without a replica of the partition. They may have had one before.
pub(crate) fn candidates(cluster: &Cluster, key: PartitionKey) -> Vec<NodeId> {
    let held = cluster.placement.replicas(key);
    let elsewhere = |node: &NodeId| !held.contains(node);
    cluster.nodes.iter().copied().filter(elsewhere).collect()
}

/// Returns a random new assignment. In most cases, it replaces one replica. Returns `None` if there
/// are not enough other nodes.
fn random_assignment(cluster: &Cluster, key: PartitionKey, rng: &mut Rng) -> Option<Vec<NodeId>> {
    let mut wanted = cluster.placement.replicas(key);
    let mut others = candidates(cluster, key);
    let (out, more) = match rng.within(0..10) {
        0 => (1, 0),
        1 => (0, 1),
        2 => (2, 2),
        _ => (1, 1),
    };
    if others.len() < more {
        return None;
    }
    for _ in 0..out.min(wanted.len()) {
        let leaves = rng.within(0..wanted.len() as u64) as usize;
        wanted.remove(leaves);
    }
    for _ in 0..more {
        let joins = rng.within(0..others.len() as u64) as usize;
        wanted.push(others.remove(joins));
    }
    // If too few of the new replicas are intact, the data could not be repaired.
    (!wanted.is_empty() && majority_is_intact(cluster, key, &wanted, None)).then_some(wanted)
}

/// Carries out the moves of a partition on its current leader.
pub(crate) async fn drive_reassignments(cluster: Cluster, key: PartitionKey, mut rng: Rng) {
    let mut confirmed = None;
    loop {
        tokio::time::sleep(rng.millis(200..1500)).await;
        let Some((node, leader)) = cluster.leader(key) else {
            continue;
        };
        let Some(wanted) = cluster.placement.known_by(node, key) else {
            continue;
        };
        if !wanted.moving {
            continue;
        }
        // As a broker does, a new leader brings its metadata up to date first.
        if confirmed != Some(leader.leader()) {
            if cluster.network.reaches_majority(node, &cluster.nodes) {
                cluster.placement.refresh(node);
                confirmed = Some(leader.leader());
            }
            continue;
        }
        let part = key.partition;
        match step(&cluster, &leader, node, &wanted).await {
            Ok(None) => {}
            Ok(Some(stable_membership))
                if cluster.network.reaches_majority(node, &cluster.nodes) =>
            {
                note!(cluster.trace, "p{part} is on {:?}", wanted.replicas);
                cluster
                    .placement
                    .finish(key, &wanted.replicas, stable_membership);
            }
            Ok(Some(_)) => {}
            Err(error) => note!(cluster.trace, "p{part} does not move yet: {error}"),
        }
    }
}

/// Performs the next steps of a move without waiting. Returns the stable membership after the move
/// is complete.
async fn step(
    cluster: &Cluster,
    leader: &Partition,
    node: NodeId,
    assignment: &Assignment,
) -> Result<Option<StableMembership>, AppendError> {
    let wanted: BTreeSet<NodeId> = assignment.replicas.iter().copied().collect();
    let members = leader.members().borrow().clone();
    if cluster.mutant == Some(Mutant::FinishesMoveTooEarly) {
        return leader
            .stable_membership(&members.voters, MEMBERSHIP_CHANGE_TIMEOUT)
            .await;
    }
    if members.voters != wanted || members.changing {
        for joins in wanted.difference(&members.voters) {
            if !members.learners.contains(joins) {
                leader
                    .add_learner(*joins, MEMBERSHIP_CHANGE_TIMEOUT)
                    .await?;
            }
        }
        let may_vote = |member: &NodeId| may_vote(leader, node, assignment, *member);
        if !wanted.iter().all(may_vote) && cluster.mutant != Some(Mutant::PromotesTooEarly) {
            return Ok(None);
        }
        leader
            .change_voters(&assignment.replicas, MEMBERSHIP_CHANGE_TIMEOUT)
            .await?;
    }
    for learner in members.learners.difference(&wanted) {
        leader
            .remove_learner(*learner, MEMBERSHIP_CHANGE_TIMEOUT)
            .await?;
    }
    leader
        .stable_membership(&wanted, MEMBERSHIP_CHANGE_TIMEOUT)
        .await
}

/// Returns whether a replica may become a voter: it has nearly all entries of the leader, and at
/// least those up to the last stable membership.
fn may_vote(leader: &Partition, node: NodeId, assignment: &Assignment, member: NodeId) -> bool {
    let needed = assignment
        .stable_membership
        .map(|stable_membership| stable_membership.index);
    let progress = leader.progress();
    member == node
        || progress.iter().any(|follower| {
            let last = follower.last.map_or(0, |last| last.get());
            let near = |matched: u64| matched + MAX_VOTER_LAG > last;
            follower.node == member
                && follower.matched >= needed
                && follower.matched.is_some_and(|index| near(index.get()))
        })
}
