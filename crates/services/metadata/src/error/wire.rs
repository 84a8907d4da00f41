//! The encoding of errors between nodes. gRPC clients receive the same encoding.

use quipu_model::{NodeId, Offset};
use quipu_proto::v1;
use quipu_transport::error_status;
use tonic::{Code, Status};

use super::{BrokerError, NodeAddress, Outcome, Reason};

impl From<Reason> for v1::ErrorReason {
    fn from(reason: Reason) -> Self {
        match reason {
            Reason::InvalidRequest => Self::InvalidRequest,
            Reason::InvalidBatch => Self::InvalidBatch,
            Reason::InvalidTimestamp => Self::InvalidTimestamp,
            Reason::BatchTooLarge => Self::BatchTooLarge,
            Reason::UnknownTopic => Self::UnknownTopic,
            Reason::UnknownPartition => Self::UnknownPartition,
            Reason::TopicAlreadyExists => Self::TopicAlreadyExists,
            Reason::InvalidTopicName => Self::InvalidTopicName,
            Reason::InvalidConfig => Self::InvalidConfig,
            Reason::OffsetOutOfRange => Self::OffsetOutOfRange,
            Reason::NotLeader => Self::NotLeader,
            // Both have the same reason in the API. The field `retryable` distinguishes them.
            Reason::EarlierBatchMissing | Reason::OutOfOrderSequence => Self::OutOfOrderSequence,
            Reason::ProducerFenced => Self::ProducerFenced,
            Reason::DuplicateSequence => Self::DuplicateSequence,
            Reason::DiskFull => Self::DiskFull,
            Reason::Overloaded => Self::Overloaded,
            Reason::ShuttingDown => Self::ShuttingDown,
            Reason::StorageFailed => Self::StorageFailed,
            Reason::PartitionDamaged => Self::PartitionDamaged,
            Reason::TimedOut => Self::TimedOut,
            Reason::InternalTopic => Self::InternalTopic,
            Reason::Internal => Self::Internal,
            Reason::NodeRemoved => Self::NodeRemoved,
            Reason::NotCoordinator => Self::NotCoordinator,
            Reason::CoordinatorLoading => Self::CoordinatorLoading,
            Reason::UnknownGroup => Self::UnknownGroup,
            Reason::UnknownMember => Self::UnknownMember,
            Reason::MemberFenced => Self::MemberFenced,
            Reason::PartitionNotOwned => Self::PartitionNotOwned,
            Reason::GroupNotEmpty => Self::GroupNotEmpty,
            Reason::OtherGroupKind => Self::OtherGroupKind,
            Reason::GroupLimit => Self::GroupLimit,
            Reason::RebalanceInProgress => Self::RebalanceInProgress,
            Reason::QuorumLost => Self::QuorumLost,
            Reason::OtherCluster => Self::OtherCluster,
            Reason::QueueFull => Self::QueueFull,
            Reason::ConfirmationRequired => Self::ConfirmationRequired,
            Reason::NotLocked => Self::NotLocked,
            Reason::Unauthenticated => Self::Unauthenticated,
            Reason::TopicForbidden => Self::TopicForbidden,
            Reason::GroupForbidden => Self::GroupForbidden,
            Reason::ClusterForbidden => Self::ClusterForbidden,
            Reason::SecurityDisabled => Self::SecurityDisabled,
            Reason::UnknownUser => Self::UnknownUser,
            Reason::UserAlreadyExists => Self::UserAlreadyExists,
            Reason::UpgradeRequired => Self::UpgradeRequired,
            Reason::TransactionalIdForbidden => Self::TransactionalIdForbidden,
            Reason::UnknownTransactionalId => Self::UnknownTransactionalId,
            Reason::InvalidTransactionTimeout => Self::InvalidTransactionTimeout,
            Reason::InvalidTransactionState => Self::InvalidTransactionState,
            Reason::ConcurrentTransactions => Self::ConcurrentTransactions,
            Reason::TransactionAborted => Self::TransactionAborted,
            Reason::NotInTransaction => Self::NotInTransaction,
            Reason::UnstableOffsets => Self::UnstableOffsets,
            Reason::KeyConflict => Self::KeyConflict,
            Reason::KeyMoved => Self::KeyMoved,
        }
    }
}

