//! Received messages.

use std::{fmt::Display, sync::Arc, time::Duration};

use bytes::Bytes;
use quipu_model::{Offset, TimestampMs, batch::RecordHeader, headers};
use quipu_proto::v1::{self, Receipt, SettleAction};

use super::{
    held::Slot,
    settler::{SettleFuture, Settler, settlement},
};
use crate::ConsumerRecord;

/// The part of a cause that a dead letter keeps.
const MAX_CAUSE_BYTES: usize = 1024;

/// A message that is locked for this consumer.
///
/// Each method that settles the message starts immediately and returns a [`SettleFuture`].
/// Concurrent settlements share requests. If a message is dropped instead, its lock expires, which
/// counts as a failure.
#[derive(Debug)]
pub struct Message {
    /// The record.
    pub record: ConsumerRecord,
    /// The number of earlier deliveries that failed.
    pub failures: u32,
    /// The time of the first failure.
    pub first_failed_at: Option<TimestampMs>,
    pub(super) receipt: Receipt,
    pub(super) slot: Option<Slot>,
    settler: Arc<Settler>,
}

impl Message {
    pub(super) fn new(settler: Arc<Settler>, message: v1::QueueMessage) -> Self {
        let receipt = message.receipt.unwrap_or_default();
        let record = message.record.unwrap_or_default();
        // A slice would keep the whole response in memory for as long as its slowest message.
        let copy = |bytes: Bytes| Bytes::copy_from_slice(&bytes);
        // Applications copy headers to new records, which are meant for all groups.
        let hidden = [headers::REDRIVEN_FOR, headers::REDRIVEN_TO, headers::MOVED];
        let headers = record
            .headers
            .into_iter()
            .filter(|header| !hidden.contains(&header.key.as_str()))
            .map(|header| RecordHeader {
                key: header.key.into(),
                value: header.value.map(copy),
            });
        Self {
            record: ConsumerRecord {
                topic: Arc::clone(&settler.topic),
                partition: receipt.partition,
                offset: Offset::new(receipt.offset),
                timestamp: record
                    .timestamp_ms
                    .map_or(TimestampMs::NONE, TimestampMs::new),
                key: record.key.map(copy),
                value: record.value.map(copy),
                headers: headers.collect(),
            },
            failures: message.failures,
            first_failed_at: message.first_failed_at_ms.map(TimestampMs::new),
            receipt,
            slot: None,
            settler,
        }
    }

    /// Finishes the message.
    pub fn accept(self) -> SettleFuture {
        self.settle(SettleAction::Accept, None, "")
    }

    /// Counts a failure. The message returns after `delay`, which is at most 366 days, or after the
    /// queue's backoff. At the queue's limit of failures, it becomes a dead letter with this cause.
    pub fn retry(self, delay: Option<Duration>, cause: impl Display) -> SettleFuture {
        self.settle(SettleAction::Retry, delay, &cause.to_string())
    }

    /// Makes the message a dead letter, which keeps the first 1,024 bytes of the cause.
    pub fn reject(self, cause: impl Display) -> SettleFuture {
        self.settle(SettleAction::Reject, None, &cause.to_string())
    }

    /// Returns the message to the queue without counting a failure.
    pub fn requeue(self) -> SettleFuture {
        self.settle(SettleAction::Requeue, None, "")
    }

    /// Restarts the lock with this duration, at most 12 hours.
    pub fn extend(&self, duration: Duration) -> SettleFuture {
        self.settler.extend(self.receipt, duration)
    }

    fn settle(self, action: SettleAction, delay: Option<Duration>, cause: &str) -> SettleFuture {
        let settlement = v1::Settlement {
            cause: cause[..cause.floor_char_boundary(MAX_CAUSE_BYTES)].to_owned(),
            ..settlement(self.receipt, action, delay)
        };
        self.settler.submit(settlement, self.slot)
    }

    /// Returns whether the receiver has kept a lock of this duration from expiring.
    pub(crate) fn is_locked(&self, duration: Duration) -> bool {
        self.slot
            .as_ref()
            .is_some_and(|slot| slot.is_locked(duration))
    }

    /// Returns the memory that the message occupies, in bytes.
    pub(super) fn size(&self) -> usize {
        let length = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
        let headers = self.record.headers.iter();
        let headers: usize = headers
            .map(|it| size_of_val(it) + it.key.len() + length(&it.value))
            .sum();
        size_of::<Self>() + length(&self.record.key) + length(&self.record.value) + headers
    }
}
