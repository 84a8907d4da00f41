//! A connection to a broker that adds the credentials and the cluster id to each call.
//!
//! Every response of a broker contains the id of its cluster. The client remembers the first one
//! and sends it with all later calls. If the address later leads to another cluster, because the
//! data was deleted or the address was reused, the broker rejects the call. Otherwise the
//! application would continue with offsets, groups and producer ids of a cluster that no longer
//! exists.

use std::{
    fmt,
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
};

use http::{HeaderValue, Request, Response, header::AUTHORIZATION};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tonic::{body::Body, transport::Channel};
use tower::{BoxError, Service, ServiceExt};

use crate::{
    connection_events::Reachability,
    credentials::Credentials,
    error::{CHALLENGE_HEADER, Error},
};

/// The header with the cluster id, in requests and responses.
const CLUSTER_ID: &str = "quipu-cluster-id";
/// The header of a node that is not the one to which the metadata gives the dialed address.
const WRONG_NODE: &str = "quipu-wrong-node";

/// The cluster id of a client. Empty until the first response of a broker.
pub(crate) type ClusterId = Arc<OnceLock<HeaderValue>>;

/// The connection to an address. It is replaced if it reaches the wrong node, because it would
/// never break by itself.
pub(crate) struct Line {
    channel: Mutex<Channel>,
    dial: Box<dyn Fn() -> Result<Channel, Error> + Send + Sync>,
    /// It drives each channel, whichever runtime makes the call.
    runtime: Handle,
    has_reached_wrong_node: AtomicBool,
}

impl Line {
    pub(crate) fn open(
        dial: impl Fn() -> Result<Channel, Error> + Send + Sync + 'static,
    ) -> Result<Arc<Self>, Error> {
        Ok(Arc::new(Self {
            channel: Mutex::new(dial()?),
            dial: Box::new(dial),
            runtime: Handle::current(),
            has_reached_wrong_node: AtomicBool::new(false),
        }))
    }

    pub(crate) fn has_reached_wrong_node(&self) -> bool {
        self.has_reached_wrong_node.load(Ordering::Relaxed)
    }

    /// The old connection closes when its calls have ended.
    fn replace(&self) -> Result<(), Error> {
        self.has_reached_wrong_node.store(true, Ordering::Relaxed);
        let _entered = self.runtime.enter();
        *self.channel.lock() = (self.dial)()?;
        Ok(())
    }
}

impl fmt::Debug for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Line").finish_non_exhaustive()
    }
}

#[derive(Clone, Debug)]
pub(crate) struct BrokerChannel {
    pub(crate) line: Arc<Line>,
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
        let channel = self.line.channel.lock().clone();
        let response = match &self.credentials {
            Some(credentials) => send_with(credentials, channel, request).await?,
            None => channel.oneshot(request).await?,
        };
        self.reachability.on_response(&self.address);
        if response.headers().contains_key(WRONG_NODE) {
            self.line.replace()?;
        }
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
