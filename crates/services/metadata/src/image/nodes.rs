//! The nodes of the image, and the records that change their states.

use std::{collections::HashMap, iter::successors};

use quipu_model::NodeId;
use quipu_proto::internal::v1::{NodeRegistered, NodeStateChanged};

use super::{ImageError, MetadataImage, id_bytes};
use crate::{FLOOR_LEVEL, node_state::NodeState};

/// A stored registration with a lower level is from before the balance, and starts no moves.
const FIRST_FILLED: u32 = 4;

/// A registered node. [`MetadataImage::node_state`] combines its flags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegisteredNode {
    pub address: String,
    /// The `host:port` of its Kafka listener. Empty if it has none.
    pub kafka_address: String,
    /// The id of its data directory.
    pub directory_id: [u8; 16],
    /// The rack of the node. Empty if unknown.
    pub rack: String,
    /// Whether the node is being drained.
    pub draining: bool,
    /// The level of its last registration. Features depend on [`Self::level`].
    pub feature_level: u32,
    /// The `host:port` of each named listener.
    pub grpc_listeners: HashMap<String, String>,
    pub kafka_listeners: HashMap<String, String>,
    /// The node whose data directory this one replaces.
    pub replaces: Option<NodeId>,
    pub maintenance: bool,
    /// Whether the node is to receive its share of the replicas, because it is new or was silent.
    pub filling: bool,
}

impl RegisteredNode {
    /// Returns the level that the node has at least whenever it runs.
    pub fn level(&self) -> u32 {
        self.feature_level.max(FLOOR_LEVEL)
    }

    /// Returns the record that registers the node as it is, with another predecessor.
    pub(crate) fn to_record(&self, id: NodeId, replaces: Option<NodeId>) -> NodeRegistered {
        NodeRegistered {
            node_id: id.get(),
            address: self.address.clone(),
            directory_id: self.directory_id.to_vec().into(),
            rack: self.rack.clone(),
            kafka_address: self.kafka_address.clone(),
            feature_level: self.feature_level,
            grpc_listeners: self.grpc_listeners.clone(),
            kafka_listeners: self.kafka_listeners.clone(),
            replaces: replaces.map_or(0, NodeId::get),
        }
    }
}

impl MetadataImage {
    /// Returns the state of a node, or `None` if the cluster has never known it.
    pub fn node_state(&self, id: NodeId) -> Option<NodeState> {
        Some(match self.nodes.get(&id) {
            None if !self.removed_nodes.contains(&id) => return None,
            None if self.count_replicas(id) > 0 => NodeState::Lost,
            None => NodeState::Removed,
            Some(_) if self.successor(id).is_some() => NodeState::Replaced,
            Some(node) if node.draining => NodeState::Draining,
            Some(node) if node.maintenance => NodeState::Maintenance,
            Some(node) if node.filling => NodeState::Joining,
            Some(_) => NodeState::Active,
        })
    }

    /// See [`NodeState::stays`].
    pub(crate) fn stays(&self, id: NodeId) -> bool {
        self.node_state(id).is_some_and(NodeState::stays)
    }

    /// See [`NodeState::takes_work`].
    pub(crate) fn takes_work(&self, id: NodeId) -> bool {
        self.node_state(id).is_some_and(NodeState::takes_work)
    }

    /// Returns whether a node was removed and cannot return, not even with its own disk.
    pub fn is_removed_for_good(&self, id: NodeId) -> bool {
        self.removed_nodes.contains(&id) && !self.returnable_nodes.contains_key(&id)
    }

    /// Returns the id of the only data directory with which a node can take part.
    pub fn directory_of(&self, id: NodeId) -> Option<[u8; 16]> {
        let registered = self.nodes.get(&id).map(|it| it.directory_id);
        registered.or_else(|| self.returnable_nodes.get(&id).copied())
    }

    /// Returns the node that has asked for the place of a node.
    pub(crate) fn successor(&self, id: NodeId) -> Option<NodeId> {
        let successors = self.nodes.iter().filter(|it| it.1.replaces == Some(id));
        successors.map(|it| *it.0).max()
    }

