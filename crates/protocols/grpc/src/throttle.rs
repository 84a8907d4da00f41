//! Quotas and memory accounting of the services for records. If a client exceeds its quota, the
//! broker delays reading the body of the client's next request. The memory of a response is
//! released when the response was written to the socket.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body::{Frame, SizeHint};
use quipu_broker::api::{BrokerApi, MemoryPermit, Session, Traffic};
use tokio::time::sleep;
use tonic::{Status, body::Body, server::NamedService};
use tower::Service;

use crate::{fetch_body, produce_body};

/// Returns the quota that delays a call. Fetch streams are delayed between their messages instead.
fn traffic(path: &str) -> Option<Traffic> {
    match path {
        "/quipu.v1.Log/Produce" | "/quipu.v1.Log/ProduceStream" => Some(Traffic::Produce),
        "/quipu.v1.Log/Fetch" | "/quipu.v1.Log/FetchRecords" => Some(Traffic::Fetch),
        "/quipu.v1.Records/ReadKey" | "/quipu.v1.Records/ReadKeys" => Some(Traffic::Fetch),
        "/quipu.v1.Records/AppendToKeys" => Some(Traffic::Produce),
        "/quipu.v1.Records/Append" | "/quipu.v1.Records/AppendToKey" => Some(Traffic::Produce),
        "/quipu.v1.Records/Read" | "/quipu.v1.Records/Poll" => Some(Traffic::Fetch),
        _ => None,
    }
}

/// The memory permits of a response, which are passed in the extensions of the response.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResponseMemory(Arc<parking_lot::Mutex<Vec<MemoryPermit>>>);

impl ResponseMemory {
    pub(crate) fn add(&self, permit: MemoryPermit) {
        self.0.lock().push(permit);
    }
}

impl From<MemoryPermit> for ResponseMemory {
    fn from(permit: MemoryPermit) -> Self {
        Self(Arc::new(vec![permit].into()))
    }
}

/// A response body whose bytes hold the memory permit.
#[derive(Debug)]
struct TrackedBody {
    body: Body,
    memory: ResponseMemory,
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let track = |bytes| fetch_body::holding(bytes, self.memory.clone());
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(track))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

fn track_response_memory(mut response: Response<Body>) -> Response<Body> {
    match response.extensions_mut().remove::<ResponseMemory>() {
        None => response,
        Some(memory) => response.map(|body| Body::new(TrackedBody { body, memory })),
    }
}

/// Wraps a service for records and enforces quotas and memory accounting.
#[derive(Clone, Debug)]
pub(crate) struct ThrottledService<S> {
    pub(crate) api: BrokerApi,
    pub(crate) service: S,
}

impl<S: NamedService> NamedService for ThrottledService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for ThrottledService<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        produce_body::divert(&mut request);
        let traffic = traffic(request.uri().path());
        let session = request.extensions().get::<Arc<Session>>();
        let throttle_time = session
            .zip(traffic)
            .map_or(Duration::ZERO, |(session, traffic)| {
                session.records().throttle_time(traffic)
            });
        // `poll_ready` was called on the original service, so the original must handle this call.
        // The clone takes its place.
        let copy = self.service.clone();
        let mut service = std::mem::replace(&mut self.service, copy);
        let stop = self.api.stopping();
        Box::pin(async move {
            if !throttle_time.is_zero() {
                tokio::select! {
                    () = sleep(throttle_time) => {}
                    () = stop => {}
                }
            }
            let response = service.call(request).await?;
            Ok(track_response_memory(fetch_body::install(response)))
        })
    }
}
