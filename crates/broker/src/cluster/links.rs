//! Tells the links which nodes exist.

use quipu_node::Node;
use quipu_transport::peer::PeerLinks;

/// Connects to all known nodes. Once this node is ready, also checks its clock against their
/// clocks. Until then, its copy of the metadata may lack nodes.
pub(crate) fn set_peers(node: &Node, links: &PeerLinks) {
    let others = node.node_addresses.for_links();
    if *node.ready.borrow() {
        node.clock.set_others(&others.keys().copied().collect());
    }
    links.set_peers(others);
}
