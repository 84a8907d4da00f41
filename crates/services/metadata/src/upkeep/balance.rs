//! Balances leaders by their load, and replicas by their bytes.
//!
//! Replicas move only away from a full disk or to a node that is being filled. Each step reduces
//! the difference between two nodes, so the balance converges.

use std::{
    cmp::Reverse,
    collections::{BTreeSet, HashMap},
};

use quipu_model::{NodeId, PartitionKey};

use super::{
    UpkeepPlan,
    layout::{Layout, MAX_JOINING, Placed},
};

/// The load of a leader without traffic, in bytes per second. Idle leaders are therefore spread by
/// their number.
const MIN_LOAD: u64 = 64 << 10;
/// Leaders move only from a node whose load exceeds the mean by a fifth, and by this much.
const MIN_EXCESS_LOAD: u64 = 2 * MIN_LOAD;
/// A disk is relieved, and receives replicas, only up to this many percent below the limit. The gap
/// keeps growing partitions from moving at once again.
pub(super) const DISK_MARGIN_PERCENT: u64 = 5;

pub(super) fn plan(layout: &mut Layout<'_>, plan: &mut UpkeepPlan) {
    if let Some(loads) = &layout.seen.loads {
        balance_leaders(layout, loads);
    }
    let limit = layout.image.cluster_config.disk_limit_percent;
    let available = layout.nodes.iter().filter(|(_, node)| node.is_available);
    let available: Vec<_> = available.map(|(id, _)| *id).collect();
    for id in &available {
        for disk in 0..layout.nodes[id].disks.len() {
            if layout.nodes[id].disks[disk].exceeds(limit, 0)
                && relieve(layout, *id, disk, limit - DISK_MARGIN_PERCENT)
            {
                plan.notes.push(format!(
                    "balance: node {id} uses more than {limit} % of its disk, and gives replicas away"
                ));
            }
        }
    }
    for id in available.iter().filter(|it| layout.image.nodes[it].filling) {
        fill(layout, *id, &available, limit - DISK_MARGIN_PERCENT);
        // A partition that moves elsewhere can be the one that the node needs.
        if layout.nodes[id].joining > 0 || layout.partitions.iter().any(|it| !it.is_still()) {
            plan.notes.push(format!(
                "balance: node {id} receives its share of the replicas"
            ));
        } else {
            plan.set_filling(*id, false);
        }
    }
}

fn balance_leaders(layout: &mut Layout<'_>, measured: &HashMap<PartitionKey, u64>) {
    let load = |placed: &Placed<'_>| MIN_LOAD + measured.get(&placed.key).copied().unwrap_or(0);
    let mut loads = layout.led_loads(load);
    let mean = loads.values().sum::<u64>() / loads.len().max(1) as u64;
    let limit = mean + MIN_EXCESS_LOAD.max(mean / 5);
    let mut busy: Vec<_> = loads
        .iter()
        .filter(|it| *it.1 > limit)
        .map(|it| *it.0)
        .collect();
    busy.sort_by_key(|node| (Reverse(loads[node]), *node));
    for from in busy {
        let mut led = layout.nodes[&from].partitions.clone();
        led.retain(|it| {
            layout.partitions[*it].is_free() && layout.partitions[*it].replicas[0] == from
        });
        led.sort_by_key(|it| Reverse(load(&layout.partitions[*it])));
        for partition in led {
            let placed = &mut layout.partitions[partition];
            let weight = load(placed);
            let followers = placed.replicas.iter().enumerate().skip(1);
            let least = followers
                .filter_map(|(at, node)| Some((*loads.get(node)?, at)))
                .min();
            // A smaller gain would be undone by the next change of the load.
            if let Some((theirs, at)) = least.filter(|it| it.0 + weight + weight / 2 < loads[&from])
                && loads[&from] > mean + weight / 2
            {
                loads.insert(placed.replicas[at], theirs + weight);
                loads.insert(from, loads[&from] - weight);
                placed.replicas.swap(0, at);
            }
        }
    }
}

/// Moves the largest replicas away until a disk is at most `percent` full. Returns whether
/// one moves.
fn relieve(layout: &mut Layout<'_>, from: NodeId, disk: usize, percent: u64) -> bool {
    if !layout.nodes.values().any(|node| node.has_room(percent, 0)) {
        return false;
    }
    let mut held = layout.nodes[&from].partitions.clone();
    held.retain(|it| {
        let placed = &layout.partitions[*it];
        placed.is_still()
            && layout
                .seen
                .replica(from, placed.key)
                .is_some_and(|it| it.disk == disk && it.bytes > 0)
    });
    // A full disk would stop a pinned replica too, so it moves if the others are not enough.
    held.sort_by_key(|it| {
        (
            !layout.partitions[*it].is_free(),
            Reverse(layout.partitions[*it].bytes),
        )
    });
    let mut has_moved = false;
    for partition in held {
        if !layout.nodes[&from].disks[disk].exceeds(percent, 0) {
            break;
        }
        if let Some(to) = layout.best_target(partition, Some(from), percent)
            && keeps_racks(layout, partition, from, to)
            && layout.nodes[&to].joining < MAX_JOINING
        {
            layout.transfer(partition, Some(from), Some(to));
            has_moved = true;
        }
    }
    has_moved
}

fn keeps_racks(layout: &Layout<'_>, partition: usize, from: NodeId, to: NodeId) -> bool {
    layout.crowd(partition, to, Some(from)) <= layout.crowd(partition, from, Some(from))
}

/// Moves replicas from the heaviest nodes to `to`, until it has the mean weight.
fn fill(layout: &mut Layout<'_>, to: NodeId, available: &[NodeId], percent: u64) {
    let weight = |layout: &Layout<'_>, node: NodeId| layout.nodes[&node].weight;
    let mean = available.iter().map(|it| weight(layout, *it)).sum::<u64>() / available.len() as u64;
    let mut donors: BTreeSet<_> = available
        .iter()
        .map(|it| (weight(layout, *it), *it))
        .collect();
    while layout.nodes[&to].joining < MAX_JOINING
        && let Some((theirs, from)) = donors.pop_last().filter(|it| it.0 > mean)
    {
        let own = weight(layout, to);
        let wanted = mean.saturating_sub(own);
        let fits = |partition: &usize| {
            let placed = &layout.partitions[*partition];
            // The node must get closer to the mean, and stay lighter than the donor was.
            placed.weight() < 2 * wanted
                && own + placed.weight() < theirs
                && placed.is_free()
                && layout.accepts(*partition, to, percent)
                && keeps_racks(layout, *partition, from, to)
        };
        let ideal = wanted.min(theirs - mean);
        let candidates = layout.nodes[&from].partitions.iter().copied().filter(fits);
        if let Some(partition) =
            candidates.min_by_key(|it| layout.partitions[*it].weight().abs_diff(ideal))
        {
            layout.transfer(partition, Some(from), Some(to));
            donors.insert((weight(layout, from), from));
        }
    }
}
