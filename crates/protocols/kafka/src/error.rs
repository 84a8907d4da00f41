//! The error codes of the protocol.

use quipu_broker::{
    BrokerError, Outcome, Reason,
    api::{GroupError, GroupRequestError},
};

/// An error code: <https://kafka.apache.org/protocol#protocol_error_codes>.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i16)]
pub(crate) enum ErrorCode {
    UnknownServerError = -1,
    None = 0,
    OffsetOutOfRange = 1,
    CorruptMessage = 2,
    UnknownTopicOrPartition = 3,
    LeaderNotAvailable = 5,
    NotLeaderOrFollower = 6,
    RequestTimedOut = 7,
    MessageTooLarge = 10,
    OffsetMetadataTooLarge = 12,
    CoordinatorLoadInProgress = 14,
    CoordinatorNotAvailable = 15,
    NotCoordinator = 16,
    InvalidTopic = 17,
    NotEnoughReplicas = 19,
    NotEnoughReplicasAfterAppend = 20,
    InvalidRequiredAcks = 21,
    IllegalGeneration = 22,
    InconsistentGroupProtocol = 23,
    InvalidGroupId = 24,
    UnknownMemberId = 25,
    InvalidSessionTimeout = 26,
    RebalanceInProgress = 27,
    TopicAuthorizationFailed = 29,
    GroupAuthorizationFailed = 30,
    ClusterAuthorizationFailed = 31,
    InvalidTimestamp = 32,
    UnsupportedSaslMechanism = 33,
    IllegalSaslState = 34,
    UnsupportedVersion = 35,
    TopicAlreadyExists = 36,
    InvalidPartitions = 37,
    InvalidReplicationFactor = 38,
    InvalidReplicaAssignment = 39,
    InvalidConfig = 40,
    InvalidRequest = 42,
    PolicyViolation = 44,
    OutOfOrderSequenceNumber = 45,
    DuplicateSequenceNumber = 46,
    InvalidProducerEpoch = 47,
    InvalidTxnState = 48,
    InvalidProducerIdMapping = 49,
    InvalidTransactionTimeout = 50,
    ConcurrentTransactions = 51,
    TransactionalIdAuthorizationFailed = 53,
    SecurityDisabled = 54,
    OperationNotAttempted = 55,
    KafkaStorageError = 56,
    SaslAuthenticationFailed = 58,
    NonEmptyGroup = 68,
    GroupIdNotFound = 69,
    FetchSessionIdNotFound = 70,
    InvalidFetchSessionEpoch = 71,
    TopicDeletionDisabled = 73,
    FencedLeaderEpoch = 74,
    UnknownLeaderEpoch = 75,
    OffsetNotAvailable = 78,
    MemberIdRequired = 79,
    PreferredLeaderNotAvailable = 80,
    GroupMaxSizeReached = 81,
    FencedInstanceId = 82,
    EligibleLeadersNotAvailable = 83,
    ElectionNotNeeded = 84,
    NoReassignmentInProgress = 85,
    GroupSubscribedToTopic = 86,
    InvalidRecord = 87,
    UnstableOffsetCommit = 88,
    ThrottlingQuotaExceeded = 89,
    ProducerFenced = 90,
    ResourceNotFound = 91,
    DuplicateResource = 92,
    UnacceptableCredential = 93,
    UnknownTopicId = 100,
    TransactionalIdNotFound = 105,
    FencedMemberEpoch = 110,
    UnreleasedInstanceId = 111,
    UnsupportedAssignor = 112,
    StaleMemberEpoch = 113,
    UnsupportedEndpointType = 115,
    TransactionAbortable = 120,
    InvalidRecordState = 121,
    ShareSessionNotFound = 122,
    InvalidShareSessionEpoch = 123,
    InvalidRegularExpression = 128,
    RebootstrapRequired = 129,
    ShareSessionLimitReached = 133,
}

impl ErrorCode {
    /// Returns the numeric code.
    pub(crate) fn code(self) -> i16 {
        self as i16
    }
}

