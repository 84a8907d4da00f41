//! Decides the registration of a node, and the changes that the registered nodes can apply.

use quipu_model::NodeId;
use quipu_proto::{
    internal::v1::{
        ClusterFormed, NodeRegistered, NodeReinstated, ProducerIdsReserved, metadata_record::Record,
    },
    peer::v1::RegisterNode,
};
use uuid::Uuid;

use crate::{
    FLOOR_LEVEL, MetadataImage, RELEASE,
    access::alter_user,
    error::{BrokerError, Reason},
    features::UPGRADE_ADVICE,
    node_state::{NodeEvent, Transition},
    record_level::level_of,
};

/// The upper limit of a cluster's first producer id. It leaves room for later ids below 2^53, so
/// that programs that store numbers as doubles represent them exactly.
const FIRST_PRODUCER_ID_LIMIT: u128 = 1 << 52;

/// The difference between the ids that the data directories of one machine get.
pub const REJOIN_STEP: u64 = 1000;

/// Registers a node. A node id belongs to one data directory, because another directory lacks the
/// data that the node has acknowledged.
pub(crate) fn register_node(
    image: &MetadataImage,
    node: &RegisterNode,
    down: &[NodeId],
) -> Result<Vec<Record>, BrokerError> {
    let id = NodeId::new(node.node_id);
    let returns = image.removed_nodes.contains(&id);
    if returns {
        check_return(image, node)?;
    }
    let used = image.used_feature_level.max(FLOOR_LEVEL);
    if node.feature_level < used {
        return Err(BrokerError::new(
            Reason::UpgradeRequired,
            format!(
                "node {id} registers feature level {}, but the cluster has used feature level {used}: start the node with release {RELEASE} and without QUIPU_HOLD_FEATURE_LEVEL",
                node.feature_level
            ),
        ));
    }
    let replaces = match image.nodes.get(&id) {
        // A replacement counts once. The controller may have dismissed it since.
        Some(known) => known.replaces,
        None if returns => stopped_stand_in(image, node, down),
        None => replaced_node(image, node, down),
    };
    let mut records = Vec::new();
    if image.cluster_id.is_none() {
        records = form_cluster(node.node_id);
        if let Some(user) = &node.first_user {
            records.extend(alter_user(&image.policy, user.clone())?);
        }
    }
    records.extend(returns.then_some(Record::NodeReinstated(NodeReinstated {
        node_id: node.node_id,
    })));
    match image.nodes.get(&id) {
        Some(known) if known.directory_id[..] != node.directory_id[..] => {
            return Err(directory_mismatch_error(id));
        }
        Some(known)
            if known.address == node.address
                && known.rack == node.rack
                && known.feature_level == node.feature_level
                && known.kafka_address == node.kafka_address
                && known.grpc_listeners == node.grpc_listeners
                && known.kafka_listeners == node.kafka_listeners => {}
        _ => records.push(Record::Node(NodeRegistered {
            node_id: node.node_id,
            address: node.address.clone(),
            directory_id: node.directory_id.clone(),
            rack: node.rack.clone(),
            feature_level: node.feature_level,
            kafka_address: node.kafka_address.clone(),
            grpc_listeners: node.grpc_listeners.clone(),
            kafka_listeners: node.kafka_listeners.clone(),
            replaces: replaces.map_or(0, NodeId::get),
        })),
    }
    Ok(records)
}

fn replaced_node(image: &MetadataImage, node: &RegisterNode, down: &[NodeId]) -> Option<NodeId> {
    let mut named = NodeId::new(node.replaces);
    // The id of a machine can be mistaken or new. Its address then shows its place.
    if !down.contains(&named) {
        let was_here = |id: &NodeId| {
            image
                .nodes
                .get(id)
                .is_some_and(|it| it.address == node.address)
        };
        let vacant = down
            .iter()
            .copied()
            .filter(was_here)
            .filter(|it| image.stays(*it));
        named = vacant.max().unwrap_or(named);
    }
    let applies = image.node_state(named)?.on(NodeEvent::Replace) == Transition::Applies;
    applies.then(|| image.heir(named))
}

