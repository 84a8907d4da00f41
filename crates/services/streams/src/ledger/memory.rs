//! The memory that the ledgers of a node share.

use quipu_metadata::BrokerError;
use quipu_model::TopicId;
use quipu_model::budget::{Budget, BudgetUse, Share};

use super::full;

/// A ledger may have this multiple of the memory that it leaves free, so that one stream with many
/// pending entries does not stop the others.
const MAX_SHARE: usize = 15;

#[derive(Clone, Debug)]
pub(crate) struct LedgerMemory(Budget<TopicId>);

impl LedgerMemory {
    pub(crate) fn new(limit: usize) -> Self {
        Self(Budget::new(limit))
    }

    pub(crate) fn share(&self, stream: TopicId) -> LedgerShare {
        LedgerShare(self.0.share(stream))
    }

    pub(crate) fn usage(&self) -> BudgetUse<TopicId> {
        self.0.usage(MAX_SHARE)
    }
}

/// The part of one ledger.
#[derive(Debug)]
pub(crate) struct LedgerShare(Share);

impl LedgerShare {
    #[cfg(test)]
    pub(crate) fn alone(limit: usize) -> Self {
        LedgerMemory::new(limit).share(TopicId::default())
    }

    pub(super) fn set(&mut self, bytes: usize) {
        self.0.set(bytes);
    }

    pub(super) fn check_room(&self) -> Result<(), BrokerError> {
        match self.0.room(MAX_SHARE) {
            0 => Err(full(
                "the groups of streams use an eighth of the node's memory: acknowledge pending entries with XACK, remove unused groups, or raise --memory",
            )),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_ledger_leaves_room_for_another() {
        let memory = LedgerMemory::new(1600);
        let mut full = memory.share(TopicId::default());
        while full.check_room().is_ok() {
            full.set(full.0.bytes() + 10);
        }
        assert_eq!(full.0.bytes(), 1500);
        let other = memory.share(TopicId::from_bytes([1; 16]));
        assert!(other.check_room().is_ok());
    }
}
