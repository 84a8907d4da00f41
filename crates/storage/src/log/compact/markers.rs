//! The markers that compaction must keep for the records of their transactions.

use std::collections::HashSet;

use quipu_model::{ProducerId, batch::BatchHeader};

use crate::log::producers::{ProducerTable, needs_marker};

/// Follows the transactions through a group of segments.
///
/// A marker is needed while a record of its transaction remains. It is also needed if the
/// transaction began before the group: the producer snapshot there lists the transaction as open,
/// and a table that is rebuilt from that snapshot must find its end.
#[derive(Debug)]
pub(super) struct NeededMarkers {
    /// The producers whose next marker is needed.
    waiting: HashSet<ProducerId>,
    /// The producers that have had a marker, if the state before the group is unknown. The first
    /// marker of every producer is needed then.
    seen: Option<HashSet<ProducerId>>,
}

impl NeededMarkers {
    /// Starts with the producer state before the group, if it is known.
    pub(super) fn new(before: Option<&ProducerTable>) -> Self {
        let open = before
            .iter()
            .flat_map(|table| table.unstable().open_producers());
        Self {
            waiting: open.collect(),
            seen: before.is_none().then(HashSet::new),
        }
    }

    /// Records a batch that remains in the log.
    pub(super) fn record_retained(&mut self, header: &BatchHeader) {
        if needs_marker(header) {
            self.waiting.insert(header.producer_id);
        }
    }

    /// Records the next marker of a producer, and returns whether it is needed.
    pub(super) fn record_marker(&mut self, producer: ProducerId) -> bool {
        let is_first = self.seen.as_mut().is_some_and(|seen| seen.insert(producer));
        self.waiting.remove(&producer) || is_first
    }
}
