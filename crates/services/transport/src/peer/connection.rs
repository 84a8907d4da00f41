//! The HTTP/2 connection of a link. It uses hyper without tonic's channel, whose frames must each
//! be one buffer.

use std::{convert::Infallible, fmt::Debug, time::Duration};

use futures::{
    Stream, StreamExt,
    future::{BoxFuture, join},
};
use http::Uri;
use http_body::Frame;
use http_body_util::StreamBody;
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::body::Body;
use tower::BoxError;

use super::{
    error_chain,
    frame::{ChunkedBytes, Messages, StreamError, status_error},
};
use crate::connector::Connector;

/// The pings of HTTP/2 end a connection that has failed alone. On a narrow link, they wait behind
/// megabytes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(25);
const MAX_FRAME_BYTES: u32 = 1 << 20;

/// A connection to another node.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

/// The network to the other nodes. Tests and the simulator have one with virtual time.
pub trait Network: Debug + Send + Sync {
    /// Connects to a node. A refused connection must have an [`std::io::Error`] among its causes.
    fn socket(&self, uri: Uri, timeout: Duration) -> BoxFuture<'_, Result<Box<dyn Io>, BoxError>>;
}

impl Network for Connector {
    fn socket(&self, uri: Uri, timeout: Duration) -> BoxFuture<'_, Result<Box<dyn Io>, BoxError>> {
        Box::pin(async move {
            let stream = self.stream(uri, timeout).await?;
            Ok(Box::new(stream) as Box<dyn Io>)
        })
    }
}

/// Opens the stream of a link, and returns its answers. The connection ends with the stream.
pub(super) fn open(
    socket: Box<dyn Io>,
    uri: Uri,
    frames: impl Stream<Item = ChunkedBytes> + Send + 'static,
) -> BoxFuture<'static, Result<Messages, StreamError>> {
    let frames = frames.map(|it| Ok::<_, Infallible>(Frame::data(it)));
    call(socket, uri, StreamBody::new(frames.boxed()))
}

fn call<I: Io, B>(socket: I, uri: Uri, body: B) -> BoxFuture<'static, Result<Messages, StreamError>>
where
    B: http_body::Body<Data = ChunkedBytes, Error = Infallible> + Send + Unpin + 'static,
{
    Box::pin(async move {
        let request = http::Request::post(uri)
            .version(http::Version::HTTP_2)
            .header(http::header::CONTENT_TYPE, "application/grpc")
            .header(http::header::TE, "trailers")
            .body(body)
            .map_err(lost)?;
        let mut settings = http2::Builder::new(TokioExecutor::new());
        settings
            .timer(TokioTimer::new())
            .max_frame_size(MAX_FRAME_BYTES)
            .keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .keep_alive_while_idle(true);
        let handshake = settings.handshake::<_, B>(TokioIo::new(socket));
        let (mut sender, dispatching) = handshake.await.map_err(lost)?;
        // `dispatching` only starts requests, and ends with their sender.
        let asking = async move { sender.send_request(request).await };
        let (response, _) = join(asking, dispatching).await;
        answers(response.map_err(lost)?)
    })
}

fn answers(response: http::Response<Incoming>) -> Result<Messages, StreamError> {
    match (status_error(response.headers()), response.status()) {
        (Some(error), _) => Err(error),
        (None, http::StatusCode::OK) => Ok(Messages::new(Body::new(response.into_body()))),
        (None, status) => Err(StreamError::ConnectionLost(format!(
            "it answers with HTTP status {status}: is it a broker?"
        ))),
    }
}

fn lost(error: impl std::error::Error) -> StreamError {
    StreamError::ConnectionLost(error_chain(&error))
}
