//! The memory that the ledgers of a node share.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use quipu_metadata::BrokerError;

use super::full;

/// A ledger may have this multiple of the memory that it leaves free, so that one stream with many
/// pending entries does not stop the others.
const MAX_SHARE: usize = 15;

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
        let free = self.node.limit.saturating_sub(self.node.used.load(Relaxed));
        match self.bytes < free.saturating_mul(MAX_SHARE) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_ledger_leaves_room_for_another() {
        let memory = LedgerMemory::new(1600);
        let mut full = Share::new(Arc::clone(&memory));
        while full.check_room().is_ok() {
            full.set(full.bytes + 10);
        }
        assert_eq!(full.bytes, 1500);
        assert!(Share::new(memory).check_room().is_ok());
    }
}
