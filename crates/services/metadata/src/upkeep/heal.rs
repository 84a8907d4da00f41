//! Rebuilds the replicas of silent, replaced and lost nodes on other nodes.

use std::{collections::BTreeSet, time::Duration};

use quipu_model::NodeId;

use super::{
    UpkeepPlan,
    layout::{Layout, MAX_JOINING},
};

/// A replaced disk can have been fuller than the limit for moves, and its replicas must fit again.
const MAX_REPLACEMENT_PERCENT: u64 = 95;

/// Returns whether all nodes are up and no replica is missing that could be rebuilt.
pub(super) fn plan(
    layout: &mut Layout<'_>,
    replaced: BTreeSet<NodeId>,
    plan: &mut UpkeepPlan,
) -> bool {
    let mut gone = replaced;
    gone.extend(overdue_node(layout, &gone, plan));
    let (mut waiting, mut without_place) = (0, 0);
    for partition in 0..layout.partitions.len() {
        match heal(layout, partition, &gone) {
            Healing::Unneeded => {}
            Healing::Due => waiting += 1,
            Healing::NoPlace => without_place += 1,
        }
    }
    if waiting > 0 {
        plan.notes.push(format!(
            "healing: {waiting} partition(s) are about to get new replicas"
        ));
    }
    if without_place > 0 {
        let limit = layout.image.cluster_config.disk_limit_percent;
        plan.notes.push(format!(
            "healing: {without_place} partition(s) lack replicas, and no other node has room for them: add a node, or free a disk that is more than {limit} % full; a node in maintenance or in a drain receives none"
        ));
    }
    waiting == 0
        && layout
            .nodes
            .keys()
            .all(|it| layout.seen.reports.contains_key(it))
}

/// Returns the node that has been silent for too long, unless several nodes are silent. The cause
/// is then probably the network or a zone, and copies would overload the remaining nodes.
fn overdue_node(
    layout: &Layout<'_>,
    replaced: &BTreeSet<NodeId>,
    plan: &mut UpkeepPlan,
) -> Option<NodeId> {
    let delay = layout.image.cluster_config.healing_delay?;
    let mut silent = layout.seen.silent.clone();
    silent.retain(|id, _| {
        !replaced.contains(id)
            && layout.nodes.get(id).is_some_and(|it| {
                !it.partitions.is_empty()
                    || (layout.seen.voters.contains(id) && !it.known.filling && !it.known.draining)
            })
    });
    if silent.len() > 1 {
        let nodes: Vec<_> = silent.keys().map(|node| node.get()).collect();
        plan.notes.push(format!(
            "healing is paused, because the nodes {nodes:?} are silent: start them, or decommission those that are gone; partitions without a quorum need `quipu cluster recover`"
        ));
        return None;
    }
    let (id, silence) = silent.pop_first()?;
    let known = layout.nodes[&id].known;
    if known.maintenance {
        plan.notes.push(format!(
            "healing waits for the end of the maintenance of node {id}"
        ));
        return None;
    }
    if silence < delay {
        let left = Duration::from_secs((delay - silence).as_secs() + 1);
        let outlook = outlook(layout, id, left);
        plan.notes
            .push(format!("healing: node {id} is silent, and {outlook}"));
        return None;
    }
    if !known.filling {
        plan.set_filling(id, true);
    }
    Some(id)
}

/// Says what will happen to the replicas of a silent node after the delay.
fn outlook(layout: &Layout<'_>, node: NodeId, left: Duration) -> String {
    let limit = layout.image.cluster_config.disk_limit_percent;
    let partitions = &layout.nodes[&node].partitions;
    let has_quorum = |it: &&usize| {
        let (partition, lost) = (&layout.partitions[**it], BTreeSet::from([node]));
        !layout
            .seen
            .lacks_majority(partition.key, partition.assignment, &lost)
    };
    let has_place = |it: &&usize| layout.best_target(**it, Some(node), limit).is_some();
    let copyable = || partitions.iter().filter(has_quorum);
    match (copyable().filter(has_place).count(), partitions.len()) {
        (movable, all) if movable == all => format!("its replicas are rebuilt in {left:?}"),
        (0, _) if copyable().next().is_none() => {
            "its replicas cannot be rebuilt without it: start it".to_owned()
        }
        (0, _) => "no other node can take its replicas: start it, or add a node".to_owned(),
        (movable, all) => format!(
            "{movable} of its {all} replicas are rebuilt in {left:?}; the rest have no quorum, or no other node can take them: start it, or add a node"
        ),
    }
}

enum Healing {
    Unneeded,
    /// A move is planned, or waits for its turn.
    Due,
    NoPlace,
}

fn heal(layout: &mut Layout<'_>, partition: usize, gone: &BTreeSet<NodeId>) -> Healing {
    let (removed, assignment) = (
        &layout.image.removed_nodes,
        layout.partitions[partition].assignment,
    );
    // A recovery can leave a replica on a node whose drain has planned its moves before.
    let nodes = &layout.image.nodes;
    let is_gone = |node: &NodeId| {
        gone.contains(node)
            || removed.contains(node)
            || nodes.get(node).is_some_and(|it| it.draining)
    };
    let key = layout.partitions[partition].key;
    let missing = layout
        .image
        .wanted_replicas(key, assignment)
        .saturating_sub(assignment.replicas.len());
    if !assignment.replicas.iter().any(is_gone) && (missing == 0 || assignment.is_moving()) {
        return Healing::Unneeded;
    }
    // Without a majority, no move can end. The partition needs its nodes or a forced recovery.
    if layout
        .seen
        .lacks_majority(key, assignment, &(gone | removed))
    {
        return Healing::Unneeded;
    }
    let limit = layout.image.cluster_config.disk_limit_percent;

    let leaving = assignment
        .replicas
        .iter()
        .copied()
        .filter(is_gone)
        .map(Some);
    let mut healing = Healing::NoPlace;
    for from in leaving.chain(std::iter::repeat_n(None, missing)) {
        // A move to a node that has died since can return to the replica that was about to leave.
        let can_stay = |node: &NodeId| {
            layout.nodes.get(node).is_some_and(|it| it.is_available)
                && !layout.partitions[partition].replicas.contains(node)
        };
        let best = layout.best_target(partition, from, limit);
        let heir = from
            .map(|it| layout.image.heir(it))
            .filter(|it| nodes.contains_key(it));
        let best =
            best.or(heir.filter(|it| layout.accepts(partition, *it, MAX_REPLACEMENT_PERCENT)));
        let best = best.or_else(|| assignment.leaving.iter().copied().find(can_stay));
        let to = best.filter(|it| layout.nodes[it].joining < MAX_JOINING);
        // A lost node leaves even without a successor, because a recovery ends with a move.
        let is_lost = from.is_some_and(|it| removed.contains(&it));
        if to.is_some() || (is_lost && layout.partitions[partition].replicas.len() > 1) {
            layout.transfer(partition, from, to);
        }
        if best.is_some() {
            healing = Healing::Due;
        }
    }
    // A survivor can be a replica that was about to leave.
    let replicas = &mut layout.partitions[partition].replicas;
    if replicas.iter().all(|it| removed.contains(it)) {
        *replicas = assignment
            .holders()
            .filter(|it| !removed.contains(it))
            .collect();
    }
    healing
}
