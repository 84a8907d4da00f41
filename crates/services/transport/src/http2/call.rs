//! Connects the stream of one call to its service.

use std::{
    convert::Infallible,
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use h2::{Reason, RecvStream, SendStream, server::SendResponse};
use http::Response;
use http_body::{Body as _, Frame};
use http_body_util::BodyExt;
use tonic::{Status, body::Body};

use super::window::Flow;

/// The body of a request. The client may send as many further bytes as the service has taken.
#[derive(Debug)]
pub(super) struct RequestBody {
    stream: RecvStream,
    flow: Arc<Flow>,
}

impl RequestBody {
    pub(super) fn new(stream: RecvStream, flow: Arc<Flow>) -> Self {
        Self { stream, flow }
    }
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(match ready!(self.stream.poll_data(cx)) {
            Some(Ok(data)) => {
                // The release wakes the connection, which then adjusts its window by the count.
                self.flow.note_taken(data.len());
                let released = self.stream.flow_control().release_capacity(data.len());
                Some(released.map(|()| Frame::data(data)).map_err(Status::from))
            }
            Some(Err(error)) if error.reason() != Some(Reason::NO_ERROR) => Some(Err(error.into())),
            Some(Err(_)) | None => None,
        })
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }
}

/// Sends the response of a call. The work ends at once if the client resets the stream.
pub(super) async fn respond(
    response: impl Future<Output = Result<Response<Body>, Infallible>>,
    mut sender: SendResponse<Bytes>,
) -> Result<(), h2::Error> {
    let Ok(response) = tokio::select! {
        biased;
        response = response => response,
        reset = poll_fn(|cx| sender.poll_reset(cx)) => return reset.map(drop),
    };
    let (head, mut body) = response.into_parts();
    let mut has_ended = body.is_end_stream();
    let mut stream = sender.send_response(Response::from_parts(head, ()), has_ended)?;
    while !has_ended {
        let frame = tokio::select! {
            biased;
            reset = poll_fn(|cx| stream.poll_reset(cx)) => return reset.map(drop),
            frame = body.frame() => frame,
        };
        // h2 resets a stream that is dropped before its end.
        let Ok(frame) = frame.transpose() else { break };
        let Some(frame) = frame else {
            return stream.send_data(Bytes::new(), true);
        };
        match frame.into_data() {
            Ok(data) => {
                wait_for_capacity(&mut stream).await?;
                has_ended = body.is_end_stream();
                stream.send_data(data, has_ended)?;
            }
            Err(frame) => return stream.send_trailers(frame.into_trailers().unwrap_or_default()),
        }
    }
    Ok(())
}

/// Waits until the client takes further bytes, because h2 would buffer any amount. It asks for one
/// byte, and only with data at hand, so that a waiting stream keeps no capacity from the others.
async fn wait_for_capacity(stream: &mut SendStream<Bytes>) -> Result<(), h2::Error> {
    stream.reserve_capacity(1);
    while stream.capacity() == 0 {
        let capacity = poll_fn(|cx| stream.poll_capacity(cx)).await;
        capacity.ok_or(Reason::CANCEL)??;
    }
    Ok(())
}
