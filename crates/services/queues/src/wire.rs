//! The encoding of the queue API between nodes. gRPC clients use the same encoding.

use std::time::Duration;

use quipu_coordinator::{
    group::MemberId,
    queue::{OffsetRange, PendingRecords, PendingState, Receipt, SettleAction, Settlement, Stamp},
};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{
    Offset, PartitionId, TimestampMs,
    batch::{Record, RecordHeader},
};
use quipu_proto::v1::{self, pending_range::State};

use crate::messages::{QueueLength, QueueMember, QueueMessage, QueueName};

fn milliseconds(duration: Duration) -> u64 {
    duration.as_millis().try_into().unwrap_or(u64::MAX)
}

fn count(number: u32) -> u16 {
    number.try_into().unwrap_or(u16::MAX)
}

impl From<&QueueName> for v1::QueueName {
    fn from(name: &QueueName) -> Self {
        Self {
            topic: name.topic.as_str().to_owned(),
            group: name.group.as_str().to_owned(),
        }
    }
}

impl TryFrom<v1::QueueName> for QueueName {
    type Error = BrokerError;

    fn try_from(name: v1::QueueName) -> Result<Self, BrokerError> {
        Self::new(&name.topic, &name.group)
    }
}

impl From<&QueueMember> for v1::QueueMember {
    fn from(member: &QueueMember) -> Self {
        Self {
            queue: Some((&member.queue).into()),
            member_id: member.id.as_str().to_owned(),
            lock_ms: member.lock_duration.map(milliseconds),
            batch_keys: member.batch_keys,
        }
    }
}

impl TryFrom<v1::QueueMember> for QueueMember {
    type Error = BrokerError;

    fn try_from(member: v1::QueueMember) -> Result<Self, BrokerError> {
        Ok(Self {
            queue: member.queue.unwrap_or_default().try_into()?,
            id: MemberId::new(&member.member_id)?,
            lock_duration: member.lock_ms.map(Duration::from_millis),
            batch_keys: member.batch_keys,
        })
    }
}

pub fn encode_range(range: OffsetRange) -> v1::MessageRange {
    v1::MessageRange {
        first_offset: range.first.get(),
        end_offset: range.end.get(),
    }
}

pub fn decode_range(range: v1::MessageRange) -> OffsetRange {
    OffsetRange::new(
        Offset::new(range.first_offset),
        Offset::new(range.end_offset),
    )
}

fn encode_receipt(receipt: Receipt) -> v1::Receipt {
    v1::Receipt {
        partition: receipt.partition.get(),
        offset: receipt.offset.get(),
        delivery: receipt.delivery.into(),
        stamp: receipt.stamp.map_or(0, Stamp::get),
    }
}

fn decode_receipt(receipt: v1::Receipt) -> Receipt {
    Receipt {
        partition: PartitionId::new(receipt.partition),
        offset: Offset::new(receipt.offset),
        delivery: count(receipt.delivery),
        stamp: Stamp::new(receipt.stamp),
    }
}

pub(crate) fn encode_settlement(settlement: Settlement) -> v1::Settlement {
    let (action, duration, cause) = match settlement.action {
        SettleAction::Accept => (v1::SettleAction::Accept, None, String::new()),
        SettleAction::Retry { delay, cause } => (v1::SettleAction::Retry, delay, cause),
        SettleAction::Reject { cause } => (v1::SettleAction::Reject, None, cause),
        SettleAction::Requeue => (v1::SettleAction::Requeue, None, String::new()),
        SettleAction::Extend(duration) => (v1::SettleAction::Extend, duration, String::new()),
    };
    v1::Settlement {
        receipt: Some(encode_receipt(settlement.receipt)),
        action: action.into(),
        duration_ms: duration.map(milliseconds),
        cause,
    }
}

/// Converts a settlement from its message.
///
/// # Errors
/// Returns an error if the message lacks its receipt or its action.
pub fn decode_settlement(settlement: v1::Settlement) -> Result<Settlement, BrokerError> {
    let incomplete = || {
        BrokerError::new(
            Reason::InvalidRequest,
            "a settlement is incomplete: set its receipt and its action",
        )
    };
    let duration = settlement.duration_ms.map(Duration::from_millis);
    let action = match settlement.action() {
        v1::SettleAction::Accept => SettleAction::Accept,
        v1::SettleAction::Retry => SettleAction::Retry {
            delay: duration,
            cause: settlement.cause,
        },
        v1::SettleAction::Reject => SettleAction::Reject {
            cause: settlement.cause,
        },
        v1::SettleAction::Requeue => SettleAction::Requeue,
        v1::SettleAction::Extend => SettleAction::Extend(duration),
        v1::SettleAction::Unspecified => return Err(incomplete()),
    };
    Ok(Settlement {
        receipt: decode_receipt(settlement.receipt.ok_or_else(incomplete)?),
        action,
    })
}

