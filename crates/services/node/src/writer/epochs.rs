//! The identities with which a node appends for clients that are not idempotent producers.

use parking_lot::Mutex;
use quipu_metadata::BrokerError;
use quipu_model::{ProducerEpoch, ProducerId, Sequence};

use crate::node::Node;

/// An idempotent producer of one partition.
#[derive(Clone, Copy, Debug)]
pub struct Sequenced {
    pub id: ProducerId,
    pub epoch: ProducerEpoch,
    pub next: Sequence,
}

/// Hands out the epochs of one producer id. A new epoch fences the late batches of the earlier ones
/// in its partition.
#[derive(Debug, Default)]
pub(super) struct ProducerEpochs(Mutex<Option<(ProducerId, i16)>>);

impl ProducerEpochs {
    /// Returns a producer that has appended nothing.
    ///
    /// # Errors
    /// Returns an error if the node needs a new id, and the cluster metadata cannot be changed.
    pub(super) async fn next(&self, node: &Node) -> Result<Sequenced, BrokerError> {
        loop {
            if let Some((id, epoch)) = self.0.lock().as_mut().filter(|it| it.1 < i16::MAX - 1) {
                *epoch += 1;
                return Ok(Sequenced {
                    id: *id,
                    epoch: ProducerEpoch::new(*epoch),
                    next: Sequence::new(0),
                });
            }
            let id = node.controller()?.next_producer_id().await?;
            // Another caller may have fetched an id meanwhile, and its epochs must stay in order.
            let mut last = self.0.lock();
            *last = last.filter(|it| it.1 < i16::MAX - 1).or(Some((id, -1)));
        }
    }
}
