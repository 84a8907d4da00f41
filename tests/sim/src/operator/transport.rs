//! Sends the messages of Raft groups over the links of a process.

use std::{
    future::ready,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt, future::BoxFuture, stream::BoxStream};
use parking_lot::Mutex;
use quipu_model::{NodeId, PartitionKey};
use quipu_replication::{
    AppendRequest, AppendResponseStream, CopyResponse, Partition, Request, Response, Transport,
    TransportError, TransportFuture,
};
use tokio::time::{Instant, sleep_until, timeout};

use super::{
    links::{MachineLinks, Open},
    site::Site,
};
use crate::{
    mutants::Mutant,
    network::Link,
    transport::{MAX_IN_FLIGHT, end_when_silent, lend, receive},
};

#[derive(Debug)]
pub(super) struct LinkTransport {
    pub(super) site: Arc<Site>,
    pub(super) links: Arc<MachineLinks>,
    /// The time at which the catch-up rate allows more bytes.
    pub(super) paced_until: Mutex<Instant>,
}

/// The way to one replica.
#[derive(Clone)]
struct Route {
    node: NodeId,
    key: PartitionKey,
    link: Link,
    open: Weak<Open>,
}

fn failed(node: NodeId, reason: impl ToString) -> TransportError {
    TransportError {
        node,
        reason: reason.to_string(),
    }
}

impl Route {
    fn open(&self) -> Result<Arc<Open>, TransportError> {
        self.open
            .upgrade()
            .filter(|it| it.is_alive())
            .ok_or_else(|| failed(self.node, "the link is broken"))
    }

    fn replica(&self) -> Result<Partition, TransportError> {
        self.open()?
            .other
            .partition(self.key)
            .ok_or_else(|| failed(self.node, "it has no replica"))
    }

    async fn send(self, request: AppendRequest) -> Option<AppendRequest> {
        self.link.transmit_request().await;
        self.open().ok().map(|_| request)
    }

    async fn answer<T>(self, answer: Result<T, impl ToString>) -> Result<T, TransportError> {
        self.link.transmit_response().await;
        self.open()?;
        answer.map_err(|error| failed(self.node, error))
    }
}

impl LinkTransport {
    fn route(&self, node: NodeId, key: PartitionKey) -> Result<Route, TransportError> {
        let (link, open) = self
            .links
            .to(node)
            .ok_or_else(|| failed(node, "there is no link to it"))?;
        Ok(Route {
            node,
            key,
            link,
            open,
        })
    }
}

impl Transport for LinkTransport {
    fn append(
        &self,
        target: NodeId,
        key: PartitionKey,
        requests: BoxStream<'static, AppendRequest>,
        within: Duration,
    ) -> TransportFuture<'_, AppendResponseStream> {
        Box::pin(async move {
            let (route, unanswered) = (self.route(target, key)?, Arc::<AtomicU64>::default());
            // The rate limit can delay the first request, which does not count towards the timeout.
            let (first, rest) = requests.into_future().await;
            let requests = futures::stream::iter(first).chain(rest).boxed();
            let (replica, link) = match route.replica() {
                Ok(replica) => (replica, route.link.clone()),
                Err(error) => {
                    let _ = timeout(within, route.link.transmit_response()).await;
                    return Err(error);
                }
            };
            let (requests, owner) = lend(requests);
            let (out, sent) = (route.clone(), Arc::clone(&unanswered));
            let arriving = requests.map(move |request| {
                sent.fetch_add(1, Ordering::Relaxed);
                out.clone().send(request)
            });
            let arrived = arriving
                .buffered(MAX_IN_FLIGHT)
                .scan((), |(), request| ready(request));
            let answers = receive(replica, arrived.boxed()).map(move |answer| {
                let _lives_with_the_answers = &owner;
                route.clone().answer(answer)
            });
            Ok(end_when_silent(
                answers.buffered(MAX_IN_FLIGHT).boxed(),
                unanswered,
                within,
                link,
            ))
        })
    }

    fn has_answered(&self, node: NodeId, _: Duration) -> bool {
        let link = self.links.to(node);
        link.is_some_and(|(it, _)| it.network.are_connected(it.from, it.to))
    }

    fn pace_catch_up(&self, _: NodeId, bytes: usize, _: f64) -> BoxFuture<'static, ()> {
        let mut until = self.paced_until.lock();
        let turn = Instant::now().max(*until);
        *until = turn + Duration::from_secs_f64(bytes as f64 / self.site.catch_up_rate as f64);
        Box::pin(sleep_until(turn))
    }

    fn call(
        &self,
        target: NodeId,
        key: PartitionKey,
        request: Request,
        within: Duration,
    ) -> TransportFuture<'_, Response> {
        let calling = async move {
            let route = self.route(target, key)?;
            route.link.transmit_request().await;
            if self.site.mutant == Some(Mutant::LeavesOldCopy)
                && matches!(request, Request::Abstain(_))
            {
                return Err(failed(target, "the request is dropped"));
            }
            let is_new = matches!(&request, Request::Copy(copy) if copy.is_new);
            let response = route.replica()?.receive(request).await;
            if !is_new && let Ok(Response::Copy(CopyResponse::Batches { bytes, .. })) = &response {
                self.pace_catch_up(target, bytes.len(), 1.0).await;
            }
            route.answer(response).await
        };
        Box::pin(async move {
            timeout(within, calling)
                .await
                .map_err(|_| failed(target, "timed out"))?
        })
    }
}
