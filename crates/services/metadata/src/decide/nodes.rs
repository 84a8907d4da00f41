//! Decides the drain, the maintenance and the removal of nodes.

use quipu_coordinator::transaction::RECOVERY_GAP;
use quipu_model::NodeId;
use quipu_proto::{
    internal::v1::{
        MetadataRecord, NodeDraining, NodeReinstated, NodeRemoved, NodeStateChanged,
        ProducerIdsReserved, ReassignmentBegun, metadata_record::Record,
    },
    v1::SetMaintenanceRequest,
};

use super::{Decided, id_of, numbers, refused};
use crate::{
    MetadataImage,
    balance::plan_moves,
    error::{BrokerError, Reason},
    node_state::{NodeEvent, NodeState, Transition},
    placement::Placement,
    registration::REJOIN_STEP,
};

/// Marks a node as draining and moves its replicas to other nodes.
pub(super) fn drain_node(image: &MetadataImage, node: NodeId, down: &[NodeId]) -> Decided {
    check_stand_in(image, node, down)?;
    if !applies(image, node, NodeEvent::Drain)? {
        return Ok(make_final(image, node));
    }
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
                pinned: None,
                topic_id: id_of(topic),
                partition,
                replicas: numbers(&replicas),
            }));
        }
    }
    with_balanced_leaders(image, records)
}

/// A replaced node can have returned in place of its successor. Its machine is then still needed,
/// although the replicas are listed under the other id.
fn check_stand_in(image: &MetadataImage, node: NodeId, down: &[NodeId]) -> Result<(), BrokerError> {
    let stands_in = |id: NodeId| match image.returnable_nodes.contains_key(&node) {
        true => id.get() % REJOIN_STEP == node.get() % REJOIN_STEP,
        false => id != node && id == image.heir(node),
    };
    match down
        .iter()
        .filter(|it| stands_in(**it) && image.stays(**it))
        .max()
    {
        Some(new) => Err(refused(
            Reason::InvalidRequest,
            format!(
                "node {new} has taken the place of node {node}, but is down: start one of them and wait until it is ready, or decommission node {new} first"
            ),
        )),
        None => Ok(()),
    }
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
    let mut moves = plan_moves(&after, true);
    moves.retain(|it| after.assignment(it.key).is_some_and(|it| !it.is_pinned));
    records.extend(moves.into_iter().map(|planned| {
        Record::ReassignmentBegun(ReassignmentBegun {
            pinned: None,
            topic_id: planned.key.topic.as_bytes().to_vec().into(),
            partition: planned.key.partition.get(),
            replicas: numbers(&planned.to),
        })
    }));
    Ok(records)
}

/// Ends a drain, and turns back the moves that have not taken their replica from the node yet.
pub(super) fn cancel_drain(image: &MetadataImage, node: NodeId) -> Decided {
    if !applies(image, node, NodeEvent::CancelDrain)? {
        return Ok(Vec::new());
    }
    let mut records = vec![Record::NodeReinstated(NodeReinstated {
        node_id: node.get(),
    })];
    let leaving = image
        .partitions()
        .filter(|it| !it.0.is_hidden() && it.2.leaving.contains(&node));
    for (topic, key, assignment) in leaving {
        let in_same_rack = |it: &&NodeId| image.rack(**it) == image.rack(node);
        let Some(substitute) = assignment.joining.iter().max_by_key(in_same_rack) else {
            continue;
        };
        let replicas = assignment
            .replicas
            .iter()
            .map(|it| if it == substitute { node } else { *it });
        records.push(Record::ReassignmentBegun(ReassignmentBegun {
            pinned: None,
            topic_id: id_of(topic),
            partition: key.partition.get(),
            replicas: replicas.map(NodeId::get).collect(),
        }));
    }
    Ok(records)
}

pub(super) fn remove_node(image: &MetadataImage, node: NodeId) -> Decided {
    let held = image.count_replicas(node);
    if held > 0 && image.nodes.contains_key(&node) {
        return Err(refused(
            Reason::InvalidRequest,
            format!(
                "node {node} still has {held} partition(s): move them with `quipu cluster decommission {node}`"
            ),
        ));
    }
    applies(image, node, NodeEvent::Remove)?;
    Ok(make_final(image, node))
}

/// Returns the records that remove a node for good. The first removal of a replaced node lets it
/// return.
fn make_final(image: &MetadataImage, node: NodeId) -> Vec<Record> {
    let count = match image.node_state(node) {
        Some(NodeState::Replaced) if !image.nodes[&node].draining => 2,
        _ => usize::from(!image.is_removed_for_good(node)),
    };
    vec![
        Record::NodeRemoved(NodeRemoved {
            node_id: node.get()
        });
        count
    ]
}

/// Returns whether a command changes the state of a node.
fn applies(image: &MetadataImage, node: NodeId, event: NodeEvent) -> Result<bool, BrokerError> {
    let message = match image.node_state(node).map(|state| (state, state.on(event))) {
        Some((state, Transition::Refused(remedy))) => format!("node {node} is {state}: {remedy}"),
        Some((_, transition)) => return Ok(transition == Transition::Applies),
        None => format!(
            "node {node} is not registered: `quipu cluster nodes` lists the registered nodes"
        ),
    };
    Err(refused(Reason::InvalidRequest, message))
}

pub(super) fn set_maintenance(image: &MetadataImage, request: SetMaintenanceRequest) -> Decided {
    let event = match request.maintenance {
        true => NodeEvent::BeginMaintenance,
        false => NodeEvent::EndMaintenance,
    };
    if !applies(image, NodeId::new(request.node_id), event)? {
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
    let is_new = |node: &NodeId| {
        image
            .node_state(*node)
            .is_none_or(|it| it.on(NodeEvent::DeclareLost) == Transition::Applies)
    };
    let mut records: Vec<_> = lost
        .iter()
        .flat_map(|node| make_final(image, *node))
        .collect();
    if lost.iter().any(is_new) {
        records.push(Record::ProducerIdsReserved(ProducerIdsReserved {
            node_id: 0,
            next_id: image.next_producer_id + RECOVERY_GAP,
        }));
    }
    Ok(records)
}
