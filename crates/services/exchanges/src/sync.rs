//! This node's copy of the topology, and the leases with which nodes route.

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use futures::future::{BoxFuture, join_all};
use parking_lot::RwLockReadGuard;
use quipu_metadata::BrokerError;
use quipu_node::{CATALOG_LEASE, CatalogCopy, Node, Versioned};
use quipu_proto::peer::v1::{RefreshRequest, TopologyChange, exchanges_client::ExchangesClient};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout_at},
};

use crate::{
    catalog::Catalog,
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
    pub(crate) copy: CatalogCopy<Catalog>,
    /// No node routes without the bindings up to this number.
    pub(crate) propagated: AtomicU64,
}

impl TopologyCopy {
    pub(crate) fn new(node: &Arc<Node>) -> Self {
        Self {
            node: Arc::clone(node),
            copy: CatalogCopy::new(node),
            propagated: AtomicU64::new(0),
        }
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Versioned<Topology>> {
        self.copy.read()
    }

    /// Notifies of changes of a queue and its consumers.
    pub(crate) fn watch(&self, queue: &Queue) -> watch::Receiver<()> {
        self.copy.write().watch(queue)
    }

    /// # Errors
    /// Returns an error if the node is starting.
    pub fn check_ready(&self) -> Result<(), BrokerError> {
        self.node.check_ready()
    }

    /// # Errors
    /// Returns an error if the vhost does not exist, or if the topology is unavailable.
    pub async fn open_vhost(&self, name: &str) -> Result<(), ExchangeError> {
        self.check_ready()?;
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

    /// Returns at once if this node receives the changes of the topology.
    pub(crate) async fn ensure_current(&self) -> Result<(), BrokerError> {
        match self.is_current() {
            true => Ok(()),
            false => self.refresh().await,
        }
    }

    pub(crate) fn is_current(&self) -> bool {
        let synced_at = *self.copy.synced_at.lock();
        synced_at.is_some_and(|it| it.elapsed() < CATALOG_LEASE)
    }

    /// Brings all changes that were complete before the call to this node.
    pub(crate) fn refresh(&self) -> BoxFuture<'_, Result<(), BrokerError>> {
        self.copy.refresh()
    }

    /// Makes a change. Returns `false` if it was refused, which can also be the effect of an
    /// earlier attempt. Afterwards, this node has the current topology.
    pub(crate) fn change(
        &self,
        change: TopologyChange,
    ) -> BoxFuture<'_, Result<bool, BrokerError>> {
        self.copy.execute(change)
    }

    /// Waits until each node has the current topology, or its lease has ended. A message that is
    /// published there would otherwise miss a new binding.
    pub(crate) fn propagate(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let (addresses, deadline) = (&self.node.node_addresses, Instant::now() + CATALOG_LEASE);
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
                let Ok(leases_ms) = self.copy.leases().await else {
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
}
