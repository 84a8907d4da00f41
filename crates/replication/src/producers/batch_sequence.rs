//! The position of a batch in the sequence and the transactions of its producer.

use quipu_model::{
    ProducerEpoch, ProducerId, RecordBatch, Sequence, TransactionNumber, batch::Marker,
};

use crate::error::AppendError;

/// The producer, epoch and sequence range of a batch. A marker has no sequences.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchSequence {
    pub(crate) producer: ProducerId,
    pub(crate) epoch: ProducerEpoch,
    pub(crate) first: Sequence,
    pub(crate) last: Sequence,
    pub(crate) kind: BatchKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BatchKind {
    Idempotent,
    /// Has the number of the transaction if the coordinator has just registered the partition.
    Transactional(Option<TransactionNumber>),
    Marker(TransactionNumber),
    /// An administrator's marker. It ends the open transaction, whatever its number is.
    ManualMarker,
}

impl BatchSequence {
    /// Returns the sequence of a batch, or `None` if its producer is not idempotent.
    pub(crate) fn of(
        batch: &RecordBatch,
        registered: Option<TransactionNumber>,
    ) -> Result<Option<Self>, AppendError> {
        let header = batch.header();
        // Without a producer id, the other fields have no meaning. Several clients set them to 0.
        if !header.producer_id.is_some() {
            return Ok(None);
        }
        let kind = match Marker::parse(header, batch.bytes()) {
            Some(marker) if marker.number.get() == 0 => BatchKind::ManualMarker,
            Some(marker) => BatchKind::Marker(marker.number),
            None if header.producer_epoch.get() < 0 || header.base_sequence.get() < 0 => {
                return Err(AppendError::BadProducerFields);
            }
            None if header.is_transactional() => BatchKind::Transactional(registered),
            None => BatchKind::Idempotent,
        };
        Ok(Some(Self {
            producer: header.producer_id,
            epoch: header.producer_epoch,
            first: header.base_sequence,
            last: header.last_sequence(),
            kind,
        }))
    }

    pub(crate) fn is_marker(self) -> bool {
        matches!(self.kind, BatchKind::Marker(_) | BatchKind::ManualMarker)
    }
}

/// The state of a producer after one of its batches.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ProducerPosition {
    /// `None` if the producer is unknown.
    pub(crate) epoch: Option<ProducerEpoch>,
    /// The last sequence in this epoch.
    pub(crate) last: Option<Sequence>,
    pub(crate) in_transaction: bool,
    pub(crate) last_ended: TransactionNumber,
}

impl ProducerPosition {
    /// Returns the state after the next batch. The log's producer table follows the same rules.
    pub(crate) fn after(self, batch: BatchSequence) -> Self {
        let epoch = self.epoch.max(Some(batch.epoch));
        Self {
            epoch,
            last: match batch.is_marker() {
                true => self.last.filter(|_| epoch == self.epoch),
                false => Some(batch.last),
            },
            in_transaction: matches!(batch.kind, BatchKind::Transactional(_)),
            last_ended: match batch.kind {
                BatchKind::Marker(number) => self.last_ended.max(number),
                _ => self.last_ended,
            },
        }
    }

    /// Returns whether the state of the producer's transaction allows the batch.
    pub(crate) fn admits(self, batch: BatchSequence) -> bool {
        match (batch.kind, self.in_transaction) {
            (BatchKind::Marker(number) | BatchKind::Transactional(Some(number)), _)
                if number <= self.last_ended =>
            {
                false
            }
            (BatchKind::Transactional(_) | BatchKind::ManualMarker, true) => {
                self.epoch == Some(batch.epoch)
            }
            (BatchKind::Marker(_), _)
            | (BatchKind::Transactional(Some(_)) | BatchKind::Idempotent, false) => true,
            (BatchKind::Transactional(None) | BatchKind::ManualMarker, false)
            | (BatchKind::Idempotent, true) => false,
        }
    }
}