/// Converts an error that another node returned. An unknown reason of a later version becomes an
/// error that is not retryable.
impl From<v1::Error> for BrokerError {
    fn from(error: v1::Error) -> Self {
        let reason = match error.reason() {
            v1::ErrorReason::InvalidRequest => Reason::InvalidRequest,
            v1::ErrorReason::InvalidBatch => Reason::InvalidBatch,
            v1::ErrorReason::InvalidTimestamp => Reason::InvalidTimestamp,
            v1::ErrorReason::BatchTooLarge => Reason::BatchTooLarge,
            v1::ErrorReason::UnknownTopic => Reason::UnknownTopic,
            v1::ErrorReason::UnknownPartition => Reason::UnknownPartition,
            v1::ErrorReason::TopicAlreadyExists => Reason::TopicAlreadyExists,
            v1::ErrorReason::InvalidTopicName => Reason::InvalidTopicName,
            v1::ErrorReason::InvalidConfig => Reason::InvalidConfig,
            v1::ErrorReason::OffsetOutOfRange => Reason::OffsetOutOfRange,
            v1::ErrorReason::NotLeader => Reason::NotLeader,
            v1::ErrorReason::OutOfOrderSequence => Reason::OutOfOrderSequence,
            v1::ErrorReason::ProducerFenced => Reason::ProducerFenced,
            v1::ErrorReason::DuplicateSequence => Reason::DuplicateSequence,
            v1::ErrorReason::DiskFull => Reason::DiskFull,
            v1::ErrorReason::Overloaded => Reason::Overloaded,
            v1::ErrorReason::ShuttingDown => Reason::ShuttingDown,
            v1::ErrorReason::StorageFailed => Reason::StorageFailed,
            v1::ErrorReason::PartitionDamaged => Reason::PartitionDamaged,
            v1::ErrorReason::TimedOut => Reason::TimedOut,
            v1::ErrorReason::InternalTopic => Reason::InternalTopic,
            v1::ErrorReason::NodeRemoved => Reason::NodeRemoved,
            v1::ErrorReason::NotCoordinator => Reason::NotCoordinator,
            v1::ErrorReason::CoordinatorLoading => Reason::CoordinatorLoading,
            v1::ErrorReason::UnknownGroup => Reason::UnknownGroup,
            v1::ErrorReason::UnknownMember => Reason::UnknownMember,
            v1::ErrorReason::MemberFenced => Reason::MemberFenced,
            v1::ErrorReason::PartitionNotOwned => Reason::PartitionNotOwned,
            v1::ErrorReason::GroupNotEmpty => Reason::GroupNotEmpty,
            v1::ErrorReason::OtherGroupKind => Reason::OtherGroupKind,
            v1::ErrorReason::GroupLimit => Reason::GroupLimit,
            v1::ErrorReason::RebalanceInProgress => Reason::RebalanceInProgress,
            v1::ErrorReason::QuorumLost => Reason::QuorumLost,
            v1::ErrorReason::OtherCluster => Reason::OtherCluster,
            v1::ErrorReason::QueueFull => Reason::QueueFull,
            v1::ErrorReason::ConfirmationRequired => Reason::ConfirmationRequired,
            v1::ErrorReason::NotLocked => Reason::NotLocked,
            v1::ErrorReason::Unauthenticated => Reason::Unauthenticated,
            v1::ErrorReason::TopicForbidden => Reason::TopicForbidden,
            v1::ErrorReason::GroupForbidden => Reason::GroupForbidden,
            v1::ErrorReason::ClusterForbidden => Reason::ClusterForbidden,
            v1::ErrorReason::SecurityDisabled => Reason::SecurityDisabled,
            v1::ErrorReason::UnknownUser => Reason::UnknownUser,
            v1::ErrorReason::UserAlreadyExists => Reason::UserAlreadyExists,
            v1::ErrorReason::UpgradeRequired => Reason::UpgradeRequired,
            v1::ErrorReason::TransactionalIdForbidden => Reason::TransactionalIdForbidden,
            v1::ErrorReason::UnknownTransactionalId => Reason::UnknownTransactionalId,
            v1::ErrorReason::InvalidTransactionTimeout => Reason::InvalidTransactionTimeout,
            v1::ErrorReason::InvalidTransactionState => Reason::InvalidTransactionState,
            v1::ErrorReason::ConcurrentTransactions => Reason::ConcurrentTransactions,
            v1::ErrorReason::TransactionAborted => Reason::TransactionAborted,
            v1::ErrorReason::NotInTransaction => Reason::NotInTransaction,
            v1::ErrorReason::UnstableOffsets => Reason::UnstableOffsets,
            v1::ErrorReason::KeyConflict => Reason::KeyConflict,
            v1::ErrorReason::KeyMoved => Reason::KeyMoved,
            v1::ErrorReason::Internal | v1::ErrorReason::Unspecified => Reason::Internal,
        };
        let outcome = match error.outcome() {
            v1::Outcome::Definite => Outcome::Definite,
            v1::Outcome::Indefinite | v1::Outcome::Unspecified => Outcome::Indefinite,
        };
        Self {
            reason,
            message: error.message,
            outcome,
            record: None,
            conflict: error.conflict_offset.map(Offset::new),
            leader: error.leader.map(|node| NodeAddress {
                id: NodeId::new(node.id),
                address: node.address,
            }),
        }
    }
}

