//! The gRPC service that accepts the links of other nodes.

use std::{
    collections::VecDeque,
    convert::Infallible,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use quipu_model::NodeId;
use quipu_proto::peer::v1::{Answers, Hello, Requests, peer_server};
use tokio::{task::AbortHandle, time::timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Status, body::Body, server::NamedService};
use tower::Service;
use uuid::Uuid;

use super::{
    Host, NodeIdentity, Rejection,
    dial::LINK_PATH,
    frame::{Messages, encode_answers, to_status},
    hello::{check_hello, new_hello},
    inbound::InboundLink,
};
use crate::connections::ConnectionPermit;

/// The maximum time until a new stream sends its first message, which identifies the node.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum time for which unanswered requests may keep the node from reading more.
const BACKPRESSURE_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates the gRPC service for the links of other nodes. It stops reading from a link with about
/// `max_link_bytes` of unanswered requests. Its streams end when `stop` is cancelled.
pub fn service(host: Arc<dyn Host>, stop: CancellationToken, max_link_bytes: usize) -> PeerService {
    PeerService {
        host,
        stop,
        max_link_bytes,
    }
}

/// The gRPC service `quipu.peer.v1.Peer`.
#[derive(Clone, Debug)]
pub struct PeerService {
    host: Arc<dyn Host>,
    stop: CancellationToken,
    max_link_bytes: usize,
}

impl NamedService for PeerService {
    const NAME: &'static str = peer_server::SERVICE_NAME;
}

impl Service<http::Request<Body>> for PeerService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let service = self.clone();
        async move {
            let answered = service.accept(request).await;
            Ok(answered.unwrap_or_else(Status::into_http))
        }
        .boxed()
    }
}

impl PeerService {
    async fn accept(self, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        if request.uri().path() != LINK_PATH {
            return Err(Status::unimplemented("the service has one method, Link"));
        }
        let (parts, body) = request.into_parts();
        let mut messages = Messages::starting_with_hello(body);
        let first = timeout(HELLO_TIMEOUT, messages.next::<Requests>()).await;
        let first = first
            .map_err(|_| Status::failed_precondition("no hello arrived in time"))?
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let first = first.unwrap_or_default();
        let own = self.host.identity();
        // A node that has rejoined has the address of its former id, and dials itself.
        let is_own = first.hello.as_ref().is_some_and(|hello| {
            hello.node_id == own.node.get()
                && hello.target_node_id != own.node.get()
                && hello.directory_id[..] == own.directory_id
        });
        let peer = verify(&*self.host, first.hello, &own)
            .await
            .map_err(|rejection| {
                tracing::debug!(error = %rejection.reason, "the link of another node was rejected");
                match is_own {
                    true => Status::already_exists(rejection.reason),
                    false => to_status(rejection),
                }
            })?;
        if let Some(permit) = parts.extensions.get::<Arc<ConnectionPermit>>() {
            permit.mark_as_peer()?;
        }
        let hello = Answers {
            // The identity may have changed during the check.
            hello: Some(new_hello(&self.host.identity(), peer)),
            time: first
                .time_asked
                .map(|asked| self.host.clock().answer(asked)),
            ..Answers::default()
        };
        let removal = self.host.wait_for_removal(peer);
        let inbound = InboundLink::new(peer, self.host, self.max_link_bytes);
        let reading = tokio::spawn(read(Arc::clone(&inbound), messages, removal));
        let stream = AnswerStream {
            pieces: encode_answers(&hello),
            inbound,
            reading: reading.abort_handle(),
            node: own.node,
            stop: self.stop,
            finished: false,
        };
        let frames = stream::unfold(stream, |mut stream| async {
            Some((Ok::<_, Status>(stream.frame().await?), stream))
        });
        let mut response = http::Response::new(Body::new(StreamBody::new(frames)));
        let grpc = http::HeaderValue::from_static("application/grpc");
        response
            .headers_mut()
            .insert(http::header::CONTENT_TYPE, grpc);
        Ok(response)
    }
}

/// Checks the identity of the node that opened a link, and returns its id.
async fn verify(
    host: &dyn Host,
    hello: Option<Hello>,
    own: &NodeIdentity,
) -> Result<NodeId, Rejection> {
    if let Some(hello) = &hello
        && let Some(Ok(cluster)) = hello.cluster_id.as_deref().map(Uuid::from_slice)
    {
        host.on_sought(
            NodeId::new(hello.node_id),
            cluster,
            NodeId::new(hello.target_node_id),
        );
    }
    let peer = check_hello(hello, own)?;
    let node = peer.node;
    host.verify_peer(peer).await?;
    Ok(node)
}

/// The response stream of a link. It is dropped with the connection.
#[derive(Debug)]
struct AnswerStream {
    /// The rest of the current message.
    pieces: VecDeque<Bytes>,
    inbound: Arc<InboundLink>,
    reading: AbortHandle,
    node: NodeId,
    stop: CancellationToken,
    finished: bool,
}

impl AnswerStream {
    async fn frame(&mut self) -> Option<Frame<Bytes>> {
        if self.finished {
            return None;
        }
        if let Some(piece) = self.pieces.pop_front() {
            return Some(Frame::data(piece));
        }
        let node = self.node;
        let status = tokio::select! {
            () = self.stop.cancelled() => {
                Status::unavailable(format!("node {node} is shutting down"))
            }
            answers = self.inbound.answers() => match answers {
                Ok(answers) => {
                    self.pieces = encode_answers(&answers);
                    return self.pieces.pop_front().map(Frame::data);
                }
                Err(status) => status,
            },
        };
        self.finished = true;
        self.inbound.end(Status::ok(""));
        let mut trailers = http::HeaderMap::new();
        // If the message is not valid in a header, the trailers have no status. The peer treats
        // that as an error too.
        drop(status.add_header(&mut trailers));
        Some(Frame::trailers(trailers))
    }
}

impl Drop for AnswerStream {
    fn drop(&mut self) {
        self.reading.abort();
        self.inbound.end(Status::ok(""));
    }
}

/// Handles requests until the peer ends the stream, violates the protocol, or is removed from the
/// cluster.
async fn read(inbound: Arc<InboundLink>, messages: Messages, removal: BoxFuture<'static, String>) {
    let status = tokio::select! {
        status = handle_requests(&inbound, messages) => status,
        reason = removal => Status::permission_denied(reason),
    };
    tracing::debug!(node = %inbound.from, %status, "the link of another node ended");
    inbound.end(status);
}

async fn handle_requests(inbound: &Arc<InboundLink>, mut messages: Messages) -> Status {
    loop {
        if timeout(BACKPRESSURE_TIMEOUT, inbound.wait_for_capacity())
            .await
            .is_err()
        {
            break Status::resource_exhausted(format!(
                "requests are not answered within {BACKPRESSURE_TIMEOUT:?}, and there is no memory for more"
            ));
        }
        match messages.next::<Requests>().await {
            Ok(Some(requests)) => {
                if let Err(reason) = inbound.handle_requests(requests) {
                    break Status::invalid_argument(reason);
                }
            }
            Ok(None) => break Status::ok(""),
            Err(error) => break Status::invalid_argument(error.to_string()),
        }
    }
}
