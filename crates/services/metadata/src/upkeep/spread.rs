//! Keeps the replicas of each partition in as many racks as possible. They can share one because
//! they were placed while a zone was down, or before the nodes had racks.

use quipu_model::NodeId;

use super::{
    UpkeepPlan,
    balance::DISK_MARGIN_PERCENT,
    layout::{Layout, MAX_JOINING},
};

pub(super) fn plan(layout: &mut Layout<'_>, plan: &mut UpkeepPlan) {
    let percent = layout.image.cluster_config.disk_limit_percent - DISK_MARGIN_PERCENT;
    let mut due = 0;
    for partition in 0..layout.partitions.len() {
        if !layout.partitions[partition].is_free() {
            continue;
        }
        let Some((from, to)) = better_rack(layout, partition, percent) else {
            continue;
        };
        due += 1;
        if layout.nodes[&to].joining < MAX_JOINING {
            layout.transfer(partition, Some(from), Some(to));
        }
    }
    if due > 0 {
        plan.notes.push(format!(
            "placement: {due} partition(s) are about to spread over more racks"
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
