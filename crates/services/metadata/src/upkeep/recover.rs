//! Recovers the partitions that had their majority on lost nodes.

use quipu_model::{NodeId, PartitionKey};
use quipu_proto::internal::v1::{PartitionRecovered, RecoveredEnd, metadata_record::Record};

use super::{Observations, ReplicaReport, UpkeepPlan};
use crate::{
    Assignment, MetadataImage,
    assignment::gaps::{GAPS_LEVEL, offsets_to_skip},
    state_data_key,
};

pub(super) fn plan(image: &MetadataImage, seen: &Observations, plan: &mut UpkeepPlan) {
    if image.removed_nodes.is_empty() {
        return;
    }
    let (removed, mut waiting) = (&image.removed_nodes, 0);
    for (topic, key, assignment) in image.partitions() {
        if !seen.lacks_majority(key, assignment, removed) {
            continue;
        }
        let holders = assignment.holders().filter(|it| !removed.contains(it));
        // A replica that does not answer or is still starting may be the most complete one.
        let replicas: Option<Vec<_>> = holders
            .map(|it| Some((it, seen.replica(it, key)?)))
            .collect();
        // An incomplete replica can continue a group that it knows with a lost voter.
        let survives =
            |it: &(_, &ReplicaReport)| it.1.can_vote || !it.1.abstains_among.is_disjoint(removed);
        // A damaged replica cannot vote, but its records must not be discarded.
        let is_damaged =
            |it: &(_, &ReplicaReport)| it.1.abstains_among.is_empty() && it.1.bytes > 0;
        let Some(replicas) =
            replicas.filter(|it| it.iter().any(survives) || !it.iter().any(is_damaged))
        else {
            waiting += 1;
            continue;
        };
        let survivors = replicas.iter().filter(|it| survives(it));
        let logs = survivors
            .clone()
            .map(|(_, it)| (it.last_term, it.end_offset));
        let logs: Vec<_> = logs.collect();
        // The survivors elect the log with the latest term, which need not be the longest.
        let (term, end) = logs.iter().max().copied().unwrap_or_default();
        let survivors: Vec<_> = survivors.map(|(node, _)| node.get()).collect();
        let new_replica =
            new_replica(image, seen, key, assignment).filter(|_| survivors.is_empty());
        if survivors.is_empty() && new_replica.is_none() && assignment.replicas.is_empty() {
            waiting += 1;
            continue;
        }
        let skipped_term = image
            .supports(GAPS_LEVEL)
            .then(|| assignment.term_to_skip(term, seen.now));
        // No client has a position in an internal topic, and a mirror copies the same records to
        // the same offsets again.
        let keeps_offsets = topic.name.is_internal() || topic.check_unmirrored("").is_err();
        let skips_offsets = skipped_term.is_some() && !keeps_offsets;
        let skipped_offsets = skips_offsets.then(|| offsets_to_skip(seen.now));
        plan.survivors.insert(key, logs);
        plan.records
            .push(Record::PartitionRecovered(PartitionRecovered {
                topic_id: key.topic.as_bytes().to_vec().into(),
                partition: key.partition.get(),
                survivors,
                new_replica: new_replica.map_or(0, NodeId::get),
                end: Some(RecoveredEnd {
                    offset: end.get(),
                    time_ms: seen.now.get(),
                }),
                refill: None,
                skipped_offsets: skipped_offsets.unwrap_or_default(),
                skipped_term: skipped_term.unwrap_or_default(),
            }));
    }
    if waiting > 0 {
        plan.notes.push(format!(
            "the recovery of {waiting} partition(s) waits until all of their remaining replicas run undamaged"
        ));
    }
}

/// Selects a node without files of the partition. The state of queues starts on the same node as
/// their records.
fn new_replica(
    image: &MetadataImage,
    seen: &Observations,
    key: PartitionKey,
    assignment: &Assignment,
) -> Option<NodeId> {
    let is_free = |node: &NodeId| seen.replica(*node, key).is_none() && !assignment.holds(*node);
    let mut nodes: Vec<_> = seen.reports.keys().copied().filter(is_free).collect();
    nodes.retain(|node| image.nodes.contains_key(node));
    if nodes.iter().any(|node| image.stays(*node)) {
        nodes.retain(|node| image.stays(*node));
    }
    let data = state_data_key(key).and_then(|data| image.assignment(data));
    let with_data = nodes
        .iter()
        .find(|it| data.is_some_and(|data| data.holds(**it)));
    let in_turn = nodes.get(key.partition.get() as usize % nodes.len().max(1));
    with_data.or(in_turn).copied()
}
