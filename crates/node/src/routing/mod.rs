//! Finds other nodes: their addresses, and the partitions that they lead.

mod connect;
mod connections;
mod leaders;
mod node_addresses;

pub(crate) use connect::connect;
pub(crate) use connections::PeerConnections;
pub(crate) use leaders::LeaderTable;
pub(crate) use node_addresses::NodeAddresses;
