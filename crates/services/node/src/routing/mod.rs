//! Finds other nodes: their addresses, and the partitions that they lead.

mod connect;
mod connections;
mod leaders;
mod node_addresses;

pub use connect::{Dialer, PeerChannel};
pub use connections::PeerConnections;
pub use leaders::LeaderTable;
pub use node_addresses::NodeAddresses;