impl From<&BrokerError> for ErrorCode {
    fn from(error: &BrokerError) -> Self {
        match error.reason {
            Reason::ConfirmationRequired
            | Reason::InvalidRequest
            | Reason::KeyConflict
            | Reason::KeyMoved => Self::InvalidRequest,
            Reason::InvalidBatch => Self::CorruptMessage,
            Reason::InvalidTimestamp => Self::InvalidTimestamp,
            Reason::BatchTooLarge => Self::MessageTooLarge,
            Reason::UnknownTopic | Reason::UnknownPartition => Self::UnknownTopicOrPartition,
            Reason::TopicAlreadyExists => Self::TopicAlreadyExists,
            Reason::InvalidTopicName | Reason::InternalTopic => Self::InvalidTopic,
            Reason::InvalidConfig => Self::InvalidConfig,
            Reason::OffsetOutOfRange => Self::OffsetOutOfRange,
            // For clients, `NOT_LEADER_OR_FOLLOWER` means that nothing was written. If the outcome
            // is indefinite, they must receive a different error.
            Reason::NotLeader if error.outcome == Outcome::Indefinite => {
                Self::NotEnoughReplicasAfterAppend
            }
            Reason::NotLeader | Reason::ShuttingDown | Reason::NodeRemoved => {
                Self::NotLeaderOrFollower
            }
            // After `OUT_OF_ORDER_SEQUENCE_NUMBER`, librdkafka would start a new epoch for all
            // partitions and resend batches that are already stored. With the code returned here,
            // it resends only the rejected batches in order, as all clients do.
            Reason::EarlierBatchMissing => Self::NotLeaderOrFollower,
            Reason::OutOfOrderSequence => Self::OutOfOrderSequenceNumber,
            // Kafka does not distinguish a timeout from a successor. Kafka Streams and Flink rely
            // on this: they replace a fenced producer.
            Reason::ProducerFenced | Reason::TransactionAborted => Self::InvalidProducerEpoch,
            Reason::DuplicateSequence => Self::DuplicateSequenceNumber,
            Reason::DiskFull | Reason::StorageFailed | Reason::PartitionDamaged => {
                Self::KafkaStorageError
            }
            Reason::Overloaded | Reason::TimedOut | Reason::QueueFull => Self::RequestTimedOut,
            Reason::NotLocked => Self::InvalidRecordState,
            Reason::NotCoordinator => Self::NotCoordinator,
            Reason::CoordinatorLoading => Self::CoordinatorLoadInProgress,
            Reason::UnknownGroup => Self::GroupIdNotFound,
            Reason::UnknownMember => Self::UnknownMemberId,
            Reason::MemberFenced => Self::FencedMemberEpoch,
            Reason::PartitionNotOwned => Self::StaleMemberEpoch,
            Reason::GroupNotEmpty => Self::NonEmptyGroup,
            Reason::OtherGroupKind => Self::InconsistentGroupProtocol,
            Reason::GroupLimit => Self::GroupMaxSizeReached,
            Reason::RebalanceInProgress => Self::RebalanceInProgress,
            Reason::QuorumLost => Self::LeaderNotAvailable,
            Reason::OtherCluster => Self::RebootstrapRequired,
            Reason::Internal => Self::UnknownServerError,
            // The session has ended during the request. The client retries with a new session.
            Reason::Unauthenticated => Self::NotLeaderOrFollower,
            Reason::TopicForbidden => Self::TopicAuthorizationFailed,
            Reason::GroupForbidden => Self::GroupAuthorizationFailed,
            Reason::ClusterForbidden => Self::ClusterAuthorizationFailed,
            Reason::SecurityDisabled => Self::SecurityDisabled,
            Reason::UnknownUser => Self::ResourceNotFound,
            Reason::UserAlreadyExists => Self::DuplicateResource,
            Reason::UpgradeRequired => Self::UnsupportedVersion,
            Reason::TransactionalIdForbidden => Self::TransactionalIdAuthorizationFailed,
            Reason::UnknownTransactionalId => Self::InvalidProducerIdMapping,
            Reason::InvalidTransactionTimeout => Self::InvalidTransactionTimeout,
            Reason::InvalidTransactionState => Self::InvalidTxnState,
            Reason::ConcurrentTransactions => Self::ConcurrentTransactions,
            Reason::NotInTransaction => Self::TransactionAbortable,
            Reason::UnstableOffsets => Self::UnstableOffsetCommit,
        }
    }
}

