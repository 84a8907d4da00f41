//! The state of one producer in a log.

use std::collections::VecDeque;

use bytes::{Buf, BufMut};
use quipu_model::{
    Offset, ProducerEpoch, ProducerId, Sequence, TimestampMs, TransactionNumber,
    batch::{BatchHeader, Marker},
};

use super::{MAX_PRODUCER_BATCHES, needs_marker};
use crate::log::{
    types::{ProducerBatch, ProducerEntry},
    unstable::UnstableTransactions,
};

/// The encoding of an absent offset.
const NO_OFFSET: u64 = u64::MAX;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TransactionState {
    pub(super) open_since: Option<Offset>,
    pub(super) last_ended: TransactionNumber,
    /// The offset of the marker that set the producer's epoch, if a marker did.
    pub(super) epoch_marker: Option<Offset>,
}

impl TransactionState {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.open_since.map_or(NO_OFFSET, Offset::get));
        out.put_u64_le(self.last_ended.get());
        out.put_u64_le(self.epoch_marker.map_or(NO_OFFSET, Offset::get));
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let offset = |number| (number != NO_OFFSET).then_some(Offset::new(number));
        Some(Self {
            open_since: offset(bytes.try_get_u64_le().ok()?),
            last_ended: TransactionNumber::new(bytes.try_get_u64_le().ok()?),
            epoch_marker: offset(bytes.try_get_u64_le().ok()?),
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ProducerState {
    epoch: ProducerEpoch,
    pub(super) last_timestamp: TimestampMs,
    pub(super) batches: VecDeque<ProducerBatch>,
    pub(super) transaction: TransactionState,
}

impl ProducerState {
    pub(super) fn new(now: TimestampMs) -> Self {
        Self {
            epoch: ProducerEpoch::new(-1),
            last_timestamp: now,
            batches: VecDeque::with_capacity(1),
            transaction: TransactionState::default(),
        }
    }

    pub(super) fn entry(&self) -> ProducerEntry {
        ProducerEntry {
            epoch: self.epoch,
            batches: self.batches.iter().copied().collect(),
            open_since: self.transaction.open_since,
            last_ended: self.transaction.last_ended,
            last_write: self.last_timestamp,
        }
    }

    pub(super) fn encode(&self, id: ProducerId, is_plain: bool, out: &mut Vec<u8>) {
        out.put_i64_le(id.get());
        out.put_i16_le(self.epoch.get());
        out.put_i64_le(self.last_timestamp.get());
        out.put_u8(self.batches.len() as u8);
        for batch in &self.batches {
            out.put_i32_le(batch.first.get());
            out.put_i32_le(batch.last.get());
            out.put_u64_le(batch.base_offset.get());
        }
        if !is_plain {
            self.transaction.encode(out);
        }
    }

    pub(super) fn encoded_len(&self, is_plain: bool) -> usize {
        19 + 16 * self.batches.len() + if is_plain { 0 } else { 24 }
    }

    pub(super) fn decode(rest: &mut &[u8], is_plain: bool) -> Option<(ProducerId, Self)> {
        let id = ProducerId::new(rest.try_get_i64_le().ok()?);
        let epoch = ProducerEpoch::new(rest.try_get_i16_le().ok()?);
        let last_timestamp = TimestampMs::new(rest.try_get_i64_le().ok()?);
        let batches = (0..rest.try_get_u8().ok()?).map(|_| {
            Some(ProducerBatch {
                first: Sequence::new(rest.try_get_i32_le().ok()?),
                last: Sequence::new(rest.try_get_i32_le().ok()?),
                base_offset: Offset::new(rest.try_get_u64_le().ok()?),
            })
        });
        let batches = batches.collect::<Option<_>>()?;
        let transaction = match is_plain {
            true => TransactionState::default(),
            false => TransactionState::decode(rest)?,
        };
        let state = Self {
            epoch,
            last_timestamp,
            batches,
            transaction,
        };
        Some((id, state))
    }

    /// Returns whether the format without transactions can store this state.
    pub(super) fn is_plain(&self) -> bool {
        self.transaction == TransactionState::default()
    }

    /// Returns the offset after the first record of the newest batch, or 0.
    pub(super) fn written_to(&self) -> Offset {
        let newest = self.batches.back();
        newest.map_or(Offset::ZERO, |batch| batch.base_offset.plus(1))
    }

    pub(super) fn record_data(
        &mut self,
        header: &BatchHeader,
        base_offset: Offset,
        unstable: &mut UnstableTransactions,
    ) {
        if self.epoch != header.producer_epoch {
            self.set_epoch(header.producer_epoch, None);
        }
        if self.batches.len() == MAX_PRODUCER_BATCHES {
            self.batches.pop_front();
        }
        self.batches.push_back(ProducerBatch {
            first: header.base_sequence,
            last: header.last_sequence(),
            base_offset,
        });
        if needs_marker(header) && self.transaction.open_since.is_none() {
            self.transaction.open_since = Some(base_offset);
            unstable.begin(base_offset, header.producer_id);
        }
    }

    pub(super) fn record_marker(
        &mut self,
        marker: Marker,
        offset: Offset,
        unstable: &mut UnstableTransactions,
    ) {
        if marker.producer.epoch > self.epoch {
            self.set_epoch(marker.producer.epoch, Some(offset));
        }
        self.transaction.last_ended = self.transaction.last_ended.max(marker.number);
        if let Some(first_offset) = self.transaction.open_since.take() {
            unstable.end(first_offset, offset);
        }
    }

    fn set_epoch(&mut self, epoch: ProducerEpoch, marker_offset: Option<Offset>) {
        self.epoch = epoch;
        self.batches.clear();
        self.transaction.epoch_marker = marker_offset;
    }

    pub(super) fn is_open(&self) -> bool {
        self.transaction.open_since.is_some()
    }
}
