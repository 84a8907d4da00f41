//! The listener through which a client has connected, and the addresses that belong to it.

use std::sync::Arc;

use quipu_metadata::{BrokerError, Metadata, NodeAddress, RegisteredNode};
use quipu_node::NodeDescription;
use quipu_transport::ListenerProtocol;

use super::BrokerApi;
use crate::config::ListenerConfig;

/// The listener of a client. The default has no name, and leaves all addresses as they are.
#[derive(Clone, Debug, Default)]
pub struct Listener(Option<Arc<Named>>);

#[derive(Debug)]
struct Named {
    name: String,
    protocol: Option<ListenerProtocol>,
    /// The first listener of a protocol also matches the first one of a node without its name.
    is_first: bool,
    metadata: Arc<Metadata>,
}

impl BrokerApi {
    /// Returns whether the metadata gives a gRPC address to another node, and not to this one.
    pub fn is_address_of_other_node(&self, address: &str) -> bool {
        let image = self.services.node.metadata.image();
        let has_it = |node: &RegisteredNode| {
            node.address == address || node.grpc_listeners.values().any(|it| it == address)
        };
        let own = image.nodes.get(&self.node());
        own.is_some_and(|it| !has_it(it)) && image.nodes.values().any(has_it)
    }
}

impl Listener {
    pub(super) fn new(config: &ListenerConfig, is_first: bool, metadata: Arc<Metadata>) -> Self {
        let (name, protocol) = (config.name.clone(), config.protocol);
        Self(Some(Arc::new(Named {
            name,
            protocol,
            is_first,
            metadata,
        })))
    }

    pub fn name(&self) -> Option<&str> {
        Some(&self.0.as_ref()?.name)
    }

    pub(super) fn protocol(&self) -> Option<ListenerProtocol> {
        self.0.as_ref()?.protocol
    }

    /// Returns the address at which gRPC clients of this listener reach a node, if it has one.
    pub fn grpc_address(&self, node: NodeAddress) -> Option<NodeAddress> {
        let Some(named) = self.0.as_ref().filter(|it| !it.is_first) else {
            return Some(node);
        };
        let image = named.metadata.image();
        let address = image
            .nodes
            .get(&node.id)?
            .grpc_listeners
            .get(&named.name)?
            .clone();
        Some(NodeAddress { address, ..node })
    }

    /// Replaces the address of the leader in an error by the one for gRPC clients of this listener.
    pub fn redirect(&self, error: BrokerError) -> BrokerError {
        BrokerError {
            leader: error.leader.and_then(|it| self.grpc_address(it)),
            ..error
        }
    }

    /// Replaces the addresses of a node. They are empty if the node lacks this listener.
    pub(super) fn describe(&self, node: &mut NodeDescription) {
        let Some(named) = &self.0 else { return };
        let grpc = self.grpc_address(node.address.clone());
        node.address.address = grpc.map(|it| it.address).unwrap_or_default();
        let image = named.metadata.image();
        let known = image.nodes.get(&node.address.id);
        match known.and_then(|it| it.kafka_listeners.get(&named.name)) {
            Some(address) => node.kafka_address.clone_from(address),
            None if named.is_first => {}
            None => node.kafka_address.clear(),
        }
    }
}
