//! Transactions as coordinators and partitions describe them.

use std::time::Duration;

use quipu_model::{Offset, ProducerIdentity, TimestampMs};
use quipu_proto::v1;
pub use quipu_proto::v1::TransactionState;

use crate::{Result, error::Error, producer::identity};

/// A transactional id and its current or last transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionDescription {
    /// The transactional id.
    pub transactional_id: String,
    /// The node id of the coordinator, if it is known.
    pub coordinator: Option<u64>,
    /// The producer id and its epoch.
    pub producer: ProducerIdentity,
    /// The state of the transaction.
    pub state: TransactionState,
    /// The time after which the coordinator aborts an open transaction.
    pub timeout: Duration,
    /// When the transaction began, or `None` if it has ended.
    pub started_at: Option<TimestampMs>,
    /// The topics and partitions of a transaction that has not ended. Only
    /// [`Transactions::describe`](crate::Transactions::describe) returns them.
    pub partitions: Vec<(String, u32)>,
}

impl TransactionDescription {
    pub(super) fn from_proto(
        described: v1::TransactionDescription,
        coordinator: Option<u64>,
    ) -> Result<Self> {
        let state = described.state();
        let producer = described.producer.ok_or_else(incomplete)?;
        let partitions = described.partitions.into_iter();
        Ok(Self {
            transactional_id: producer.transactional_id,
            coordinator,
            producer: identity::from_proto(producer.producer_id, producer.producer_epoch)?,
            state,
            timeout: Duration::from_millis(described.timeout_ms.into()),
            started_at: described.started_at_ms.map(TimestampMs::new),
            partitions: partitions.map(|it| (it.topic, it.partition)).collect(),
        })
    }
}

/// A transaction that has records but no marker in a partition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OpenTransaction {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: u32,
    /// The offset of the first record. Consumers of committed records cannot pass it.
    pub first_offset: Offset,
    /// The producer id and its epoch.
    pub producer: ProducerIdentity,
    /// When the producer last wrote to the partition.
    pub last_write: TimestampMs,
}

impl OpenTransaction {
    pub(super) fn from_proto(open: v1::OpenTransaction) -> Result<Self> {
        let v1::TransactionPartition { topic, partition } =
            open.partition.ok_or_else(incomplete)?;
        Ok(Self {
            topic,
            partition,
            first_offset: Offset::new(open.first_offset),
            producer: identity::from_proto(open.producer_id, open.producer_epoch)?,
            last_write: TimestampMs::new(open.last_write_ms),
        })
    }
}

fn incomplete() -> Error {
    Error::malformed("the broker's description of a transaction is incomplete")
}
