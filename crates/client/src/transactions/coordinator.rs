//! Calls to the coordinator of a transactional id.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use quipu_proto::v1::{DescribeTransactionRequest, Node};
use rand::seq::IndexedRandom;
use tokio::time::{Instant, sleep};

use crate::{
    Result,
    cluster::Cluster,
    error::Error,
    leaders::LEADER_SILENCE_TIMEOUT,
    retry::{Attempt, retry_with_backoff},
    rpc::{self, Call, EncodedCall},
};

/// The maximum delay between two attempts. It is short because open transactions block consumers.
const MAX_BACKOFF: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Coordinator {
    cluster: Arc<Cluster>,
    id: String,
    /// The node to try first: the one that accepted the last call.
    address: Option<String>,
}

impl Coordinator {
    /// Starts at one of `nodes`. A configured address could be an alias of the coordinator, which
    /// would then seem to be its own successor.
    pub(super) fn new(cluster: Arc<Cluster>, id: &str, nodes: &[Node]) -> Self {
        cluster.add_discovered(nodes.iter().map(|node| node.address.as_str()));
        Self {
            cluster,
            id: id.to_owned(),
            address: nodes.first().map(|node| node.address.clone()),
        }
    }

    pub(super) fn address(&self) -> Option<&str> {
        self.address.as_deref()
    }

    /// Calls the coordinator, and repeats the call until the request timeout while `should_retry`
    /// accepts its errors.
    pub(super) async fn call<R>(
        &mut self,
        should_retry: fn(&Error) -> bool,
        call: &Call<R>,
    ) -> Result<R> {
        call.decode(self.send(should_retry, call.encoded()).await?)
    }

    fn send<'a>(
        &'a mut self,
        should_retry: fn(&Error) -> bool,
        call: &'a EncodedCall,
    ) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            let this = &*self;
            let once = |attempt: Attempt| async move {
                let address = this.choose_node(&attempt);
                let response = tokio::select! {
                    biased;
                    response = this.cluster.send_to(&address, attempt.deadline, call) => response,
                    successor = this.await_successor(&address) => {
                        Err(Error::leader_replaced(&address, successor))
                    }
                };
                Ok((response?, address))
            };
            let time = self.cluster.request_timeout();
            let (response, address) =
                retry_with_backoff(time, MAX_BACKOFF, should_retry, once).await?;
            self.address = Some(address);
            Ok(response)
        })
    }

    fn choose_node(&self, attempt: &Attempt) -> String {
        let known = self.address().filter(|_| attempt.number == 0);
        if let Some(address) = attempt.leader().or(known) {
            return address.to_owned();
        }
        // Every broker redirects to the coordinator.
        let brokers = self.cluster.brokers();
        brokers
            .choose(&mut rand::rng())
            .cloned()
            .unwrap_or_default()
    }

    /// Waits until a broker names another coordinator than the node that does not respond.
    async fn await_successor(&self, silent: &str) -> Box<str> {
        sleep(LEADER_SILENCE_TIMEOUT).await;
        loop {
            let mut queries = FuturesUnordered::new();
            for (_, address) in self.cluster.brokers_to_try() {
                if address != silent {
                    queries.push(self.redirection_at(address));
                }
            }
            while let Some(named) = queries.next().await {
                if let Some(successor) = named.filter(|named| **named != *silent) {
                    return successor;
                }
            }
            sleep(MAX_BACKOFF).await;
        }
    }

    async fn redirection_at(&self, address: String) -> Option<Box<str>> {
        let request = DescribeTransactionRequest {
            transactional_id: self.id.clone(),
        };
        let call = rpc::transactions::DESCRIBE.with(&request);
        let deadline = Instant::now() + LEADER_SILENCE_TIMEOUT;
        let error = self
            .cluster
            .call_at(&address, deadline, &call)
            .await
            .err()?;
        error.leader().map(Box::from)
    }
}
