//! The error type of the broker, which all protocols share.

mod wire;

use std::fmt;

use quipu_coordinator::{group::GroupError, queue::QueueError, transaction::TransactionError};
use quipu_model::{
    ConfigError, InvalidTopicName, InvalidTransactionalId, NodeId, Offset, TransactionalId,
    acl::InvalidAcl, batch::BatchError,
};
use quipu_replication::AppendError;
use quipu_storage::{PartitionDamage, ReadError, ReserveError, StorageFailure};

/// The kind of an error. The gRPC API's `ErrorReason` has the same names, with one exception.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    InvalidRequest,
    InvalidBatch,
    InvalidTimestamp,
    BatchTooLarge,
    UnknownTopic,
    UnknownPartition,
    TopicAlreadyExists,
    InvalidTopicName,
    InvalidConfig,
    OffsetOutOfRange,
    NotLeader,
    /// A batch arrived before its predecessor. The producer must send both again, in order.
    EarlierBatchMissing,
    /// The producer lost a batch that precedes this one.
    OutOfOrderSequence,
    ProducerFenced,
    DuplicateSequence,
    DiskFull,
    Overloaded,
    ShuttingDown,
    StorageFailed,
    PartitionDamaged,
    TimedOut,
    InternalTopic,
    Internal,
    NodeRemoved,
    NotCoordinator,
    CoordinatorLoading,
    UnknownGroup,
    UnknownMember,
    MemberFenced,
    PartitionNotOwned,
    GroupNotEmpty,
    OtherGroupKind,
    GroupLimit,
    RebalanceInProgress,
    /// Too few nodes are reachable, so the cluster metadata cannot be changed or a group has no
    /// coordinator.
    QuorumLost,
    /// The client expects a different cluster.
    OtherCluster,
    /// A queue of the topic has reached its maximum length.
    QueueFull,
    /// The change would lose data or a quorum, and no confirmed plan has shown that.
    ConfirmationRequired,
    /// The member does not hold the message.
    NotLocked,
    /// The credentials are missing, wrong, expired or revoked.
    Unauthenticated,
    TopicForbidden,
    GroupForbidden,
    ClusterForbidden,
    /// The request needs a node that was started with certificates.
    SecurityDisabled,
    UnknownUser,
    UserAlreadyExists,
    /// The change needs a newer version on some nodes.
    UpgradeRequired,
    TransactionalIdForbidden,
    UnknownTransactionalId,
    InvalidTransactionTimeout,
    InvalidTransactionState,
    /// The previous transaction of the transactional id is still ending.
    ConcurrentTransactions,
    /// The coordinator has aborted the transaction. The producer can continue in a new epoch.
    TransactionAborted,
    /// The write does not belong to an open transaction. The producer must abort.
    NotInTransaction,
    /// A transaction has pending offsets for the partition.
    UnstableOffsets,
    /// The key of a conditional append has another record.
    KeyConflict,
    /// Added partitions have moved the key.
    KeyMoved,
}

impl Reason {
    /// Returns whether the same request may succeed later, on this node or another one.
    pub fn is_retryable(self) -> bool {
        matches!(
            self,
            Self::NotLeader
                | Self::EarlierBatchMissing
                | Self::DiskFull
                | Self::Overloaded
                | Self::ShuttingDown
                | Self::StorageFailed
                | Self::TimedOut
                | Self::NotCoordinator
                | Self::CoordinatorLoading
                | Self::QuorumLost
                | Self::QueueFull
                | Self::ConcurrentTransactions
                | Self::UnstableOffsets
        )
    }
}

/// Whether a failed operation may have taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The operation had no effect.
    Definite,
    /// The operation may have taken effect, or may still do so.
    Indefinite,
}

/// A node id and the node's address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeAddress {
    pub id: NodeId,
    /// The `host:port` of the node's gRPC listener.
    pub address: String,
}

impl fmt::Display for NodeAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address.as_str() {
            "" => write!(f, "node {}", self.id),
            address => write!(f, "node {} ({address})", self.id),
        }
    }
}

/// The error of a failed request.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct BrokerError {
    pub reason: Reason,
    /// A one-line message for humans: what failed and how to fix it.
    pub message: String,
    pub outcome: Outcome,
    /// The node to send the request to instead, if it is known.
    pub leader: Option<NodeAddress>,
    /// The index of the record that made a batch invalid.
    pub record: Option<u32>,
    /// For [`Reason::KeyConflict`]: the offset of the other record.
    pub conflict: Option<Offset>,
}

