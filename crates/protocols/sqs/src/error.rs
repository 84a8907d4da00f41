//! Errors with the codes of SQS.

use http::StatusCode;
use quipu_broker::{BrokerError, Reason};

/// Messages quote the request, so their length needs a limit.
const MAX_MESSAGE_BYTES: usize = 512;

pub(crate) type Result<T> = std::result::Result<T, SqsError>;

/// The type of an error. The variants have the names that the JSON protocol uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    AccessDeniedException,
    BatchEntryIdsNotDistinct,
    BatchRequestTooLong,
    EmptyBatchRequest,
    IncompleteSignature,
    InternalFailure,
    InvalidAction,
    InvalidAttributeName,
    InvalidAttributeValue,
    InvalidBatchEntryId,
    InvalidClientTokenId,
    InvalidMessageContents,
    InvalidParameterValue,
    MalformedQueryString,
    MessageNotInflight,
    MissingAuthenticationToken,
    MissingParameter,
    OverLimit,
    QueueDoesNotExist,
    QueueNameExists,
    ReceiptHandleIsInvalid,
    RequestEntityTooLarge,
    RequestExpired,
    RequestThrottled,
    RequestTimeout,
    ResourceNotFoundException,
    SerializationException,
    ServiceUnavailable,
    SignatureDoesNotMatch,
    TooManyEntriesInBatchRequest,
    UnsupportedOperation,
}

impl Code {
    pub(crate) fn error(self, message: impl AsRef<str>) -> SqsError {
        let message = message.as_ref();
        SqsError {
            code: self,
            message: message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)].to_owned(),
        }
    }

    /// Returns the code in the query protocol. SDKs also report this code if they use JSON.
    pub(crate) fn query_name(self) -> String {
        match self {
            Self::QueueDoesNotExist => "AWS.SimpleQueueService.NonExistentQueue".to_owned(),
            Self::AccessDeniedException => "AccessDenied".to_owned(),
            Self::QueueNameExists => "QueueAlreadyExists".to_owned(),
            Self::BatchEntryIdsNotDistinct
            | Self::BatchRequestTooLong
            | Self::EmptyBatchRequest
            | Self::InvalidBatchEntryId
            | Self::MessageNotInflight
            | Self::TooManyEntriesInBatchRequest
            | Self::UnsupportedOperation => format!("AWS.SimpleQueueService.{self:?}"),
            _ => format!("{self:?}"),
        }
    }

    pub(crate) fn status(self) -> StatusCode {
        match self {
            Self::AccessDeniedException
            | Self::InvalidClientTokenId
            | Self::MissingAuthenticationToken
            | Self::OverLimit
            | Self::RequestThrottled
            | Self::SignatureDoesNotMatch => StatusCode::FORBIDDEN,
            Self::ResourceNotFoundException => StatusCode::NOT_FOUND,
            Self::RequestTimeout => StatusCode::REQUEST_TIMEOUT,
            Self::RequestEntityTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::InternalFailure => StatusCode::INTERNAL_SERVER_ERROR,
            Self::ServiceUnavailable => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::BAD_REQUEST,
        }
    }

    /// Returns whether the client lacks a right or has lost its credential.
    pub(crate) fn is_refusal(self) -> bool {
        matches!(
            self,
            Self::AccessDeniedException | Self::InvalidClientTokenId
        )
    }

    /// Returns whether the same request can succeed after a while.
    pub(crate) fn is_passing(self) -> bool {
        matches!(self, Self::ServiceUnavailable | Self::RequestThrottled)
    }

    /// Returns whether the client must change its request before a retry.
    pub(crate) fn is_sender_fault(self) -> bool {
        self.status().is_client_error() && self != Self::RequestThrottled
    }
}

#[derive(Clone, Debug)]
pub(crate) struct SqsError {
    pub(crate) code: Code,
    pub(crate) message: String,
}

pub(crate) fn invalid(message: impl AsRef<str>) -> SqsError {
    Code::InvalidParameterValue.error(message)
}

pub(crate) fn missing(parameter: &str) -> SqsError {
    Code::MissingParameter.error(format!("the parameter {parameter} is missing or empty"))
}

impl From<BrokerError> for SqsError {
    fn from(error: BrokerError) -> Self {
        let code = match error.reason {
            Reason::UnknownTopic | Reason::UnknownGroup => Code::QueueDoesNotExist,
            Reason::TopicForbidden | Reason::GroupForbidden | Reason::ClusterForbidden => {
                Code::AccessDeniedException
            }
            Reason::Unauthenticated => Code::InvalidClientTokenId,
            Reason::NotLocked => Code::MessageNotInflight,
            Reason::QueueFull | Reason::Overloaded => Code::RequestThrottled,
            Reason::GroupLimit => Code::OverLimit,
            Reason::InvalidConfig => Code::InvalidAttributeValue,
            Reason::Internal | Reason::PartitionDamaged => Code::InternalFailure,
            reason if reason.is_retryable() => Code::ServiceUnavailable,
            _ => Code::InvalidParameterValue,
        };
        code.error(error.message)
    }
}
