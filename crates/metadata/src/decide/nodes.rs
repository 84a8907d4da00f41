//! Decides the drain, the maintenance and the removal of nodes.

use quipu_model::NodeId;
use quipu_proto::{
    internal::v1::{
        MetadataRecord, NodeDraining, NodeRemoved, NodeStateChanged, ProducerIdsReserved,
        ReassignmentBegun, metadata_record::Record,
    },
    v1::SetMaintenanceRequest,
};

use super::{Decided, id_of, numbers, refused};
use crate::{
    MetadataImage, RegisteredNode,
    balance::plan_moves,
    error::{BrokerError, Reason},
    features::OPERATIONS_LEVEL,
    placement::Placement,
};

/// More producer ids than the records that only lost nodes had can have reserved.
const SKIPPED_PRODUCER_IDS: i64 = 1 << 32;

/// Marks a node as draining and moves its replicas to other nodes.
pub(super) fn drain_node(image: &MetadataImage, node: NodeId, down: &[NodeId]) -> Decided {
    known_node(image, node)?;
    let mut drained = image.clone();
    let draining = Record::NodeDraining(NodeDraining {
        node_id: node.get(),
    });
    if let Some(known) = drained.nodes.get_mut(&node) {
        known.draining = true;
    }
    let mut placement = Placement::new(&drained, down);
    let mut records = vec![draining];
    for topic in image.topics().filter(|topic| !topic.is_hidden()) {
        for (partition, assignment) in (0..).zip(topic.assignments.iter()) {
            if !assignment.replicas.contains(&node) {
                continue;
            }
            let factor = assignment.replicas.len();
            let staying = assignment.replicas.iter().copied();
            let staying = staying.filter(|replica| *replica != node).collect();
            let replicas = placement.complete(staying, factor);
            if replicas.len() < factor {
                return Err(refused(
                    Reason::InvalidRequest,
                    format!(
                        "node {node} cannot be decommissioned: partition {partition} of {} has {factor} replicas and only {} other node(s) accept partitions; add a node first, or reassign the partition to fewer replicas",
                        topic.name,
                        placement.node_count()
                    ),
                ));
            }
            records.push(Record::ReassignmentBegun(ReassignmentBegun {
                topic_id: id_of(topic),
                partition,
                replicas: numbers(&replicas),
            }));
        }
    }
    with_balanced_leaders(image, records)
}

/// Adds the changes that balance the preferred leaders after these records. Draining a node puts
/// the remaining replicas of each partition first. Without this step, their nodes would lead more
/// partitions after every drain.
fn with_balanced_leaders(image: &MetadataImage, mut records: Vec<Record>) -> Decided {
    let mut after = image.clone();
    for record in &records {
        let record = Some(record.clone());
        let applied = after.apply(MetadataRecord { record });
        applied.map_err(|error| refused(Reason::Internal, error.to_string()))?;
    }
    records.extend(plan_moves(&after, true).into_iter().map(|planned| {
        Record::ReassignmentBegun(ReassignmentBegun {
            topic_id: planned.key.topic.as_bytes().to_vec().into(),
            partition: planned.key.partition.get(),
            replicas: numbers(&planned.to),
        })
    }));
    Ok(records)
}

pub(super) fn remove_node(image: &MetadataImage, node: NodeId) -> Decided {
    let known = known_node(image, node)?;
    let assignments = image
        .topics()
        .filter(|topic| !topic.is_cluster_metadata())
        .flat_map(|topic| topic.assignments.iter());
    let held = assignments
        .filter(|assignment| assignment.holds(node))
        .count();
    if held > 0 || !known.draining {
        return Err(refused(
            Reason::InvalidRequest,
            format!(
                "node {node} still has {held} partition(s): move them with `quipu cluster decommission {node}`"
            ),
        ));
    }
    Ok(vec![Record::NodeRemoved(NodeRemoved {
        node_id: node.get(),
    })])
}

fn known_node(image: &MetadataImage, node: NodeId) -> Result<&RegisteredNode, BrokerError> {
    image.nodes.get(&node).ok_or_else(|| {
        refused(
            Reason::InvalidRequest,
            format!(
                "node {node} is not registered: `quipu cluster nodes` lists the registered nodes"
            ),
        )
    })
}

pub(super) fn set_maintenance(image: &MetadataImage, request: SetMaintenanceRequest) -> Decided {
    if known_node(image, NodeId::new(request.node_id))?.maintenance == request.maintenance {
        return Ok(Vec::new());
    }
    Ok(vec![Record::NodeStateChanged(NodeStateChanged {
        node_id: request.node_id,
        maintenance: Some(request.maintenance),
        filling: None,
    })])
}

/// Removes nodes with their replicas. The upkeep then recovers and moves their partitions.
pub(super) fn declare_lost(image: &MetadataImage, lost: &[NodeId]) -> Decided {
    let is_older = |(id, node): &(&NodeId, &RegisteredNode)| {
        node.feature_level < OPERATIONS_LEVEL && !lost.contains(id)
    };
    if let Some((node, _)) = image.nodes.iter().find(is_older) {
        let message = format!("node {node} runs a version without forced recovery: upgrade it");
        return Err(refused(Reason::UpgradeRequired, message));
    }
    let new = lost.iter().filter(|it| !image.removed_nodes.contains(it));
    let removed = new.map(|node| {
        Record::NodeRemoved(NodeRemoved {
            node_id: node.get(),
        })
    });
    let mut records: Vec<_> = removed.collect();
    if !records.is_empty() {
        records.push(Record::ProducerIdsReserved(ProducerIdsReserved {
            node_id: 0,
            next_id: image.next_producer_id + SKIPPED_PRODUCER_IDS,
        }));
    }
    Ok(records)
}
