//! The requests, replies and notifications of the transaction coordinator.

use std::time::Duration;

use quipu_model::{
    Decision, PartitionKey, ProducerId, ProducerIdentity, TimestampMs, TransactionNumber,
    TransactionalId, batch::Marker,
};

/// The longest timeout of a transaction. It is Kafka's default for `transaction.max.timeout.ms`.
pub const MAX_TRANSACTION_TIMEOUT: Duration = Duration::from_mins(15);

/// The protocol that a producer uses (KIP-890).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TransactionVersion {
    /// The producer adds partitions before it writes to them, and keeps its epoch.
    V1,
    /// The leaders add their partitions, and each transaction has its own epoch.
    V2,
}

/// A request for one transactional id. A `spare_id` is an unused producer id. It can be `None`
/// until the coordinator replies with [`TransactionError::NeedsProducerId`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Request {
    /// Starts a new epoch and aborts the open transaction. A producer that names its `current`
    /// identity cannot fence its successor.
    Init {
        timeout: Duration,
        current: Option<ProducerIdentity>,
        spare_id: Option<ProducerId>,
    },
    /// Adds partitions to the transaction, and begins it if necessary.
    Add {
        producer: ProducerIdentity,
        partitions: Vec<PartitionKey>,
    },
    /// Checks that a partition belongs to the open transaction.
    Verify {
        producer: ProducerIdentity,
        partition: PartitionKey,
    },
    /// Decides the transaction. The reply does not wait for the markers.
    End {
        producer: ProducerIdentity,
        decision: Decision,
        version: TransactionVersion,
        spare_id: Option<ProducerId>,
    },
    /// Aborts the open transaction as if it had timed out.
    Abort,
    /// Waits until the markers of the last decision are written.
    AwaitMarkers,
}

/// The reply to a [`Request`].
pub type Reply = Result<Accepted, TransactionError>;

/// The state of a transactional id after a successful request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Accepted {
    /// The identity with which the producer continues.
    pub producer: ProducerIdentity,
    /// The current or last transaction.
    pub number: TransactionNumber,
}

/// The reason why a request was rejected. Each message continues after the transactional id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum TransactionError {
    #[error("is unknown, has expired or has another producer id: start a new producer")]
    UnknownId,
    #[error("has a newer epoch, so this producer is fenced: stop it")]
    Fenced,
    #[error(
        "had its transaction aborted, usually by its timeout: abort the transaction and repeat it"
    )]
    Aborted,
    #[error("has no open transaction: a transaction begins with its first record or offset")]
    NotOpen,
    #[error("has already ended its transaction with the opposite decision")]
    AlreadyDecided,
    #[error("has no open transaction with this partition: abort the transaction")]
    NotRegistered,
    #[error("is still ending its previous transaction: retry shortly")]
    StillEnding,
    #[error("requested an invalid transaction timeout: use 1 ms to 15 minutes")]
    InvalidTimeout,
    #[error("exceeds {0} partitions in one transaction: abort it and use smaller transactions")]
    TooManyPartitions(usize),
    #[error(
        "has a coordinator at its limit of ids or open transactions: retry later, and reuse transactional ids after a restart"
    )]
    CoordinatorFull,
    #[error(
        "is new, and its coordinator keeps its last places for applications that open fewer ids: reuse transactional ids after a restart"
    )]
    TooManyNewIds,
    #[error("needs a new producer id: repeat the request")]
    NeedsProducerId,
}

/// Asks the node to write a marker to each participant, and then to call
/// [`markers_written`](super::TransactionCoordinator::markers_written).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct MarkerOrder {
    pub id: TransactionalId,
    pub marker: Marker,
    pub participants: Vec<PartitionKey>,
}

/// The state of a producer's current or last transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TransactionState {
    /// The producer has not begun a transaction.
    Empty,
    Ongoing,
    /// The markers are being written.
    Ending(Decision),
    Ended(Decision),
}

/// The description of a transactional id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionView {
    pub id: TransactionalId,
    pub producer: ProducerIdentity,
    pub state: TransactionState,
    pub timeout: Duration,
    /// `None` unless the transaction is ongoing or ending.
    pub started_at: Option<TimestampMs>,
}