impl BrokerError {
    /// Creates an error for an operation that had no effect.
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: message.into(),
            outcome: Outcome::Definite,
            leader: None,
            record: None,
            conflict: None,
        }
    }

    /// Creates an error for an operation that may have taken effect.
    pub fn indefinite(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            outcome: Outcome::Indefinite,
            ..Self::new(reason, message)
        }
    }

    /// The error for requests that arrive while the node shuts down.
    pub fn shutting_down() -> Self {
        Self::new(
            Reason::ShuttingDown,
            "the broker is shutting down: retry after its restart, or use another node",
        )
    }

    /// The error for a request that the transaction coordinator has rejected.
    pub fn transaction(id: &TransactionalId, error: TransactionError) -> Self {
        let reason = match error {
            TransactionError::UnknownId => Reason::UnknownTransactionalId,
            TransactionError::Fenced => Reason::ProducerFenced,
            TransactionError::Aborted => Reason::TransactionAborted,
            TransactionError::NotOpen | TransactionError::AlreadyDecided => {
                Reason::InvalidTransactionState
            }
            TransactionError::NotRegistered | TransactionError::TooManyPartitions(_) => {
                Reason::NotInTransaction
            }
            TransactionError::StillEnding => Reason::ConcurrentTransactions,
            TransactionError::InvalidTimeout => Reason::InvalidTransactionTimeout,
            TransactionError::TooManyNewIds => Reason::InvalidRequest,
            TransactionError::CoordinatorFull | TransactionError::NeedsProducerId => {
                Reason::Overloaded
            }
        };
        Self::new(
            reason,
            format!("transactional id {:?} {error}", id.as_str()),
        )
    }

    /// The error for an unknown topic. The message repeats only the beginning of the name, because
    /// the client may send a name of any length.
    pub fn unknown_topic(name: &str) -> Self {
        let name: String = name.chars().take(64).collect();
        Self::new(
            Reason::UnknownTopic,
            format!("unknown topic {name:?}: check its name, or create it"),
        )
    }
}

impl From<BatchError> for BrokerError {
    fn from(error: BatchError) -> Self {
        let message = format!("the record batch is invalid: {error}");
        Self {
            record: match error {
                BatchError::BadRecord { index, .. } => Some(index),
                _ => None,
            },
            ..Self::new(Reason::InvalidBatch, message)
        }
    }
}

impl From<InvalidTopicName> for BrokerError {
    fn from(error: InvalidTopicName) -> Self {
        Self::new(Reason::InvalidTopicName, error.to_string())
    }
}

impl From<InvalidTransactionalId> for BrokerError {
    fn from(error: InvalidTransactionalId) -> Self {
        Self::new(Reason::InvalidRequest, error.to_string())
    }
}

impl From<InvalidAcl> for BrokerError {
    fn from(error: InvalidAcl) -> Self {
        Self::new(Reason::InvalidRequest, error.to_string())
    }
}

impl From<ConfigError> for BrokerError {
    fn from(error: ConfigError) -> Self {
        Self::new(Reason::InvalidConfig, error.to_string())
    }
}

impl From<GroupError> for BrokerError {
    fn from(error: GroupError) -> Self {
        let reason = match &error {
            GroupError::Invalid(_)
            | GroupError::InvalidPattern(_)
            | GroupError::UnknownAssignor(_)
            | GroupError::SessionTimeout { .. }
            | GroupError::MetadataTooLong { .. } => Reason::InvalidRequest,
            GroupError::UnknownGroup(_) => Reason::UnknownGroup,
            GroupError::NotEmpty(_) | GroupError::Subscribed { .. } => Reason::GroupNotEmpty,
            GroupError::UnknownMember(_)
            | GroupError::TimedOut(_)
            | GroupError::MemberIdRequired(_)
            | GroupError::UnknownInstance(_) => Reason::UnknownMember,
            GroupError::Replaced(_)
            | GroupError::StaleEpoch { .. }
            | GroupError::EpochMismatch { .. }
            | GroupError::EpochRequired(_)
            | GroupError::FencedInstance(_)
            | GroupError::UnreleasedInstance(_)
            | GroupError::StaleGeneration { .. } => Reason::MemberFenced,
            GroupError::NotOwned(_) => Reason::PartitionNotOwned,
            GroupError::LimitReached { .. }
            | GroupError::CoordinatorFull { .. }
            | GroupError::OutOfMemory { .. } => Reason::GroupLimit,
            GroupError::KindMismatch(_) | GroupError::InconsistentProtocol => {
                Reason::OtherGroupKind
            }
            GroupError::RebalanceInProgress => Reason::RebalanceInProgress,
        };
        Self::new(reason, error.to_string())
    }
}

