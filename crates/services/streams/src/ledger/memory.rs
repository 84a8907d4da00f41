//! The memory that the ledgers of a node share.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use quipu_metadata::BrokerError;

use super::full;

#[derive(Debug)]
pub(crate) struct LedgerMemory {
    used: AtomicUsize,
    limit: usize,
}

impl LedgerMemory {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        let used = AtomicUsize::new(0);
        Arc::new(Self { used, limit })
    }
}

/// The part of one ledger. A new leader loads its ledger even if that exceeds the limit.
#[derive(Debug)]
pub(super) struct Share {
    node: Arc<LedgerMemory>,
    bytes: usize,
}

impl Share {
    pub(super) fn new(node: Arc<LedgerMemory>) -> Self {
        Self { node, bytes: 0 }
    }

    pub(super) fn set(&mut self, bytes: usize) {
        self.node
            .used
            .fetch_add(bytes.wrapping_sub(self.bytes), Relaxed);
        self.bytes = bytes;
    }

    pub(super) fn check_room(&self) -> Result<(), BrokerError> {
        match self.node.used.load(Relaxed) < self.node.limit {
            true => Ok(()),
            false => Err(full(
                "the groups of streams use an eighth of the node's memory: acknowledge pending entries with XACK, remove unused groups, or raise --memory",
            )),
        }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
    }
}
