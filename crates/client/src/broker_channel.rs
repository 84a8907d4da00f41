//! A connection to a broker that adds the credentials and the cluster id to each call.
//!
//! Every response of a broker contains the id of its cluster. The client remembers the first one
//! and sends it with all later calls. If the address later leads to another cluster, because the
//! data was deleted or the address was reused, the broker rejects the call. Otherwise the
//! application would continue with offsets, groups and producer ids of a cluster that no longer
//! exists.

use std::{
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
};

use http::{HeaderValue, Request, Response, header::AUTHORIZATION};
use tonic::{body::Body, transport::Channel};
use tower::{BoxError, Service, ServiceExt};

use crate::{
    connection_events::Reachability,
    credentials::Credentials,
    error::{CHALLENGE_HEADER, Error},
};

/// The header with the cluster id, in requests and responses.
const CLUSTER_ID: &str = "quipu-cluster-id";

/// The cluster id of a client. Empty until the first response of a broker.
pub(crate) type ClusterId = Arc<OnceLock<HeaderValue>>;

#[derive(Clone, Debug)]
pub(crate) struct BrokerChannel {
    pub(crate) channel: Channel,
    pub(crate) address: Arc<str>,
    pub(crate) reachability: Arc<Reachability>,
    pub(crate) cluster_id: ClusterId,
    pub(crate) credentials: Option<Credentials>,
}

impl BrokerChannel {
    pub(crate) async fn send(self, mut request: Request<Body>) -> Result<Response<Body>, BoxError> {
        if let Some(id) = self.cluster_id.get() {
            request.headers_mut().insert(CLUSTER_ID, id.clone());
        }
        let response = match &self.credentials {
            Some(credentials) => send_with(credentials, self.channel, request).await?,
            None => self.channel.oneshot(request).await?,
        };
        self.reachability.on_response(&self.address);
        if let Some(id) = response.headers().get(CLUSTER_ID) {
            self.cluster_id.get_or_init(|| id.clone());
        }
        Ok(response)
    }
}

async fn send_with(
    credentials: &Credentials,
    channel: Channel,
    mut request: Request<Body>,
) -> Result<Response<Body>, BoxError> {
    let authorization = credentials.authorization().await?;
    request
        .headers_mut()
        .insert(AUTHORIZATION, authorization.header.clone());
    let response = channel.oneshot(request).await?;
    if response.headers().contains_key(CHALLENGE_HEADER) {
        credentials.discard(&authorization);
        if authorization.may_be_outdated {
            return Err(Error::outdated_token().into());
        }
    }
    Ok(response)
}

impl Service<Request<Body>> for BrokerChannel {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, BoxError>> + Send>>;

    /// Each call waits for the channel itself, after it has its credentials.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.clone().send(request))
    }
}