impl From<&GroupError> for ErrorCode {
    fn from(error: &GroupError) -> Self {
        match error {
            GroupError::Invalid(_) => Self::InvalidRequest,
            GroupError::UnknownGroup(_) => Self::GroupIdNotFound,
            GroupError::NotEmpty(_) => Self::NonEmptyGroup,
            GroupError::Subscribed { .. } => Self::GroupSubscribedToTopic,
            GroupError::UnknownMember(_)
            | GroupError::TimedOut(_)
            | GroupError::UnknownInstance(_) => Self::UnknownMemberId,
            GroupError::Replaced(_) | GroupError::FencedInstance(_) => Self::FencedInstanceId,
            GroupError::StaleEpoch { .. }
            | GroupError::EpochRequired(_)
            | GroupError::NotOwned(_) => Self::StaleMemberEpoch,
            GroupError::EpochMismatch { .. } => Self::FencedMemberEpoch,
            GroupError::UnreleasedInstance(_) => Self::UnreleasedInstanceId,
            GroupError::InvalidPattern(_) => Self::InvalidRegularExpression,
            GroupError::UnknownAssignor(_) => Self::UnsupportedAssignor,
            GroupError::LimitReached { .. }
            | GroupError::CoordinatorFull { .. }
            | GroupError::OutOfMemory { .. } => Self::GroupMaxSizeReached,
            GroupError::KindMismatch(_) | GroupError::InconsistentProtocol => {
                Self::InconsistentGroupProtocol
            }
            GroupError::MemberIdRequired(_) => Self::MemberIdRequired,
            GroupError::StaleGeneration { .. } => Self::IllegalGeneration,
            GroupError::RebalanceInProgress => Self::RebalanceInProgress,
            GroupError::SessionTimeout { .. } => Self::InvalidSessionTimeout,
            GroupError::MetadataTooLong { .. } => Self::OffsetMetadataTooLarge,
        }
    }
}

impl From<&GroupRequestError> for ErrorCode {
    fn from(failure: &GroupRequestError) -> Self {
        match failure {
            GroupRequestError::Refused(error) => error.into(),
            GroupRequestError::Node(error) => Self::from_coordinator_error(error),
        }
    }
}

impl ErrorCode {
    /// Converts an error of a request for offsets. A member with a wrong epoch learns the right one
    /// from its next heartbeat and retries.
    pub(crate) fn from_offset_error(failure: &GroupRequestError) -> Self {
        match failure {
            // The group has members, but the client is not one of them.
            GroupRequestError::Refused(GroupError::NotEmpty(_)) => Self::UnknownMemberId,
            GroupRequestError::Refused(GroupError::EpochMismatch { .. }) => Self::StaleMemberEpoch,
            failure => failure.into(),
        }
    }

    /// Converts an error of a transaction coordinator. If the request may have taken effect, the
    /// client must repeat it: after other errors, librdkafka reports that a commit has failed.
    pub(crate) fn from_transaction_error(error: &BrokerError) -> Self {
        match Self::from_coordinator_error(error) {
            code @ (Self::NotCoordinator | Self::CoordinatorLoadInProgress) => code,
            Self::KafkaStorageError | Self::UnsupportedVersion => Self::CoordinatorNotAvailable,
            _ if error.outcome == Outcome::Indefinite => Self::CoordinatorNotAvailable,
            code => code,
        }
    }

    /// Converts an error from the search for a group's coordinator. The client retries or searches
    /// for the coordinator again.
    pub(crate) fn from_coordinator_error(error: &BrokerError) -> Self {
        match error.reason {
            Reason::NotLeader | Reason::ShuttingDown | Reason::NodeRemoved => Self::NotCoordinator,
            Reason::Overloaded | Reason::TimedOut | Reason::Unauthenticated => {
                Self::CoordinatorLoadInProgress
            }
            Reason::QuorumLost => Self::CoordinatorNotAvailable,
            _ => error.into(),
        }
    }
}
