//! Serves the HTTP/1 connections of a front.

use std::{future::poll_fn, io, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{
    HeaderValue, Request, Response,
    header::{CONNECTION, X_CONTENT_TYPE_OPTIONS},
};
use http_body_util::{BodyExt, Full};
use hyper::{
    body::{Body, Incoming},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use tokio::{sync::watch, time::timeout};

use crate::{progress::Progress, stream::Stream};

/// The size of a connection's buffer, which limits the URL and the headers of a request.
const MAX_HEAD_BYTES: usize = 32 << 10;
/// The maximum size of a body. Escaping can triple the size of a message or a schema of 1 MiB.
const MAX_BODY_BYTES: usize = 4 << 20;
/// The time in which a stopping node still answers the requests that have started.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

pub type HttpAnswer = BoxFuture<'static, http::Result<Response<Full<Bytes>>>>;

/// Answers the requests of one connection.
pub trait HttpHandler: Send + Sync {
    fn answer(self: Arc<Self>, request: Request<Incoming>) -> HttpAnswer;

    /// Whether the client should use another node.
    fn is_cut_off(&self) -> bool;
}

/// Serves requests until the client leaves, makes none for `idle_limit`, or the node stops.
pub fn serve_http(
    stream: Stream,
    handler: Arc<dyn HttpHandler>,
    idle_limit: Duration,
    stopping: BoxFuture<'static, ()>,
) -> BoxFuture<'static, io::Result<()>> {
    Box::pin(async move {
        let is_busy = watch::Sender::new(false);
        let service = service_fn(|request| async {
            is_busy.send_replace(true);
            let response = Arc::clone(&handler).answer(request).await;
            is_busy.send_replace(false);
            response.map(|mut response| {
                let headers = response.headers_mut();
                headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
                // A load balancer chooses another node only for a new connection.
                if handler.is_cut_off() {
                    headers.insert(CONNECTION, HeaderValue::from_static("close"));
                }
                response
            })
        });
        let mut connection = pin!(
            http1::Builder::new()
                .max_buf_size(MAX_HEAD_BYTES)
                .serve_connection(TokioIo::new(stream), service)
        );
        tokio::select! {
            served = &mut connection => return served.map_err(io::Error::other),
            () = stalled(is_busy.subscribe(), idle_limit) => {
                return Err(io::ErrorKind::TimedOut.into());
            }
            () = stopping => {}
        }
        connection.as_mut().graceful_shutdown();
        timeout(SHUTDOWN_TIMEOUT, connection)
            .await?
            .map_err(io::Error::other)
    })
}

/// Resolves when no request was in progress for `limit`. The client is then idle, sends its headers
/// too slowly, or does not read its response.
async fn stalled(mut is_busy: watch::Receiver<bool>, limit: Duration) {
    while timeout(limit, is_busy.changed()).await.is_ok() || *is_busy.borrow() {}
}

#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    #[error("the request exceeds 4 MiB: send less")]
    TooLarge,
    #[error("the body is incomplete: {0}")]
    Incomplete(hyper::Error),
    #[error("the body did not arrive in time: retry")]
    Late,
    #[error("the body has stopped arriving, and other clients need its memory: retry")]
    Stalled,
}

/// Reads a body within a time limit. Returns it with the permits that `reserve` has returned. A
/// body that stalls loses them as soon as its holder `exceeds_share`.
///
/// # Errors
/// Returns a [`BodyError`] or the error of `reserve`.
pub async fn read_body<P, E: From<BodyError>, F: Future<Output = Result<P, E>>>(
    mut body: Incoming,
    limit: Duration,
    reserve: impl Fn(usize) -> F,
    exceeds_share: impl Fn() -> bool,
) -> Result<(Vec<u8>, Vec<P>), E> {
    // A chunked body has no declared length.
    let length = body.size_hint().exact().unwrap_or(MAX_BODY_BYTES as u64);
    let length = usize::try_from(length)
        .ok()
        .filter(|it| *it <= MAX_BODY_BYTES)
        .ok_or(BodyError::TooLarge)?;
    let reading = async {
        let (mut bytes, mut permits) = (Vec::new(), Vec::new());
        let mut progress = Progress::default();
        loop {
            let stalled = poll_fn(|cx| progress.poll_stalled(cx, &exceeds_share));
            let frame = tokio::select! {
                biased;
                frame = body.frame() => frame,
                () = stalled, if !bytes.is_empty() => return Err(E::from(BodyError::Stalled)),
            };
            let Some(frame) = frame else { break };
            let data = frame
                .map_err(BodyError::Incomplete)?
                .into_data()
                .unwrap_or_default();
            if bytes.len() + data.len() > length {
                return Err(E::from(BodyError::TooLarge));
            }
            // A client can declare a length and send nothing, so memory is taken as bytes arrive.
            if bytes.len() + data.len() > bytes.capacity() {
                let capacity = (2 * (bytes.len() + data.len())).min(length);
                permits.push(reserve(capacity - bytes.capacity()).await?);
                bytes.reserve_exact(capacity - bytes.len());
                progress.restart();
            }
            progress.note_received(data.len());
            bytes.extend_from_slice(&data);
        }
        Ok((bytes, permits))
    };
    timeout(limit, reading).await.map_err(|_| BodyError::Late)?
}
