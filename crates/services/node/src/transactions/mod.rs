//! The transaction coordinators of a node.
//!
//! The hash of a transactional id selects a partition of the internal topic `__transaction_state`.
//! A [`Runtime`] drives a [`TransactionCoordinator`] beside each replica of that topic.

mod markers;
mod metrics;
mod requests;
mod service;

use std::{collections::HashMap, fmt, mem, sync::Arc, time::Duration};

use futures::future::{BoxFuture, join_all};
use parking_lot::{Mutex, RwLock};
use prometheus_client::registry::Registry;
use quipu_coordinator::transaction::{
    MarkerOrder, TransactionCoordinator, TransactionState, TransactionVersion, TransactionView,
};
use quipu_metadata::{BrokerError, MetadataImage, Reason};
use quipu_model::{PartitionId, ProducerIdentity, TransactionalId};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use self::metrics::TransactionMetrics;
use crate::{
    coordinators::{CoordinatorHandle, NotificationHandler, Runtime, not_coordinator_error},
    groups::Groups,
    node::Node,
    partitions::RunningReplica,
};

pub use self::service::TransactionsService;

type Handle = Arc<CoordinatorHandle<TransactionCoordinator>>;

/// The sender of a transactional request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionalProducer {
    pub id: TransactionalId,
    pub identity: ProducerIdentity,
    pub version: TransactionVersion,
}

/// The markers of a decided transaction.
#[derive(Debug)]
pub struct Delivery {
    pub order: MarkerOrder,
    /// The partition of the coordinator.
    pub partition: PartitionId,
    /// Cancelled when the coordinator stops. The next coordinator orders the markers again.
    pub stopped: CancellationToken,
}

/// Queues the marker orders of one coordinator. Each transactional id has at most one.
struct Orders {
    partition: PartitionId,
    deliveries: mpsc::UnboundedSender<Delivery>,
    stopped: Mutex<CancellationToken>,
}

impl NotificationHandler<MarkerOrder> for Orders {
    fn notify(&self, order: MarkerOrder) {
        let delivery = Delivery {
            order,
            partition: self.partition,
            stopped: self.stopped.lock().clone(),
        };
        // The receiver is gone only after the node has stopped.
        drop(self.deliveries.send(delivery));
    }

    fn coordinator_stopped(&self) {
        mem::take(&mut *self.stopped.lock()).cancel();
    }
}

/// The transactional ids that this node coordinates.
pub struct Transactions {
    node: Arc<Node>,
    /// The offsets of groups take part in transactions too.
    groups: Arc<Groups>,
    coordinators: RwLock<HashMap<PartitionId, Handle>>,
    sender: mpsc::UnboundedSender<Delivery>,
    pub deliveries: tokio::sync::Mutex<mpsc::UnboundedReceiver<Delivery>>,
    pub metrics: TransactionMetrics,
}

impl fmt::Debug for Transactions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transactions").finish_non_exhaustive()
    }
}

impl Transactions {
    pub fn new(node: Arc<Node>, groups: Arc<Groups>, registry: &mut Registry) -> Self {
        let (sender, deliveries) = mpsc::unbounded_channel();
        Self {
            node,
            groups,
            coordinators: RwLock::default(),
            sender,
            deliveries: deliveries.into(),
            metrics: TransactionMetrics::new(registry),
        }
    }

    /// Starts a coordinator if the replica belongs to the internal topic.
    pub fn on_replica_started(&self, running: &RunningReplica) {
        let key = running.partition.key();
        if key.topic != MetadataImage::TRANSACTIONS_TOPIC_ID {
            return;
        }
        let orders = Orders {
            partition: key.partition,
            deliveries: self.sender.clone(),
            stopped: Mutex::default(),
        };
        let handle: Handle = Arc::new(CoordinatorHandle::new(Arc::new(orders)));
        self.coordinators
            .write()
            .insert(key.partition, Arc::clone(&handle));
        let (host, topic) = (self.node.id_and_clock(), MetadataImage::TRANSACTIONS_TOPIC);
        Runtime::new(
            host,
            topic,
            running,
            &handle,
            TransactionCoordinator::default,
        )
        .spawn();
    }

    pub fn coordinator(&self, partition: PartitionId) -> Result<Handle, BrokerError> {
        self.coordinators
            .read()
            .get(&partition)
            .cloned()
            .ok_or_else(not_coordinator_error)
    }

    /// Returns the ids that this node coordinates in ascending order. With `open_for`, returns only
    /// those whose transaction has been open for this long.
    ///
    /// # Errors
    /// Returns an error if a coordinator is loading or overloaded.
    pub async fn list(
        &self,
        open_for: Option<Duration>,
    ) -> Result<Vec<TransactionView>, BrokerError> {
        let handles: Vec<_> = self.coordinators.read().values().cloned().collect();
        let lists = handles.iter().map(|handle| {
            handle.call(move |coordinator, now, _| {
                let age = |view: &TransactionView| view.started_at.map(|at| now.wall.since(at));
                coordinator
                    .list()
                    .filter(|view| age(view) >= open_for)
                    .collect::<Vec<_>>()
            })
        });
        let mut views = Vec::new();
        for list in join_all(lists).await {
            match list {
                Err(error) if error.reason == Reason::NotCoordinator => {}
                list => views.extend(list?),
            }
        }
        views.sort_unstable_by(|a, b| a.id.cmp(&b.id));
        Ok(views)
    }

    /// Resolves when the transactions that a coordinator has decided so far have all their markers.
    /// It stays pending while this node is not that coordinator.
    pub fn wait_for_markers(&self, partition: PartitionId) -> BoxFuture<'_, ()> {
        const POLL_INTERVAL: Duration = Duration::from_millis(20);
        let list_ending = |coordinator: &TransactionCoordinator| {
            let all = coordinator.list();
            Vec::from_iter(all.filter(|it| matches!(it.state, TransactionState::Ending(_))))
        };
        Box::pin(async move {
            let mut awaited = None::<Vec<_>>;
            loop {
                if let Ok(handle) = self.coordinator(partition)
                    && let Ok(mut ending) = handle.read(list_ending).await
                {
                    ending.retain(|it| awaited.as_ref().is_none_or(|all| all.contains(it)));
                    if ending.is_empty() {
                        return;
                    }
                    awaited = Some(ending);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        })
    }

    /// Updates the gauges. Those of the coordinators keep their values if one does not answer.
    pub async fn update_metrics(&self) {
        const TIMEOUT: Duration = Duration::from_secs(1);
        self.metrics
            .set_partitions(&self.node.table, self.node.now());
        if let Ok(Ok(open)) = tokio::time::timeout(TIMEOUT, self.list(Some(Duration::ZERO))).await {
            self.metrics.set_open(&open, self.node.now());
        }
    }
}
