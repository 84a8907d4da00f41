//! Reads and changes the topology through its coordinator, and keeps this node's copy current.

use std::{
    collections::HashMap,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use futures::future::{BoxFuture, join_all};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use quipu_metadata::{AMQP_LEVEL, BrokerError, Reason, UPGRADE_ADVICE};
use quipu_node::{Node, is_transient};
use quipu_proto::peer::v1::{
    CreateAmqpTopic, RefreshRequest, TopologyChange, TopologyRequest, change_request::Change,
    exchanges_client::ExchangesClient,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout_at},
};

use crate::{
    coordinator::{Coordinator, LEASE, TOPOLOGY_KEY, TopologyCall, not_coordinator},
    error::{ExchangeError, Refusal},
    queue::Queue,
    topology::Topology,
};

/// The time limit of a request, including its retries.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const RETRY_BACKOFF: Duration = Duration::from_millis(25);

/// This node's copy of the topology.
#[derive(Debug)]
pub struct TopologyCopy {
    pub(crate) node: Arc<Node>,
    pub(crate) coordinator: Coordinator,
    copy: RwLock<Topology>,
    /// The time of the last request that returned the current topology.
    pub(crate) synced_at: Mutex<Option<Instant>>,
    /// No node routes without the bindings up to this number.
    pub(crate) propagated: AtomicU64,
}

struct Answer {
    is_applied: bool,
    leases_ms: HashMap<u64, u64>,
}

impl TopologyCopy {
    pub(crate) fn new(node: &Arc<Node>) -> Self {
        Self {
            node: Arc::clone(node),
            coordinator: Coordinator::new(node),
            copy: RwLock::default(),
            synced_at: Mutex::default(),
            propagated: AtomicU64::new(0),
        }
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Topology> {
        self.copy.read()
    }

    /// Notifies of changes of a queue and its consumers.
    pub(crate) fn watch(&self, queue: &Queue) -> watch::Receiver<()> {
        self.copy.write().watch(queue)
    }

    fn has_topology(&self) -> bool {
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
                format!("a node runs a version without AMQP: {UPGRADE_ADVICE}"),
            )),
        }
    }

    /// # Errors
    /// Returns an error if the vhost does not exist, or if the cluster cannot serve AMQP.
    pub async fn open_vhost(&self, name: &str) -> Result<(), ExchangeError> {
        self.check_supported()?;
        let exists = || self.read().vhost(name).is_some();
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
        match self.is_current() {
            true => Ok(()),
            false => self.refresh().await,
        }
    }

    pub(crate) fn is_current(&self) -> bool {
        self.synced_at.lock().is_some_and(|it| it.elapsed() < LEASE)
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
            Ok(self.request_patiently(Some(change)).await?.is_applied)
        })
    }

    /// Waits until each node has the current topology, or its lease has ended. A message that is
    /// published there would otherwise miss a new binding.
    pub(crate) fn propagate(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let (addresses, deadline) = (&self.node.node_addresses, Instant::now() + LEASE);
            let asking = addresses.others().into_keys().map(|node| async move {
                let Some(address) = addresses
                    .address_of(node)
                    .filter(|_| addresses.is_reachable(node))
                else {
                    return Some(node);
                };
                let call = |channel| async {
                    ExchangesClient::new(channel)
                        .refresh(RefreshRequest {})
                        .await
                };
                self.node
                    .peers
                    .call(&address, call, deadline)
                    .await
                    .err()
                    .map(|_| node)
            });
            let waiting = async {
                let silent = Vec::from_iter(join_all(asking).await.into_iter().flatten());
                if silent.is_empty() {
                    return;
                }
                let Ok(Answer { leases_ms, .. }) = self.request_patiently(None).await else {
                    return sleep_until(deadline).await;
                };
                let rest = silent
                    .iter()
                    .filter_map(|it| leases_ms.get(&it.get()))
                    .max();
                sleep(Duration::from_millis(rest.copied().unwrap_or(0))).await;
            };
            let _ = timeout_at(deadline, waiting).await;
        })
    }

    async fn request_patiently(
        &self,
        change: Option<TopologyChange>,
    ) -> Result<Answer, BrokerError> {
        let (deadline, attempt) = (Instant::now() + TIMEOUT, || {
            self.request(change.clone(), false)
        });

        Ok(self.node.retry(deadline, is_transient, attempt).await?.0)
    }

    async fn request(
        &self,
        change: Option<TopologyChange>,
        waits: bool,
    ) -> Result<Answer, BrokerError> {
        let (known, started) = (self.read().version, Instant::now());
        let request = TopologyRequest {
            known: Some(known),
            waits,
            change,
            node: Some(self.node.id.get()),
        };
        let call = TopologyCall(&self.coordinator, request);
        let mut response = self.node.try_on_leader(TOPOLOGY_KEY, call).await?;
        let (is_applied, leases_ms) = (
            !response.is_refused,
            std::mem::take(&mut response.leases_ms),
        );
        if !self.copy.write().apply(known, response) {
            return Err(not_coordinator());
        }
        let mut synced_at = self.synced_at.lock();
        *synced_at = synced_at.max(Some(started));
        Ok(Answer {
            is_applied,
            leases_ms,
        })
    }
}
