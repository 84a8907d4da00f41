//! The idempotent producers of transactions. They let any node repeat a batch.
//!
//! Each batch has an epoch of its own. A stream therefore takes its last batch for a duplicate,
//! and refuses the earlier ones.

use parking_lot::Mutex;
use quipu_metadata::BrokerError;
use quipu_model::{ProducerEpoch, ProducerId, Sequence};
use quipu_node::{Node, Sequenced};

/// The producers that no transaction uses. A stream remembers each one, so they are used again.
#[derive(Debug, Default)]
pub(crate) struct Producers(Mutex<Vec<Sequenced>>);

impl Producers {
    /// Returns the producer for the batch after the one of `last`.
    pub(crate) async fn next(
        &self,
        node: &Node,
        last: Option<Sequenced>,
    ) -> Result<Sequenced, BrokerError> {
        let first = |id: ProducerId, epoch| Sequenced {
            id,
            epoch: ProducerEpoch::new(epoch),
            next: Sequence::new(0),
        };
        let last = last.or_else(|| self.0.lock().pop());
        Ok(match last.filter(|it| it.epoch.get() < i16::MAX - 1) {
            Some(last) => first(last.id, last.epoch.get() + 1),
            None => first(Box::pin(node.controller()?.next_producer_id()).await?, 0),
        })
    }

    /// Only a transaction that has ended may do this. A later epoch would fence its batches.
    pub(crate) fn give_back(&self, last: Option<Sequenced>) {
        self.0.lock().extend(last);
    }
}
