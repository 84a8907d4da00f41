//! Sends requests to the leaders of partitions. Requests are lost, late, repeated and misdirected.

use std::time::Duration;

use parking_lot::MutexGuard;
use quipu_model::{NodeId, PartitionKey};
use quipu_replication::Partition;
use tokio::time::{sleep, timeout};

use super::history::History;
use crate::{cluster::Cluster, mutants::Mutant};

pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_millis(1200);
pub(super) const RETRY_BACKOFF: Duration = Duration::from_millis(60);
const DUPLICATE_PER_MILLE: u64 = 150;
const MISDIRECTED_PER_MILLE: u64 = 50;
const LATE_PER_MILLE: u64 = 15;
/// The maximum delay of a duplicate or a late message. Several transactions fit into it.
const MAX_DELAY_MS: u64 = 2000;

/// A client, or a node until its next crash.
#[derive(Clone)]
pub(super) struct Endpoint {
    pub(super) cluster: Cluster,
    pub(super) node: Option<NodeId>,
    boot: Option<u64>,
}

impl Endpoint {
    pub(super) fn client(cluster: &Cluster) -> Self {
        Self {
            cluster: cluster.clone(),
            node: None,
            boot: None,
        }
    }

    pub(super) fn node(cluster: &Cluster, node: NodeId) -> Self {
        Self {
            cluster: cluster.clone(),
            node: Some(node),
            boot: cluster.network.boot(node),
        }
    }

    pub(super) fn history(&self) -> MutexGuard<'_, History> {
        self.cluster.invariants.transactions()
    }

    pub(super) fn has(&self, mutant: Mutant) -> bool {
        self.cluster.mutant == Some(mutant)
    }

    pub(super) fn replica(&self, key: PartitionKey) -> Option<Partition> {
        self.cluster.network.partition(self.node?, key)
    }

    /// Repeats [`Self::call`] until it returns an answer.
    pub(super) async fn retry<T, F>(
        &self,
        key: PartitionKey,
        serve: impl FnOnce(Self) -> F + Clone + Send + 'static,
    ) -> T
    where
        T: Send + 'static,
        F: Future<Output = Option<T>> + Send + 'static,
    {
        loop {
            if let Some(answer) = self.call(key, serve.clone()).await {
                return answer;
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// Runs `serve` on the leader of a partition. `None` means that the caller should retry. The
    /// request can still take effect after the call has returned or was dropped.
    pub(super) async fn call<T, F>(
        &self,
        key: PartitionKey,
        serve: impl FnOnce(Self) -> F + Clone + Send + 'static,
    ) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = Option<T>> + Send + 'static,
    {
        let network = &self.cluster.network;
        let to = self.find_leader(key).filter(|_| self.is_alive())?;
        if network.per_mille(DUPLICATE_PER_MILLE) {
            let (sender, serve, delay) =
                (self.clone(), serve.clone(), network.millis(MAX_DELAY_MS));
            tokio::spawn(async move {
                sleep(delay).await;
                let to = sender.find_leader(key)?;
                sender.round_trip(to, serve).await
            });
        }
        let answer = tokio::spawn(self.clone().round_trip(to, serve));
        timeout(REQUEST_TIMEOUT, answer).await.ok()?.ok()?
    }

    async fn round_trip<T, F: Future<Output = Option<T>>>(
        self,
        to: NodeId,
        serve: impl FnOnce(Self) -> F,
    ) -> Option<T> {
        self.transmit(self.node, Some(to)).await;
        let server = Self::node(&self.cluster, to);
        let answer = serve(server.clone()).await.filter(|_| server.is_alive());
        self.transmit(Some(to), self.node).await;
        answer.filter(|_| self.is_alive())
    }

    async fn transmit(&self, from: Option<NodeId>, to: Option<NodeId>) {
        let network = &self.cluster.network;
        if network.per_mille(LATE_PER_MILLE) {
            sleep(network.millis(MAX_DELAY_MS)).await;
        }
        match (from, to) {
            (Some(from), Some(to)) if from != to => network.transmit(from, to).await,
            (Some(node), None) | (None, Some(node)) => network.transmit_from_client(node).await,
            _ => {}
        }
    }

    fn is_alive(&self) -> bool {
        self.node
            .is_none_or(|node| self.cluster.network.boot(node) == self.boot)
    }

    /// Returns any node that considers itself the leader, and sometimes a follower.
    fn find_leader(&self, key: PartitionKey) -> Option<NodeId> {
        let network = &self.cluster.network;
        let is_misdirected = network.per_mille(MISDIRECTED_PER_MILLE);
        let nodes = self.cluster.nodes.iter().copied();
        nodes
            .filter(|node| {
                network
                    .partition(*node, key)
                    .is_some_and(|replica| is_misdirected || replica.is_leader())
            })
            .reduce(|one, other| if network.per_mille(500) { one } else { other })
    }
}
