//! The one call of the service `Operations` that the fake broker answers.

use std::{
    convert::Infallible,
    future::{Ready, ready},
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, Full};
use tonic::{Status, body::Body, server::NamedService};

/// Reports that all topics are plain logs.
#[derive(Clone)]
pub(super) struct NoOwners;

impl NamedService for NoOwners {
    const NAME: &'static str = "quipu.v1.Operations";
}

impl tower::Service<Request<Body>> for NoOwners {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if !request.uri().path().ends_with("/ListTopicOwners") {
            return ready(Ok(Status::unimplemented("not needed").into_http()));
        }
        let mut trailers = HeaderMap::new();
        Status::ok("").add_header(&mut trailers).unwrap();
        let empty_message = Full::new(Bytes::from_static(&[0; 5]));
        let body = empty_message.with_trailers(ready(Some(Ok(trailers))));
        let response = Response::builder().header("content-type", "application/grpc");
        ready(Ok(response.body(Body::new(body)).unwrap()))
    }
}
