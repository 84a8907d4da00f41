//! The interface through which replicas reach other nodes. The broker implements it.

use std::{fmt, future::ready, time::Duration};

use futures::{future::BoxFuture, stream::BoxStream};
use quipu_model::{NodeId, PartitionKey};

use crate::protocol::messages::{AppendRequest, AppendResponse, Request, Response};

/// Smaller requests do not wait for the rate limit, so that they do not queue behind copies.
pub const MIN_PACED_BYTES: usize = 32 << 10;

/// A message that received no response.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the request to node {node} failed: {reason}")]
pub struct TransportError {
    /// The target node of the message.
    pub node: NodeId,
    /// The cause of the failure.
    pub reason: String,
}

/// A future that resolves to the response to a message.
pub type TransportFuture<'a, T> = BoxFuture<'a, Result<T, TransportError>>;
/// A follower's responses, in the order of the requests.
pub type AppendResponseStream = BoxStream<'static, Result<AppendResponse, TransportError>>;

/// Sends the messages of a group to other nodes.
///
/// Every call must return within its `timeout`, because a call that hangs blocks its group.
pub trait Transport: fmt::Debug + Send + Sync + 'static {
    /// Sends requests as they arrive, and returns the responses in the same order. If a follower
    /// accepts requests but does not respond for `timeout`, the stream ends with an error.
    ///
    /// Dropping the responses must drop `requests`.
    fn append(
        &self,
        target: NodeId,
        key: PartitionKey,
        requests: BoxStream<'static, AppendRequest>,
        timeout: Duration,
    ) -> TransportFuture<'_, AppendResponseStream>;

    /// Like [`Self::append`], while a request waits for a quorum. A transport that lets heartbeats
    /// wait for each other sends this one at once.
    fn append_urgently(
        &self,
        target: NodeId,
        key: PartitionKey,
        requests: BoxStream<'static, AppendRequest>,
        timeout: Duration,
    ) -> TransportFuture<'_, AppendResponseStream> {
        self.append(target, key, requests, timeout)
    }

    /// Waits until the rate limit for catch-up allows this node to send `bytes`. The disk that has
    /// them divides the limit by `slowdown`.
    fn pace_catch_up(
        &self,
        _target: NodeId,
        _bytes: usize,
        _slowdown: f64,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    /// Returns whether a node has answered a ping or a request of any group within some time.
    fn has_answered(&self, _node: NodeId, _within: Duration) -> bool {
        false
    }

    /// Sends a request to [`crate::Partition::receive`] of the target, and returns its response.
    fn call(
        &self,
        target: NodeId,
        key: PartitionKey,
        request: Request,
        timeout: Duration,
    ) -> TransportFuture<'_, Response>;
}

/// The transport of a node without peers. Every call fails.
#[derive(Clone, Copy, Debug)]
pub struct NoPeers;

fn no_peer<T: Send + 'static>(node: NodeId) -> TransportFuture<'static, T> {
    let reason = "this node has no peers".to_owned();
    Box::pin(ready(Err(TransportError { node, reason })))
}

impl Transport for NoPeers {
    fn append(
        &self,
        target: NodeId,
        _: PartitionKey,
        _: BoxStream<'static, AppendRequest>,
        _: Duration,
    ) -> TransportFuture<'_, AppendResponseStream> {
        no_peer(target)
    }

    fn call(
        &self,
        target: NodeId,
        _: PartitionKey,
        _: Request,
        _: Duration,
    ) -> TransportFuture<'_, Response> {
        no_peer(target)
    }
}
