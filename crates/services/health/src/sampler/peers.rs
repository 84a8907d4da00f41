//! Calls the service `quipu.peer.v1.Lag` of other nodes.

use std::time::Duration;

use quipu_model::NodeId;
use quipu_node::PeerChannel;
use quipu_proto::peer::v1::lag_client::LagClient;
use tokio::time::{Instant, timeout_at};
use tonic::{Response, Status};

use super::Sampler;

/// The time limit of a call. Clients wait for measurements, so a silent node must not delay them.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_millis(800);

/// Returns an empty response if the node is unreachable or slow. The figures that depend on the
/// node are then missing.
pub(super) async fn ask<T: Default, F: Future<Output = Result<Response<T>, Status>>>(
    sampler: &Sampler,
    node: NodeId,
    call: impl FnOnce(LagClient<PeerChannel>) -> F,
) -> T {
    let address = sampler.node.node_addresses.address_of(node);
    let Some(address) = address.filter(|_| sampler.node.node_addresses.is_reachable(node)) else {
        return T::default();
    };
    let deadline = Instant::now() + CALL_TIMEOUT;
    let call = |channel| call(LagClient::new(channel));
    let calling = sampler.node.peers.call(&address, call, deadline);
    let response = timeout_at(deadline, calling).await;
    response.ok().and_then(Result::ok).unwrap_or_default()
}
