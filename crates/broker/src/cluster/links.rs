//! The links to the other nodes, as the rest of a node uses them.

use std::{collections::HashMap, fmt::Debug};

use futures::future::BoxFuture;
use quipu_model::{LeaderEpoch, NodeId, PartitionKey};
use quipu_node::Node;
use quipu_transport::peer::PeerLinks;

/// The methods are those of [`PeerLinks`]. The simulator has its own implementation.
pub trait Links: Debug + Send + Sync {
    fn set_peers(&self, peers: HashMap<NodeId, String>);
    fn announce(&self, led_groups: Vec<(PartitionKey, LeaderEpoch)>);
    fn announce_disk_full(&self, full: bool);
    fn exchange_hellos(&self);
    fn shutdown(&self) -> BoxFuture<'_, ()>;
}

impl Links for PeerLinks {
    fn set_peers(&self, peers: HashMap<NodeId, String>) {
        self.set_peers(peers);
    }

    fn announce(&self, led_groups: Vec<(PartitionKey, LeaderEpoch)>) {
        self.announce(led_groups);
    }

    fn announce_disk_full(&self, full: bool) {
        self.announce_disk_full(full);
    }

    fn exchange_hellos(&self) {
        self.exchange_hellos();
    }

    fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.shutdown())
    }
}

/// Connects to all known nodes. Once this node is ready, also checks its clock against their
/// clocks. Until then, its copy of the metadata may lack nodes.
pub(crate) fn set_peers(node: &Node, links: &dyn Links) {
    let others = node.node_addresses.for_links();
    if *node.ready.borrow() {
        node.clock.set_others(&others.keys().copied().collect());
    }
    links.set_peers(others);
}