fn code(reason: Reason) -> Code {
    match reason {
        Reason::InvalidRequest
        | Reason::InvalidBatch
        | Reason::InvalidTimestamp
        | Reason::BatchTooLarge
        | Reason::InvalidTopicName
        | Reason::InvalidConfig
        | Reason::InvalidTransactionTimeout => Code::InvalidArgument,
        Reason::UnknownTopic
        | Reason::UnknownPartition
        | Reason::UnknownGroup
        | Reason::UnknownUser
        | Reason::UnknownTransactionalId => Code::NotFound,
        Reason::TopicAlreadyExists | Reason::DuplicateSequence | Reason::UserAlreadyExists => {
            Code::AlreadyExists
        }
        Reason::OffsetOutOfRange => Code::OutOfRange,
        Reason::EarlierBatchMissing
        | Reason::OutOfOrderSequence
        | Reason::ProducerFenced
        | Reason::NodeRemoved
        | Reason::UnknownMember
        | Reason::MemberFenced
        | Reason::PartitionNotOwned
        | Reason::GroupNotEmpty
        | Reason::OtherGroupKind
        | Reason::RebalanceInProgress
        | Reason::NotLocked
        | Reason::OtherCluster
        | Reason::SecurityDisabled
        | Reason::UpgradeRequired
        | Reason::InvalidTransactionState => Code::FailedPrecondition,
        Reason::TransactionAborted | Reason::NotInTransaction | Reason::KeyConflict => {
            Code::Aborted
        }
        Reason::ConfirmationRequired | Reason::KeyMoved => Code::FailedPrecondition,
        Reason::DiskFull | Reason::Overloaded | Reason::GroupLimit | Reason::QueueFull => {
            Code::ResourceExhausted
        }
        Reason::NotLeader
        | Reason::ShuttingDown
        | Reason::StorageFailed
        | Reason::NotCoordinator
        | Reason::CoordinatorLoading
        | Reason::QuorumLost
        | Reason::ConcurrentTransactions
        | Reason::UnstableOffsets => Code::Unavailable,
        Reason::PartitionDamaged => Code::DataLoss,
        Reason::TimedOut => Code::DeadlineExceeded,
        Reason::InternalTopic
        | Reason::TopicForbidden
        | Reason::GroupForbidden
        | Reason::ClusterForbidden
        | Reason::TransactionalIdForbidden => Code::PermissionDenied,
        Reason::Unauthenticated => Code::Unauthenticated,
        Reason::Internal => Code::Internal,
    }
}

impl From<NodeAddress> for v1::Node {
    fn from(node: NodeAddress) -> Self {
        Self {
            id: node.id.get(),
            address: node.address,
        }
    }
}

impl From<BrokerError> for v1::Error {
    fn from(error: BrokerError) -> Self {
        let outcome = match error.outcome {
            Outcome::Definite => v1::Outcome::Definite,
            Outcome::Indefinite => v1::Outcome::Indefinite,
        };
        Self {
            reason: v1::ErrorReason::from(error.reason).into(),
            retryable: error.reason.is_retryable(),
            outcome: outcome.into(),
            leader: error.leader.map(v1::Node::from),
            conflict_offset: error.conflict.map(Offset::get),
            message: error.message,
        }
    }
}

/// Creates a status with a `google.rpc.ErrorInfo` and a `quipu.v1.Error` as details.
impl From<BrokerError> for Status {
    fn from(error: BrokerError) -> Self {
        error_status(code(error.reason), &error.into())
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use quipu_model::NodeId;
    use quipu_proto::v1;
    use tonic::{Code, Status};
    use tonic_types::{StatusExt, pb};

    use super::{BrokerError, NodeAddress, Reason};

    #[test]
    fn status_carries_error_details() {
        let error = BrokerError {
            leader: Some(NodeAddress {
                id: NodeId::new(2),
                address: "b:9093".to_owned(),
            }),
            ..BrokerError::new(Reason::NotLeader, "ask node 2")
        };
        let status = Status::from(error);
        assert_eq!(status.code(), Code::Unavailable);
        assert_eq!(status.message(), "ask node 2");

        let info = status.get_details_error_info().unwrap();
        assert_eq!(info.reason, "NOT_LEADER");
        assert_eq!(info.domain, "quipu.dev");
        assert_eq!(info.metadata["retryable"], "true");
        assert_eq!(info.metadata["outcome"], "DEFINITE");
        assert_eq!(info.metadata["leader_id"], "2");
        assert_eq!(info.metadata["leader_address"], "b:9093");

        let details = pb::Status::decode(status.details()).unwrap();
        let own = v1::Error::decode(&details.details[1].value[..]).unwrap();
        assert_eq!(own.reason(), v1::ErrorReason::NotLeader);
        assert_eq!(own.outcome(), v1::Outcome::Definite);
        assert!(own.retryable);
    }

    #[test]
    fn timeout_has_indefinite_outcome() {
        let error = v1::Error::from(BrokerError::indefinite(Reason::TimedOut, "late"));
        assert_eq!(error.outcome(), v1::Outcome::Indefinite);
    }
}
