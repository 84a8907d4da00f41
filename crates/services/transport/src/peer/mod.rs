//! The protocol between brokers: `proto/quipu/peer/v1`.
//!
//! Each node opens three streams to every other node: `control` for messages that must not wait
//! behind records, `data` for records, and `copies` for older records that a replica lacks. All
//! Raft groups share these links, and queued requests are sent together in one message. The node
//! that opened a stream sends requests on it and the other node answers, so two nodes share six
//! streams. A node opens more data links while one is not enough (see `width`).

mod append;
mod capacity;
mod connection;
mod convert;
mod dial;
mod frame;
mod hello;
mod inbound;
mod link;
mod links;
mod pings;
mod serve;
mod throttle;
mod width;

#[cfg(test)]
pub(crate) mod tests;

use std::{collections::HashMap, error::Error, fmt::Debug, sync::Arc};

use futures::future::BoxFuture;
use quipu_model::{LeaderEpoch, NodeId, PartitionKey};
use quipu_proto::peer::v1::{Request, request::Kind};
use quipu_replication::{Partition, Timing};
use quipu_storage::{Revision, Revisions};
use uuid::Uuid;

use crate::clock::ClusterClock;

pub use connection::{Io, Network};
pub use links::PeerLinks;
pub use serve::{PeerService, service};
pub use throttle::Throttle;

/// The order of its entries is the same in each process, so that a simulation can be repeated.
type QuickMap<K, V> = HashMap<K, V, foldhash::fast::FixedState>;

/// The approximate maximum size of a message, in bytes. A larger request is sent alone.
const TARGET_MESSAGE_BYTES: usize = 1 << 20;
/// The upper limit for the queued and unanswered requests of one link, in bytes, on any node.
const MAX_LINK_BYTES: usize = 64 << 20;
/// The maximum number of open calls per link.
const MAX_LINK_CALLS: usize = 1 << 16;
/// The overhead of a request and of each entry when requests are counted against `MAX_LINK_BYTES`.
const REQUEST_OVERHEAD_BYTES: usize = 256;
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// Returns the maximum size of the queued and unanswered requests of one link, in bytes.
/// `memory_bytes` is the memory of the node for requests in flight. The six links between two nodes
/// may use an eighth of it. The data links to a node count as one. A larger request is sent alone.
pub fn max_link_bytes(memory_bytes: usize) -> usize {
    (memory_bytes / 48).clamp(TARGET_MESSAGE_BYTES, MAX_LINK_BYTES)
}

/// The identity of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeIdentity {
    pub node: NodeId,
    /// The id of its data directory.
    pub directory_id: [u8; 16],
    /// `None` until the node knows its cluster.
    pub cluster_id: Option<Uuid>,
    /// The revisions of its data directory. `None` if a full disk has kept it from having any.
    pub revisions: Option<Arc<Revisions>>,
    /// The initial voters, in ascending order, while the node waits to form a cluster with them.
    /// Empty at all other times.
    pub forming_with: Vec<NodeId>,
    /// The level that the node registers. Releases up to 0.6 do not send it.
    pub feature_level: Option<u32>,
}

/// The reason why a node rejects another one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// One line that explains how to fix the problem.
    pub reason: String,
    /// The revision that the data directory of the rejected node lacks. `None` if the reason is not
    /// that the directory is an older copy of itself.
    pub missing_revision: Option<Revision>,
}

impl From<String> for Rejection {
    fn from(reason: String) -> Self {
        Self {
            reason,
            missing_revision: None,
        }
    }
}

/// The interface through which the links access the node that owns them.
pub trait Host: Debug + Send + Sync + 'static {
    /// Returns the current identity of this node.
    fn identity(&self) -> NodeIdentity;
    /// Returns the clock of this node. The links check it against the clocks of the other nodes.
    fn clock(&self) -> &ClusterClock;
    /// Returns the delays of this node. The links add those of the other nodes.
    fn timing(&self) -> &Timing;
    /// Called for each ping of another node. Returns whether this node is connected to it too.
    fn on_ping(&self, from: NodeId) -> bool;
    /// Called when a member of a cluster looks for the node `target` at this address, even if its
    /// hello is rejected.
    fn on_sought(&self, by: NodeId, cluster: Uuid, target: NodeId);
    /// Checks the identity of a node that connects to this one or accepts its connection. Stores
    /// the identity before the nodes exchange anything else.
    fn verify_peer(&self, peer: NodeIdentity) -> BoxFuture<'static, Result<(), Rejection>>;
    /// Returns the local replica of a partition.
    fn partition(&self, key: PartitionKey) -> Option<Partition>;
    /// Returns the rate limit for batches that this node sends to replicas that lack them.
    fn catch_up_throttle(&self) -> &Throttle;
    /// Returns the groups that this node leads.
    fn led_groups(&self) -> Vec<(PartitionKey, LeaderEpoch)>;
    /// Called when another node announces that it leads these groups.
    fn on_leaders_announced(&self, from: NodeId, led_groups: Vec<(PartitionKey, LeaderEpoch)>);
    /// Whether the disk of this node is too full for more records.
    fn is_disk_full(&self) -> bool;
    /// Called when another node announces whether its disk is full.
    fn on_disk_full_announced(&self, from: NodeId, full: bool);
    /// Called when the connection to another node is established or lost. A node is connected if
    /// its control and data links are. The caller holds a lock, so the host must not call the
    /// links.
    fn on_connection_changed(&self, node: NodeId, connected: bool);
    /// Called when the process of a connected node has ended: its address now refuses connections.
    fn on_process_exited(&self, node: NodeId);
    /// Waits until a node is removed from the cluster. Returns the reason to close its links.
    fn wait_for_removal(&self, node: NodeId) -> BoxFuture<'static, String>;
    /// Called when another node rejects the connection of this one.
    fn on_rejected(&self, by: NodeId, rejection: &Rejection);
}

/// Returns the size of a request as counted against `MAX_LINK_BYTES`. Both ends of a link must
/// compute the same value.
fn cost(request: &Request) -> usize {
    let entries = match &request.kind {
        Some(Kind::Append(append)) => &append.entries[..],
        Some(Kind::Snapshot(snapshot)) => {
            return REQUEST_OVERHEAD_BYTES + snapshot.members.len() + snapshot.manifest.len();
        }
        // Counts the expected response, which is larger than the request.
        Some(Kind::Copy(copy)) => return REQUEST_OVERHEAD_BYTES + copy.max_bytes as usize,
        _ => &[],
    };
    let bytes = entries
        .iter()
        .map(|entry| ENTRY_OVERHEAD_BYTES + entry.data.len());
    REQUEST_OVERHEAD_BYTES + bytes.sum::<usize>()
}

/// Formats an error and its causes in one line.
fn error_chain(error: &dyn Error) -> String {
    let mut line = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let cause_line = cause.to_string();
        // Some errors already include their cause.
        if !line.contains(&cause_line) {
            line = format!("{line}: {cause_line}");
        }
        next = cause.source();
    }
    line
}
