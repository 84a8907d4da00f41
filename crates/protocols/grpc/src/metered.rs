//! Applies the quota for requests. A stream does its work while its response is read, so the
//! response counts too.

use std::{
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http::Response;
use http_body::{Frame, SizeHint};
use quipu_broker::api::RequestMeter;
use tokio::time::{Sleep, sleep};
use tonic::{Status, body::Body};

/// Delays a call by the throttle time of its client, and charges its work.
pub(crate) async fn call(
    meter: RequestMeter,
    mut call: BoxFuture<'static, Result<Response<Body>, Infallible>>,
) -> Result<Response<Body>, Infallible> {
    let throttle_time = meter.throttle_time();
    if !throttle_time.is_zero() {
        sleep(throttle_time).await;
    }
    let response = meter.run(call.as_mut()).await?;
    Ok(response.map(|body| {
        Body::new(MeteredBody {
            body,
            meter,
            pause: None,
            is_stream: false,
        })
    }))
}

struct MeteredBody {
    body: Body,
    meter: RequestMeter,
    pause: Option<Pin<Box<Sleep>>>,
    /// Whether a message was sent. A single response is not delayed, because its work is done.
    is_stream: bool,
}

impl http_body::Body for MeteredBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self {
            body,
            meter,
            pause,
            is_stream,
        } = &mut *self;
        if let Some(pause) = pause {
            ready!(pause.poll_unpin(cx));
        }
        let frame = ready!(meter.measure(|| Pin::new(body).poll_frame(cx)));
        let is_message = matches!(&frame, Some(Ok(frame)) if frame.is_data());
        let wait = meter.throttle_time();
        *pause = (is_message && *is_stream && !wait.is_zero()).then(|| Box::pin(sleep(wait)));
        *is_stream = true;
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
