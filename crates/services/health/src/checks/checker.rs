//! The sources of the checks of a node.

use std::sync::Arc;

use quipu_backup::Tiering;
use quipu_node::{MemoryBudget, Node, Transactions};
use quipu_replication::Replicator;
use quipu_storage::Stores;
use quipu_transport::TransportSecurity;
use tokio::sync::watch;

use super::budgets::Budgets;

#[derive(Debug)]
pub struct HealthChecker {
    pub node: Arc<Node>,
    pub stores: Stores,
    pub replicator: Replicator,
    pub transactions: Arc<Transactions>,
    pub tiering: Arc<Tiering>,
    pub produce_memory: MemoryBudget,
    pub fetch_memory: MemoryBudget,
    pub budgets: Budgets,
    /// `None` on an insecure node.
    pub transport_security: Option<Arc<TransportSecurity>>,
    /// What the node has yet to receive since its start. Once it is `None`, it stays so.
    pub lacks: watch::Sender<Option<String>>,
}
