//! Settles the replacements by nodes that have started with an empty data directory.
//!
//! Such a start proves nothing: the disk may only be unmounted, or two machines may have the same
//! settings. The place therefore belongs to the node that answers.

use std::collections::BTreeSet;

use quipu_model::NodeId;
use quipu_proto::internal::v1::{NodeRemoved, metadata_record::Record};

use super::{Observations, UpkeepPlan};
use crate::{
    MetadataImage,
    node_state::{NodeEvent, Transition},
};

/// Returns the silent nodes whose replicas are rebuilt at once. Removes those that have none left.
pub(super) fn plan(
    image: &MetadataImage,
    seen: &Observations,
    plan: &mut UpkeepPlan,
) -> BTreeSet<NodeId> {
    let has_returned = |node: &&NodeId| {
        image
            .node_state(**node)
            .is_some_and(|it| it.on(NodeEvent::Answer) == Transition::Applies)
    };
    let mut returned = seen.reports.keys().filter(has_returned);
    if let Some(records) = returned.find_map(|node| dismiss_replacement(image, seen, *node)) {
        plan.records.extend(records);
        return BTreeSet::new();
    }
    let mut replaced = BTreeSet::new();
    for old in seen
        .silent
        .keys()
        .copied()
        .filter(|it| image.nodes.contains_key(it))
    {
        let new = image.heir(old);
        if !seen.reports.contains_key(&new) {
            continue;
        }
        plan.notes.push(format!(
            "node {new} replaces node {old}, whose data directory is gone"
        ));
        if image.count_replicas(old) == 0 && !seen.voters.contains(&old) {
            plan.records
                .push(Record::NodeRemoved(NodeRemoved { node_id: old.get() }));
        }
        replaced.insert(old);
    }
    replaced
}

/// Ends the replacement of a node that answers. If the successor is silent, the two change roles.
fn dismiss_replacement(
    image: &MetadataImage,
    seen: &Observations,
    node: NodeId,
) -> Option<[Record; 2]> {
    let (successor, heir) = (image.successor(node)?, image.heir(node));
    let is_silent = seen.silent.contains_key(&heir);
    // Observations without the successor can be older than the loss of the disk.
    if !is_silent && !seen.reports.contains_key(&heir) {
        return None;
    }
    let register = |id, replaces| Record::Node(image.nodes[&id].to_record(id, replaces));
    Some([
        register(successor, image.nodes[&node].replaces),
        register(node, is_silent.then_some(heir)),
    ])
}
