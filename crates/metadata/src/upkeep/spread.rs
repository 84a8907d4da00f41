//! Keeps partitions as safe as the cluster allows. Replicas that were placed while a zone was down
//! move to it, and the internal topics of a cluster that has grown get more replicas.

use quipu_model::NodeId;

use super::{
    UpkeepPlan,
    balance::DISK_MARGIN_PERCENT,
    layout::{Layout, MAX_JOINING},
};

const INTERNAL_REPLICAS: usize = 3;

pub(super) fn plan(layout: &mut Layout<'_>, plan: &mut UpkeepPlan) {
    let percent = layout.image.cluster_config.disk_limit_percent - DISK_MARGIN_PERCENT;
    let has_grown = layout.nodes.values().filter(|it| it.is_available).count() >= INTERNAL_REPLICAS;
    let mut due = 0;
    for partition in 0..layout.partitions.len() {
        let placed = &layout.partitions[partition];
        if !placed.is_free() {
            continue;
        }
        let topic = layout.image.topic_by_id(placed.key.topic);
        let grows = has_grown
            && placed.replicas.len() < INTERNAL_REPLICAS
            && topic.is_some_and(|it| it.name.is_internal());
        let step = match grows {
            true => layout
                .best_target(partition, None, percent)
                .map(|to| (None, to)),
            false => better_rack(layout, partition, percent).map(|(from, to)| (Some(from), to)),
        };
        let Some((from, to)) = step else { continue };
        due += 1;
        if layout.nodes[&to].joining < MAX_JOINING {
            layout.transfer(partition, from, Some(to));
        }
    }
    if due > 0 {
        plan.notes.push(format!(
            "placement: {due} partition(s) are about to spread over more nodes or racks"
        ));
    }
}

/// Returns a replica that shares its rack, and a node in a less crowded one.
fn better_rack(layout: &Layout<'_>, partition: usize, percent: u64) -> Option<(NodeId, NodeId)> {
    let replicas = layout.partitions[partition].replicas.iter();
    let crowds = replicas.map(|it| (layout.crowd(partition, *it, Some(*it)), *it));
    // The last of equals is chosen, so the preferred leader stays.
    let (crowd, from) = crowds.max_by_key(|it| it.0).filter(|it| it.0 > 0)?;
    let to = layout.best_target(partition, Some(from), percent)?;
    // While nodes get their racks one after another, a node without one can be in any rack.
    let is_better =
        layout.image.rack(to).is_some() && layout.crowd(partition, to, Some(from)) < crowd;
    is_better.then_some((from, to))
}