    /// Returns the node that has the place of a node after all replacements. It can be that node.
    pub(crate) fn heir(&self, id: NodeId) -> NodeId {
        let line = successors(Some(id), |it| self.successor(*it));
        line.take(self.nodes.len() + 1).last().unwrap_or(id)
    }

    /// Returns the rack of a node, if it has one.
    pub(crate) fn rack(&self, id: NodeId) -> Option<&str> {
        Some(self.nodes.get(&id)?.rack.as_str()).filter(|it| !it.is_empty())
    }

    /// Returns the number of partitions that list a node, without that of the metadata.
    pub(crate) fn count_replicas(&self, id: NodeId) -> usize {
        let topics = self.topics().filter(|it| !it.is_cluster_metadata());
        topics
            .flat_map(|it| it.assignments.iter())
            .filter(|it| it.holds(id))
            .count()
    }

    pub(super) fn register_node(&mut self, node: &NodeRegistered) -> Result<(), ImageError> {
        let id = NodeId::new(node.node_id);
        if self.removed_nodes.contains(&id) {
            return Err(ImageError::NodeWasRemoved { node: id });
        }
        let directory_id = id_bytes(&node.directory_id, "NodeRegistered", "directory_id")?;
        let known = self.nodes.get(&id);
        let joins_late = || node.feature_level >= FIRST_FILLED && self.topics.len() > 1;
        let registered = RegisteredNode {
            address: node.address.clone(),
            kafka_address: node.kafka_address.clone(),
            directory_id,
            rack: node.rack.clone(),
            feature_level: node.feature_level,
            draining: known.is_some_and(|known| known.draining),
            grpc_listeners: node.grpc_listeners.clone(),
            kafka_listeners: node.kafka_listeners.clone(),
            replaces: (node.replaces > 0)
                .then(|| NodeId::new(node.replaces))
                .filter(|it| !self.removed_nodes.contains(it)),
            maintenance: known.is_some_and(|known| known.maintenance),
            filling: known.map_or_else(joins_late, |known| known.filling),
        };
        self.nodes.insert(id, registered);
        Ok(())
    }

    pub(super) fn drain_node(&mut self, node: NodeId) -> Result<(), ImageError> {
        let known = self.nodes.get_mut(&node);
        known.ok_or(ImageError::NoSuchNode { node })?.draining = true;
        Ok(())
    }

    pub(super) fn reinstate_node(&mut self, node: NodeId) -> Result<(), ImageError> {
        if let Some(known) = self.nodes.get_mut(&node) {
            (known.draining, known.filling) = (false, true);
            return Ok(());
        }
        self.returnable_nodes
            .remove(&node)
            .ok_or(ImageError::NoSuchNode { node })?;
        self.removed_nodes.remove(&node);
        Ok(())
    }

    pub(super) fn remove_node(&mut self, node: NodeId) -> Result<(), ImageError> {
        let state = self.node_state(node);
        // A voter can be lost before its registration has reached the survivors.
        if !self.removed_nodes.insert(node) {
            // A second removal makes the first one final.
            return self
                .returnable_nodes
                .remove(&node)
                .map(drop)
                .ok_or(ImageError::NoSuchNode { node });
        }
        let Some(known) = self.nodes.remove(&node) else {
            return Ok(());
        };
        if state == Some(NodeState::Replaced) && !known.draining {
            self.returnable_nodes.insert(node, known.directory_id);
        }
        for successor in self
            .nodes
            .values_mut()
            .filter(|it| it.replaces == Some(node))
        {
            successor.replaces = known.replaces;
        }
        Ok(())
    }

    pub(super) fn change_node_state(
        &mut self,
        changed: NodeStateChanged,
    ) -> Result<(), ImageError> {
        let node = NodeId::new(changed.node_id);
        let known = self
            .nodes
            .get_mut(&node)
            .ok_or(ImageError::NoSuchNode { node })?;
        known.maintenance = changed.maintenance.unwrap_or(known.maintenance);
        known.filling = changed.filling.unwrap_or(known.filling);
        Ok(())
    }
}