/// Checks that a removed node was only replaced, and still has its data directory.
fn check_return(image: &MetadataImage, node: &RegisterNode) -> Result<(), BrokerError> {
    let id = NodeId::new(node.node_id);
    if image
        .returnable_nodes
        .get(&id)
        .is_none_or(|it| it[..] != node.directory_id[..])
    {
        return Err(node_removed_error(id));
    }
    Ok(())
}

/// Returns the node that gives its place back to a returning one. A successor that runs stays.
fn stopped_stand_in(image: &MetadataImage, node: &RegisterNode, down: &[NodeId]) -> Option<NodeId> {
    let stopped = image.nodes.iter().filter(|(id, known)| {
        id.get() % REJOIN_STEP == node.node_id % REJOIN_STEP
            && image.successor(**id).is_none()
            && (down.contains(id) || known.address == node.address)
    });
    stopped.map(|it| *it.0).max()
}

/// Returns the id under which a node with an empty data directory can join, and the registered node
/// that it replaces. Each new directory adds 1,000 to the id, so the id shows the configured one.
pub fn unused_node_id(
    image: &MetadataImage,
    configured: NodeId,
    is_reachable: impl Fn(NodeId) -> bool,
) -> (NodeId, Option<NodeId>) {
    let (mut id, mut registered) = (configured, Vec::new());
    while image.nodes.contains_key(&id) || image.removed_nodes.contains(&id) {
        registered.extend(image.nodes.contains_key(&id).then(|| image.heir(id)));
        id = NodeId::new(id.get().wrapping_add(REJOIN_STEP));
    }
    // Several of these ids can be in use, and the one that has lost its disk is silent.
    (
        id,
        registered.into_iter().max_by_key(|it| !is_reachable(*it)),
    )
}

/// Forms a new cluster. Its first producer id is random. A producer may outlive its cluster if the
/// data is deleted or the address leads to another cluster. If all clusters started with the same
/// id, the old producer could share its id with a new producer, whose batches would then be treated
/// as duplicates.
fn form_cluster(node_id: u64) -> Vec<Record> {
    let cluster_id = Uuid::new_v4();
    let first_id = cluster_id.as_u128() & (FIRST_PRODUCER_ID_LIMIT - 1);
    vec![
        Record::ClusterFormed(ClusterFormed {
            cluster_id: cluster_id.as_bytes().to_vec().into(),
        }),
        Record::ProducerIdsReserved(ProducerIdsReserved {
            node_id,
            // Never 0, because clusters that were formed by earlier versions start there.
            next_id: first_id as i64 + 1,
        }),
    ]
}

/// The error for a decommissioned node. Its id cannot be reused, not even with an empty data
/// directory. A replica that was disconnected may still count the old node as a voter, and the new
/// directory does not contain the votes that the old node gave.
pub fn node_removed_error(node: NodeId) -> BrokerError {
    BrokerError::new(
        Reason::NodeRemoved,
        format!(
            "node {node} was removed from the cluster: shut it down, and keep its data directory until the cluster is healthy; to join again, start with a new directory and --rejoin or a --node-id that was never used"
        ),
    )
}

/// The error for a node whose data directory is not the registered one.
pub fn directory_mismatch_error(node: NodeId) -> BrokerError {
    BrokerError::new(
        Reason::InvalidRequest,
        format!(
            "node {node} is known with another data directory: mount that directory, or correct --node-id; only if it is lost, add --rejoin, or add a new node and run `quipu cluster decommission {node}`"
        ),
    )
}

/// Checks that all nodes know these records.
pub(crate) fn check_feature_level(
    image: &MetadataImage,
    records: &[Record],
) -> Result<(), BrokerError> {
    let needed = records.iter().map(level_of).max().unwrap_or(0);
    let older = image.nodes.iter().filter(|(_, node)| node.level() < needed);
    match older.map(|(id, _)| id).min() {
        Some(node) => Err(BrokerError::new(
            Reason::UpgradeRequired,
            format!(
                "this change needs feature level {needed}, which node {node} lacks: {UPGRADE_ADVICE}"
            ),
        )),
        None => Ok(()),
    }
}
