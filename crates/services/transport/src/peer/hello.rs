//! The first message in each direction, which identifies the nodes.

use std::sync::Arc;

use bytes::Bytes;
use quipu_model::NodeId;
use quipu_proto::peer::v1::{self, Hello};
use quipu_storage::Revisions;
use uuid::Uuid;

use super::NodeIdentity;

/// The version of the protocol between brokers. Increase it for changes that older nodes cannot
/// handle.
const PROTOCOL_VERSION: u32 = 1;

pub(super) fn new_hello(own: &NodeIdentity, target: NodeId) -> Hello {
    Hello {
        version: PROTOCOL_VERSION,
        node_id: own.node.get(),
        target_node_id: target.get(),
        directory_id: Bytes::copy_from_slice(&own.directory_id),
        cluster_id: own
            .cluster_id
            .map(|id| Bytes::copy_from_slice(id.as_bytes())),
        revisions: own.revisions.as_deref().map(|revisions| v1::Revisions {
            newest: revisions.newest().number,
            ids: revisions.ids().to_vec(),
        }),
        forming_with: own.forming_with.iter().map(|node| node.get()).collect(),
        feature_level: own.feature_level,
    }
}

/// Validates the hello of another node and returns the node's identity.
///
/// # Errors
/// Returns a one-line message that explains how to fix the problem.
pub(super) fn check_hello(
    hello: Option<Hello>,
    own: &NodeIdentity,
) -> Result<NodeIdentity, String> {
    let hello = hello.ok_or("its first message is not a hello: is it a broker?")?;
    let (node, here) = (NodeId::new(hello.node_id), own.node);
    if hello.version != PROTOCOL_VERSION {
        let version = hello.version;
        return Err(format!(
            "node {node} uses version {version} of the protocol between brokers, but node {here} uses version {PROTOCOL_VERSION}: upgrade the older one"
        ));
    }
    if hello.target_node_id != here.get() {
        let meant = hello.target_node_id;
        if node == here {
            return Err(format!(
                "the address of node {meant} leads back to this node"
            ));
        }
        return Err(format!(
            "this is node {here}, but node {node} looks for node {meant} at this address: unless node {here} has taken its place, correct the address of node {meant}"
        ));
    }
    if node == here {
        return Err(format!(
            "two nodes have the id {here}: stop the one that was started by mistake, and correct its --node-id"
        ));
    }
    let cluster_id = hello.cluster_id.as_deref().map(Uuid::from_slice);
    let (Ok(directory_id), Ok(cluster_id)) = (
        <[u8; 16]>::try_from(&hello.directory_id[..]),
        cluster_id.transpose(),
    ) else {
        return Err(format!(
            "node {node} sent a data directory id or cluster id that does not have 16 bytes"
        ));
    };
    if let (Some(theirs), Some(ours)) = (cluster_id, own.cluster_id)
        && theirs != ours
    {
        return Err(format!(
            "node {node} belongs to another cluster: its cluster id is {theirs}, but that of node {here} is {ours}; correct the addresses, or mount the right data directory"
        ));
    }
    let revisions = hello.revisions.map(|revisions| {
        Revisions::new(revisions.newest, revisions.ids).ok_or_else(|| {
            format!("node {node} sent an invalid history of its data directory: is it a broker?")
        })
    });
    Ok(NodeIdentity {
        node,
        directory_id,
        cluster_id,
        revisions: revisions.transpose()?.map(Arc::new),
        forming_with: hello.forming_with.into_iter().map(NodeId::new).collect(),
        feature_level: hello.feature_level,
    })
}
