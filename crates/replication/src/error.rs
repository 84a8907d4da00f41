//! Results and errors of appends.

use std::time::Duration;

use quipu_model::{NodeId, Offset, PartitionKey, ProducerEpoch, ProducerId, Sequence, TimestampMs};
use quipu_storage::{MAX_PRODUCERS, ReserveError, StorageFailure};

/// The condition for acknowledging an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acks {
    /// The batch is durable on a quorum.
    All,
    /// The leader has appended the batch. If there is no other replica, the batch is also durable.
    Leader,
    /// The append is acknowledged immediately.
    None,
}

/// The result of a successful append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Appended {
    /// The offset of the first record. `None` with [`Acks::None`].
    pub base_offset: Option<Offset>,
    /// Whether the batch had already been appended before.
    pub duplicate: bool,
    /// The timestamp of the records, if the batch has an append time and is not a duplicate.
    pub append_time: Option<TimestampMs>,
}

/// The reason why a batch was not acknowledged. Unless [`AppendError::is_definite`] returns `true`,
/// the batch may still be in the log.
#[derive(Debug, thiserror::Error)]
pub enum AppendError {
    /// This replica is not the leader. Retry at `leader`, or here after a short delay if it is
    /// unknown.
    #[error("this node is not the leader of {key}")]
    NotLeader {
        /// The partition.
        key: PartitionKey,
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// The batch was appended here, but another leader took over before it was committed.
    #[error(
        "leadership of {key} was lost before the batch was committed; it may still be in the log: resend it with the same sequence"
    )]
    LeadershipLost {
        /// The partition.
        key: PartitionKey,
    },
    /// The producer's epoch was fenced by a newer one.
    #[error(
        "producer {producer} has epoch {current}, and epoch {given} is fenced: request a new producer id"
    )]
    Fenced {
        /// The producer.
        producer: ProducerId,
        /// The epoch of the batch.
        given: ProducerEpoch,
        /// The newest known epoch.
        current: ProducerEpoch,
    },
    /// The batch arrived before a preceding one, which was rejected by this or an earlier leader or
    /// is still in flight.
    #[error(
        "producer {producer} sent sequence {given} to {key} before sequence {expected} was stored: resend all batches from {expected} on, in order"
    )]
    EarlierBatchMissing {
        /// The partition.
        key: PartitionKey,
        /// The producer.
        producer: ProducerId,
        /// The batch's first sequence.
        given: Sequence,
        /// The first sequence of the missing batch.
        expected: Sequence,
    },
    /// An earlier batch is missing, and the producer no longer has it.
    #[error(
        "producer {producer} sent sequence {given} to {key}, but {expected} is next: the producer lost the records in between, and must start a new epoch"
    )]
    OutOfOrder {
        /// The partition.
        key: PartitionKey,
        /// The producer.
        producer: ProducerId,
        /// The batch's first sequence.
        given: Sequence,
        /// The sequence that was expected.
        expected: Sequence,
    },
    /// The batch is a duplicate of one that was appended before the producer's last five batches.
    #[error(
        "producer {producer} resent sequence {given} to {key}, but the batch is too old for its offset to be known"
    )]
    DuplicateTooOld {
        /// The partition.
        key: PartitionKey,
        /// The producer.
        producer: ProducerId,
        /// The batch's first sequence.
        given: Sequence,
    },
    /// The batch is transactional but its transaction has ended here, or the batch does not belong
    /// to the producer's open transaction.
    #[error(
        "the request does not belong to an open transaction of producer {producer} in {key}: abort the transaction"
    )]
    NotInTransaction {
        /// The partition.
        key: PartitionKey,
        /// The producer.
        producer: ProducerId,
    },
    /// The partition has reached its limit of open transactions.
    #[error("{0} has too many open transactions: retry when some have ended")]
    TooManyTransactions(PartitionKey),
    /// The partition has reached its limit of producers, and does not know this one.
    #[error(
        "{0} has {MAX_PRODUCERS} idempotent producers, and refuses new ones until some expire: reuse producers, or lower the cluster's producer.id.expiration.ms"
    )]
    TooManyProducers(PartitionKey),
    /// A batch that can have the key of a conditional append was proposed before it.
    #[error("another batch for the key is in flight to {0}: check the condition again")]
    KeyWritten(PartitionKey),
    /// The batch has a producer id, but no epoch or no sequence.
    #[error("the batch has a producer id, but no epoch or sequence")]
    BadProducerFields,
    /// The log has no space for the batch, or cannot accept it.
    #[error(transparent)]
    Reserve(#[from] ReserveError),
    /// The timeout expired.
    #[error("not acknowledged within {0:?}; it may still be appended")]
    TimedOut(Duration),
    /// The current state of the group does not allow the operation.
    #[error("{key} was not changed: {reason}")]
    Refused {
        /// The partition.
        key: PartitionKey,
        /// The condition that prevents the operation.
        reason: String,
    },
    /// [`crate::Partition::shutdown`] was called.
    #[error("the partition is shutting down")]
    ShuttingDown,
    /// The node's disk failed. The node has to stop.
    #[error(transparent)]
    Failed(#[from] StorageFailure),
    /// The replica failed. It restarts automatically, unless it was shut down.
    #[error("the partition's replica failed: {0}")]
    Fatal(String),
}

impl AppendError {
    /// Returns whether it is certain that this call appended nothing. Otherwise, the batch may be
    /// in the log or may still be appended. Then only an idempotent producer can retry without the
    /// risk of a duplicate.
    pub fn is_definite(&self) -> bool {
        match self {
            Self::NotLeader { .. }
            | Self::Fenced { .. }
            | Self::EarlierBatchMissing { .. }
            | Self::TooManyTransactions(_)
            | Self::TooManyProducers(_)
            | Self::OutOfOrder { .. }
            | Self::DuplicateTooOld { .. }
            | Self::BadProducerFields
            | Self::KeyWritten(_)
            | Self::NotInTransaction { .. }
            | Self::Reserve(_)
            | Self::Refused { .. }
            | Self::ShuttingDown => true,
            Self::LeadershipLost { .. } | Self::TimedOut(_) | Self::Failed(_) | Self::Fatal(_) => {
                false
            }
        }
    }

    /// Returns whether the unchanged batch may be acknowledged if it is sent again to the leader.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NotLeader { .. }
            | Self::LeadershipLost { .. }
            | Self::EarlierBatchMissing { .. }
            | Self::TooManyTransactions(_)
            | Self::TooManyProducers(_)
            | Self::Reserve(
                ReserveError::DiskFull { .. } | ReserveError::Busy | ReserveError::Failed(_),
            )
            | Self::TimedOut(_)
            | Self::ShuttingDown
            | Self::Failed(_)
            | Self::Fatal(_) => true,
            Self::Fenced { .. }
            | Self::OutOfOrder { .. }
            | Self::DuplicateTooOld { .. }
            | Self::BadProducerFields
            | Self::KeyWritten(_)
            | Self::NotInTransaction { .. }
            | Self::Refused { .. }
            | Self::Reserve(ReserveError::Damaged(_)) => false,
        }
    }
}