impl From<QueueError> for BrokerError {
    fn from(error: QueueError) -> Self {
        let reason = match &error {
            QueueError::UnknownGroup(_) => Reason::UnknownGroup,
            QueueError::RecordsHeld(_) | QueueError::DeadLettersPending(_) => Reason::GroupNotEmpty,
            QueueError::NotHeld(_) | QueueError::NotPending(_) => Reason::NotLocked,
            QueueError::InvalidRange(_) => Reason::InvalidRequest,
            QueueError::Superseded => Reason::NotCoordinator,
            QueueError::TooManyGroups { .. } => Reason::GroupLimit,
            QueueError::OutOfMemory { .. } => Reason::Overloaded,
        };
        Self::new(reason, error.to_string())
    }
}

impl From<&PartitionDamage> for BrokerError {
    fn from(damage: &PartitionDamage) -> Self {
        Self::new(Reason::PartitionDamaged, damage.to_string())
    }
}

impl From<StorageFailure> for BrokerError {
    fn from(failure: StorageFailure) -> Self {
        Self::indefinite(Reason::StorageFailed, failure.to_string())
    }
}

impl From<ReadError> for BrokerError {
    fn from(error: ReadError) -> Self {
        let reason = match &error {
            ReadError::OutOfRange { .. } => Reason::OffsetOutOfRange,
            ReadError::Damaged(_) => Reason::PartitionDamaged,
            ReadError::Bucket { error, .. } if error.is_damage() => Reason::PartitionDamaged,
            _ => Reason::StorageFailed,
        };
        Self::new(reason, error.to_string())
    }
}

impl From<ReserveError> for BrokerError {
    fn from(error: ReserveError) -> Self {
        match error {
            ReserveError::DiskFull { .. } => Self::new(Reason::DiskFull, error.to_string()),
            ReserveError::Busy => Self::new(Reason::Overloaded, error.to_string()),
            ReserveError::Damaged(damage) => Self::from(&*damage),
            ReserveError::Failed(failure) => Self::from(failure),
        }
    }
}

impl From<AppendError> for BrokerError {
    fn from(error: AppendError) -> Self {
        let reason = match &error {
            AppendError::NotLeader { .. }
            | AppendError::LeadershipLost { .. }
            | AppendError::Fatal(_) => Reason::NotLeader,
            AppendError::Fenced { .. } => Reason::ProducerFenced,
            AppendError::EarlierBatchMissing { .. } => Reason::EarlierBatchMissing,
            AppendError::OutOfOrder { .. } => Reason::OutOfOrderSequence,
            AppendError::DuplicateTooOld { .. } => Reason::DuplicateSequence,
            AppendError::NotInTransaction { .. } => Reason::NotInTransaction,
            AppendError::TooManyTransactions(_) | AppendError::TooManyProducers(_) => {
                Reason::Overloaded
            }
            AppendError::KeyWritten(_) => Reason::KeyConflict,
            AppendError::BadProducerFields => Reason::InvalidBatch,
            AppendError::TimedOut(_) => Reason::TimedOut,
            AppendError::ShuttingDown => Reason::ShuttingDown,
            AppendError::Failed(_) => Reason::StorageFailed,
            AppendError::Refused { .. } => Reason::InvalidRequest,
            AppendError::Reserve(_) => Reason::Internal,
        };
        let outcome = if error.is_definite() {
            Outcome::Definite
        } else {
            Outcome::Indefinite
        };
        match error {
            AppendError::Reserve(reserve) => Self::from(reserve),
            other => Self {
                outcome,
                ..Self::new(reason, other.to_string())
            },
        }
    }
}

/// The reason why a group request failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum GroupRequestError {
    /// The group coordinator rejected the request.
    #[error(transparent)]
    Refused(#[from] GroupError),
    /// The coordinator was not reached, or its result could not be stored.
    #[error(transparent)]
    Node(#[from] BrokerError),
}

impl From<GroupRequestError> for BrokerError {
    fn from(error: GroupRequestError) -> Self {
        match error {
            GroupRequestError::Refused(error) => error.into(),
            GroupRequestError::Node(error) => error,
        }
    }
}
