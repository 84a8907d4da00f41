//! The addresses of the other nodes.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

use parking_lot::Mutex;
use quipu_metadata::{Metadata, NodeAddress, QuorumLost};
use quipu_model::NodeId;
use tokio::sync::watch;

/// The addresses of all nodes. A node's registered address replaces the one from the configuration.
#[derive(Debug)]
pub struct NodeAddresses {
    node: NodeId,
    configured: HashMap<NodeId, String>,
    /// The addresses from the unapplied metadata and from other nodes.
    learned: Mutex<HashMap<NodeId, String>>,
    /// The links that use another address than the registered one.
    detours: Mutex<HashMap<NodeId, String>>,
    metadata: Arc<Metadata>,
    connected_nodes: watch::Receiver<HashSet<NodeId>>,
    rejected_nodes: watch::Receiver<BTreeMap<NodeId, String>>,
}

impl NodeAddresses {
    /// Creates the table for node `node`. `configured` contains the addresses of the metadata
    /// voters, `connected_nodes` the nodes that this node is connected to, and `rejected_nodes`
    /// those that it rejects because of their data directory.
    pub fn new(
        node: NodeId,
        configured: &[NodeAddress],
        metadata: Arc<Metadata>,
        connected_nodes: watch::Receiver<HashSet<NodeId>>,
        rejected_nodes: watch::Receiver<BTreeMap<NodeId, String>>,
    ) -> Self {
        let configured = configured
            .iter()
            .map(|node| (node.id, node.address.clone()));
        Self {
            node,
            configured: configured.collect(),
            learned: Mutex::default(),
            detours: Mutex::default(),
            metadata,
            connected_nodes,
            rejected_nodes,
        }
    }

    /// Returns whether this node is connected to `node`. A node always reaches itself.
    pub fn is_reachable(&self, node: NodeId) -> bool {
        node == self.node || self.connected_nodes.borrow().contains(&node)
    }

    /// Returns the unreachable voters if this node cannot reach a quorum of `voters`.
    pub fn lost_quorum(&self, voters: &[NodeId]) -> Option<QuorumLost> {
        let lost = QuorumLost::check(voters, |node| {
            (!self.is_reachable(node)).then(|| self.address_or_empty(node))
        })?;
        let rejected_nodes = self.rejected_nodes.borrow();
        Some(lost.with_rejected(|node| rejected_nodes.contains_key(&node)))
    }

    /// Returns the reason why this node rejects another one because of its data directory.
    pub fn rejection(&self, node: NodeId) -> Option<String> {
        self.rejected_nodes.borrow().get(&node).cloned()
    }

    /// Extends a message about missing nodes with this node's reasons for rejecting cluster
    /// members.
    pub fn with_rejections(&self, message: &str) -> String {
        let image = self.metadata.image();
        let rejected_nodes = self.rejected_nodes.borrow();
        let members = rejected_nodes
            .iter()
            .filter(|(node, _)| !image.removed_nodes.contains(node));
        let reasons = members.map(|(_, reason)| reason.as_str());
        let parts: Vec<_> = [message].into_iter().chain(reasons).collect();
        parts.join("; ")
    }

    /// Returns the address of a node, if it is known.
    pub fn address_of(&self, id: NodeId) -> Option<NodeAddress> {
        let image = self.metadata.image();
        let address = match image.nodes.get(&id) {
            Some(registered) => registered.address.clone(),
            None => self
                .learned
                .lock()
                .get(&id)
                .or(self.configured.get(&id))?
                .clone(),
        };
        Some(NodeAddress { id, address })
    }

    /// Returns a node with its address, which is empty if it is unknown.
    pub fn address_or_empty(&self, id: NodeId) -> NodeAddress {
        let address = String::new();
        self.address_of(id).unwrap_or(NodeAddress { id, address })
    }

    /// Returns the addresses of all nodes except this one.
    pub fn others(&self) -> HashMap<NodeId, String> {
        let image = self.metadata.image();
        let mut others = self.configured.clone();
        others.retain(|node, _| !image.removed_nodes.contains(node));
        // Other nodes can know that a replaced node has returned.
        others.extend(self.learned.lock().clone());
        others.retain(|node, _| !image.is_removed_for_good(*node));
        let registered = image.nodes.iter();
        others.extend(registered.map(|(node, known)| (*node, known.address.clone())));
        others.remove(&self.node);
        others
    }

    /// Returns the addresses for the links to all other nodes.
    pub fn for_links(&self) -> HashMap<NodeId, String> {
        let mut others = self.others();
        for (node, detour) in &*self.detours.lock() {
            if let Some(address) = others.get_mut(node) {
                address.clone_from(detour);
            }
        }
        others
    }

    /// Replaces the addresses that the image may not have yet.
    pub fn set_learned(&self, addresses: HashMap<NodeId, String>) {
        *self.learned.lock() = addresses;
    }

    /// Returns the addresses of the last call of [`Self::set_learned`].
    pub fn learned(&self) -> HashMap<NodeId, String> {
        self.learned.lock().clone()
    }

    /// Returns the address that the link to a node uses.
    pub fn link_address(&self, id: NodeId) -> Option<NodeAddress> {
        let detour = self.detours.lock().get(&id).cloned();
        detour
            .map(|address| NodeAddress { id, address })
            .or_else(|| self.address_of(id))
    }

    /// Directs the links that are down to the addresses at which their nodes were found. If all
    /// nodes have moved, none can register its new address until they have found each other.
    pub fn take_detours(&self, mut found: HashMap<NodeId, String>) {
        found.retain(|node, _| !self.is_reachable(*node));
        let (usual, mut detours) = (self.others(), self.detours.lock());
        for (node, address) in found {
            match usual.get(&node) == Some(&address) {
                true => detours.remove(&node),
                false => detours.insert(node, address),
            };
        }
    }

    /// Directs the links that are down to the registered addresses.
    pub fn end_broken_detours(&self) {
        let connected = self.connected_nodes.borrow().clone();
        self.detours
            .lock()
            .retain(|node, _| connected.contains(node));
    }
}
