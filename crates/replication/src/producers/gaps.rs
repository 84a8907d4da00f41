//! Gaps in the sequence of a producer, and whether the producer will fill them.
//!
//! A producer keeps several batches in flight. A broker can reject one of them because it is not
//! the leader, was deposed, or has no quorum or disk space. The later batches then arrive here
//! first. The producer then sends all of them again in order, so the gap closes by itself. Clients
//! must not treat such a gap as data loss: they would start a new epoch and send batches again that
//! are already stored.
//!
//! A client that retries starts with its oldest unacknowledged batch. So if the first batch of a
//! retry is after the gap, the client no longer has the missing batch. Only then does the broker
//! report that a batch was lost.

use std::{collections::HashMap, time::Duration};

use quipu_model::{ProducerEpoch, ProducerId, Sequence};
use tokio::time::Instant;

use crate::producers::batch_sequence::BatchSequence;

/// A gap is not treated as data loss before this time has passed, however often the client retries.
/// A client cannot resend a batch until a deposed leader has rejected it, so this time must be
/// longer than the rejection takes.
const GAP_GRACE: Duration = Duration::from_secs(5);
/// The maximum number of gaps that a partition remembers.
pub(crate) const MAX_GAPS: usize = 1024;
/// The age at which gaps are removed if the maximum is reached. Their producers have stopped, or
/// will open a new gap.
const GAP_EXPIRY: Duration = Duration::from_secs(20);

#[derive(Debug)]
struct Gap {
    epoch: ProducerEpoch,
    /// The first sequence of the missing batch.
    expected: Sequence,
    since: Instant,
    /// The first sequence of the batch that was rejected last.
    refused: Sequence,
}

/// The open gaps of a partition's producers.
#[derive(Debug, Default)]
pub(crate) struct Gaps(HashMap<ProducerId, Gap>);

impl Gaps {
    /// Records a batch that was rejected for a reason other than its sequence. Later batches of the
    /// producer will leave a gap.
    pub(crate) fn refused(&mut self, batch: BatchSequence, now: Instant) {
        let open = self.0.get_mut(&batch.producer);
        match open.filter(|gap| gap.epoch == batch.epoch && gap.refused.precedes(batch.first)) {
            Some(gap) => gap.refused = batch.first,
            None => self.open(batch, batch.first, now),
        }
    }

    /// Records a batch that arrived although `expected` was next. Returns whether the producer has
    /// lost the batches between them.
    pub(crate) fn is_loss(
        &mut self,
        batch: BatchSequence,
        expected: Sequence,
        now: Instant,
    ) -> bool {
        let open = self.0.get_mut(&batch.producer);
        match open.filter(|gap| gap.epoch == batch.epoch && gap.expected == expected) {
            Some(gap) => {
                let starts_a_round = !gap.refused.precedes(batch.first);
                gap.refused = batch.first;
                starts_a_round && now.duration_since(gap.since) >= GAP_GRACE
            }
            None => {
                self.open(batch, expected, now);
                false
            }
        }
    }

    /// Removes the gap of a producer whose next batch has arrived.
    pub(crate) fn close(&mut self, producer: ProducerId) {
        self.0.remove(&producer);
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    fn open(&mut self, batch: BatchSequence, expected: Sequence, now: Instant) {
        if self.0.len() >= MAX_GAPS {
            self.0
                .retain(|_, gap| now.duration_since(gap.since) < GAP_EXPIRY);
        }
        if self.0.len() < MAX_GAPS || self.0.contains_key(&batch.producer) {
            let gap = Gap {
                epoch: batch.epoch,
                expected,
                since: now,
                refused: batch.first,
            };
            self.0.insert(batch.producer, gap);
        }
    }
}
