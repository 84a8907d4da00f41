//! Reads and changes the topology through its coordinator, and keeps this node's copy current.

use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use quipu_metadata::{AMQP_LEVEL, BrokerError, Reason};
use quipu_proto::peer::v1::{
    CreateAmqpTopic, RefreshRequest, TopologyChange, TopologyRequest, TopologyResponse,
    change_request::Change, exchanges_client::ExchangesClient,
};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::{
    error::{ExchangeError, Refusal},
    exchanges::{Exchanges, TOPOLOGY_KEY},
};

/// The time limit of a request, including its retries.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const RETRY_BACKOFF: Duration = Duration::from_millis(25);
const MAX_WAIT: Duration = Duration::from_secs(2);
/// A node whose last answer is older does not route before it has a new one. A change therefore
/// waits no longer for a node that does not answer.
const MAX_AGE: Duration = Duration::from_secs(5);

impl Exchanges {
    pub(crate) fn has_topology(&self) -> bool {
        self.node
            .metadata
            .image()
            .assignment(TOPOLOGY_KEY)
            .is_some()
    }

    pub(crate) async fn topology_exists(&self) {
        let mut applied = self.node.metadata.applied();
        while !self.has_topology() {
            // The sender lives as long as the node.
            let _ = applied.changed().await;
        }
    }

    /// # Errors
    /// Returns an error if the node is starting, or if a node of the cluster lacks AMQP.
    pub fn check_supported(&self) -> Result<(), BrokerError> {
        self.node.check_ready()?;
        match self.node.metadata.image().supports(AMQP_LEVEL) {
            true => Ok(()),
            false => Err(BrokerError::new(
                Reason::UpgradeRequired,
                "a node runs a version without AMQP: upgrade all nodes first",
            )),
        }
    }

    /// # Errors
    /// Returns an error if the vhost does not exist, or if the cluster cannot serve AMQP.
    pub async fn open_vhost(&self, name: &str) -> Result<(), ExchangeError> {
        self.check_supported()?;
        let exists = || self.topology.read().vhost(name).is_some();
        if !exists() {
            self.refresh().await?;
        }
        exists().then_some(()).ok_or_else(|| {
            Refusal::NotFound.error(format!(
                "vhost {name} not found: create it with `quipu amqp add-vhost`"
            ))
        })
    }

    pub(crate) async fn follow(&self) {
        self.topology_exists().await;
        loop {
            if self.request(None, true).await.is_err() {
                sleep(4 * RETRY_BACKOFF).await;
            }
        }
    }

    /// Returns at once if this node receives the changes of the topology.
    pub(crate) async fn ensure_current(&self) -> Result<(), BrokerError> {
        let is_current = self
            .synced_at
            .lock()
            .is_some_and(|it| it.elapsed() < MAX_AGE);
        if is_current {
            Ok(())
        } else {
            self.refresh().await
        }
    }

    /// Brings all changes that were complete before the call to this node.
    pub(crate) fn refresh(&self) -> BoxFuture<'_, Result<(), BrokerError>> {
        Box::pin(async move {
            if self.has_topology() {
                self.request_patiently(None).await?;
            }
            Ok(())
        })
    }

    /// Makes a change. Returns `false` if it was refused, which can also be the effect of an
    /// earlier attempt. Afterwards, this node has the current topology.
    pub(crate) fn change(
        &self,
        change: TopologyChange,
    ) -> BoxFuture<'_, Result<bool, BrokerError>> {
        Box::pin(async move {
            if !self.has_topology() {
                self.node
                    .change_on_all_nodes(Change::CreateAmqpTopic(CreateAmqpTopic {}), None)
                    .await?;
            }
            self.request_patiently(Some(change)).await
        })
    }

    /// Waits until the reachable nodes have the current topology. A message that is published there
    /// would otherwise miss a new binding.
    pub(crate) fn propagate(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let (addresses, deadline) = (&self.node.node_addresses, Instant::now() + MAX_AGE);
            let others = addresses
                .others()
                .into_keys()
                .filter(|it| addresses.is_reachable(*it));
            let asking = others
                .filter_map(|it| addresses.address_of(it))
                .map(|node| async move {
                    let call = |channel| async {
                        ExchangesClient::new(channel)
                            .refresh(RefreshRequest {})
                            .await
                    };
                    self.node.peers.call(&node, call, deadline).await
                });
            let _ = timeout_at(deadline, join_all(asking)).await;
        })
    }

    async fn request_patiently(&self, change: Option<TopologyChange>) -> Result<bool, BrokerError> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match self.request(change.clone(), false).await {
                Err(error)
                    if error.reason.is_retryable()
                        && Instant::now() < deadline
                        && !self.node.stop.is_cancelled() =>
                {
                    sleep(RETRY_BACKOFF).await
                }
                result => return result,
            }
        }
    }

    async fn request(
        &self,
        change: Option<TopologyChange>,
        waits: bool,
    ) -> Result<bool, BrokerError> {
        let (known, started) = (self.topology.read().version, Instant::now());
        let request = TopologyRequest {
            known: Some(known),
            waits,
            change,
            node: None,
        };
        let mut response = match self.node.leader_of(TOPOLOGY_KEY) {
            Some(leader) if leader == self.node.id => self.coordinate(request).await?,
            leader => {
                let call = |channel| async {
                    ExchangesClient::new(channel)
                        .max_decoding_message_size(usize::MAX)
                        .topology(request)
                        .await
                };
                let response = self.node.call_leader(TOPOLOGY_KEY, leader, call).await;
                response.map_err(|error| self.node.with_partition_name(TOPOLOGY_KEY, error))?
            }
        };
        if let Some(error) = response.error.take() {
            return Err(error.into());
        }
        let is_applied = !response.is_refused;
        if !self.topology.write().apply(known, response) {
            return Err(not_coordinator());
        }
        let mut synced_at = self.synced_at.lock();
        *synced_at = synced_at.max(Some(started));
        Ok(is_applied)
    }

    /// Serves a request as the coordinator.
    pub(crate) async fn coordinate(
        &self,
        request: TopologyRequest,
    ) -> Result<TopologyResponse, BrokerError> {
        let catalog = self.catalog.read().clone().ok_or_else(not_coordinator)?;
        let known = request.known.unwrap_or_default();
        if request.waits {
            let mut changes = self.catalog_changes.subscribe();
            let mut response = catalog.call(move |it, _, _| it.since(known)).await?;
            if response.version == Some(known) && timeout(MAX_WAIT, changes.changed()).await.is_ok()
            {
                response = catalog.call(move |it, _, _| it.since(known)).await?;
            }
            // A deposed coordinator must not replace a newer topology with its own.
            if !response.is_complete {
                return Ok(response);
            }
        }
        let serving = catalog.call(move |it, now, effects| {
            let is_refused = request
                .change
                .map(|change| it.change(now, change, effects))
                .transpose()?
                == Some(false);
            Ok(TopologyResponse {
                is_refused,
                ..it.since(known)
            })
        });
        catalog.confirmed(serving).await?
    }
}

fn not_coordinator() -> BrokerError {
    BrokerError::new(
        Reason::NotCoordinator,
        "the coordinator of the AMQP topology is changing: retry shortly",
    )
}
