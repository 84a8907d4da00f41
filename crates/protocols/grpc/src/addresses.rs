//! Replaces the addresses of nodes in responses by those of the client's listener.

use http::{HeaderMap, Response};
use http_body_util::BodyExt;
use quipu_broker::{BrokerError, NodeAddress, Reason, api::Listener};
use quipu_model::NodeId;
use quipu_proto::v1;
use quipu_transport::{error_status, status_error};
use tonic::{Status, body::Body};

/// Returns `None` if the node lacks the listener.
pub(crate) fn node(listener: &Listener, node: v1::Node) -> Option<v1::Node> {
    let (id, address) = (NodeId::new(node.id), node.address);
    Some(listener.grpc_address(NodeAddress { id, address })?.into())
}

pub(crate) fn coordinator(listener: &Listener, node: NodeAddress) -> Result<v1::Node, BrokerError> {
    let id = node.id;
    listener.grpc_address(node).map(Into::into).ok_or_else(|| {
        let name = listener.name().unwrap_or_default();
        let message = format!(
            "node {id} coordinates the group, but has no listener {name}: add it to that node"
        );
        BrokerError::new(Reason::NotCoordinator, message)
    })
}

pub(crate) fn in_error(listener: &Listener, error: &mut v1::Error) {
    error.leader = error.leader.take().and_then(|it| node(listener, it));
}

/// Replaces the leader in the status of a call, which is in its headers or its trailers.
pub(crate) fn in_status(listener: Listener, mut response: Response<Body>) -> Response<Body> {
    if listener.name().is_none() {
        return response;
    }
    in_headers(&listener, response.headers_mut());
    response.map(|body| match http_body::Body::is_end_stream(&body) {
        // A status in the headers must end the call with them.
        true => body,
        false => Body::new(body.map_frame(move |mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                in_headers(&listener, trailers);
            }
            frame
        })),
    })
}

fn in_headers(listener: &Listener, headers: &mut HeaderMap) {
    if let Some(status) = Status::from_header_map(headers)
        && let Some(mut error) = status_error(&status).filter(|it| it.leader.is_some())
    {
        in_error(listener, &mut error);
        // This cannot fail, because the message was in a header before.
        let _ = error_status(status.code(), &error).add_header(headers);
    }
}