/// Converts a record to its plain form.
pub fn encode_record(record: Record) -> v1::PlainRecord {
    let headers = record.headers.into_iter().map(|header| v1::Header {
        key: String::from_utf8_lossy(&header.key).into_owned(),
        value: header.value,
    });
    let timestamp = Some(record.timestamp).filter(|timestamp| *timestamp != TimestampMs::NONE);
    v1::PlainRecord {
        key: record.key,
        value: record.value,
        headers: headers.collect(),
        timestamp_ms: timestamp.map(TimestampMs::get),
    }
}

/// Converts a record from its plain form.
pub fn decode_record(record: v1::PlainRecord, offset: Offset) -> Record {
    let headers = record.headers.into_iter().map(|header| RecordHeader {
        key: header.key.into(),
        value: header.value,
    });
    Record {
        offset,
        timestamp: record
            .timestamp_ms
            .map_or(TimestampMs::NONE, TimestampMs::new),
        key: record.key,
        value: record.value,
        headers: headers.collect(),
    }
}

impl From<QueueMessage> for v1::QueueMessage {
    fn from(message: QueueMessage) -> Self {
        Self {
            receipt: Some(encode_receipt(message.receipt)),
            record: Some(encode_record(message.record)),
            failures: message.failures.into(),
            first_failed_at_ms: message.first_failed_at.map(TimestampMs::get),
        }
    }
}

impl From<v1::QueueMessage> for QueueMessage {
    fn from(message: v1::QueueMessage) -> Self {
        let receipt = decode_receipt(message.receipt.unwrap_or_default());
        Self {
            receipt,
            record: decode_record(message.record.unwrap_or_default(), receipt.offset),
            failures: count(message.failures),
            first_failed_at: message.first_failed_at_ms.map(TimestampMs::new),
        }
    }
}

impl From<QueueLength> for v1::QueueLength {
    fn from(length: QueueLength) -> Self {
        Self {
            waiting: length.waiting,
            locked: length.locked,
            delayed: length.delayed,
            dead: length.dead,
            oldest_timestamp_ms: length.oldest.map(TimestampMs::get),
        }
    }
}

impl From<v1::QueueLength> for QueueLength {
    fn from(length: v1::QueueLength) -> Self {
        Self {
            waiting: length.waiting,
            locked: length.locked,
            delayed: length.delayed,
            dead: length.dead,
            oldest: length.oldest_timestamp_ms.map(TimestampMs::new),
            waiting_bytes: 0,
            first_written: None,
            is_age_unknown: false,
            loaded_for: None,
        }
    }
}

/// Converts pending records to their message.
pub fn encode_pending(pending: PendingRecords) -> v1::PendingRange {
    v1::PendingRange {
        first_offset: pending.range.first.get(),
        end_offset: pending.range.end.get(),
        deliveries: pending.deliveries.into(),
        failures: pending.failures.into(),
        state: match pending.state {
            PendingState::Waiting => None,
            PendingState::Locked(member, left) => Some(State::Locked(v1::PendingLock {
                member_id: member.as_str().to_owned(),
                remaining_ms: milliseconds(left),
            })),
            PendingState::Delayed(until) => Some(State::DelayedUntilMs(until.get())),
            PendingState::Dead(cause) => Some(State::Dead(cause.as_ref().to_owned())),
        },
    }
}

pub(crate) fn decode_pending(pending: v1::PendingRange) -> Result<PendingRecords, BrokerError> {
    Ok(PendingRecords {
        range: OffsetRange::new(
            Offset::new(pending.first_offset),
            Offset::new(pending.end_offset),
        ),
        deliveries: count(pending.deliveries),
        failures: count(pending.failures),
        state: match pending.state {
            None => PendingState::Waiting,
            Some(State::Locked(lock)) => PendingState::Locked(
                MemberId::new(&lock.member_id)?,
                Duration::from_millis(lock.remaining_ms),
            ),
            Some(State::DelayedUntilMs(until)) => PendingState::Delayed(TimestampMs::new(until)),
            Some(State::Dead(cause)) => PendingState::Dead(cause.into()),
        },
    })
}
