//! Says in words why a call to the source has failed.
//!
//! The source's own error messages are left out, because they could repeat a password.

use std::fmt::Display;

use quipu_broker::mirror::{
    SourceError,
    SourceErrorKind::{Malformed, OutOfRange, Refused, Unavailable},
};

use crate::error::ErrorCode;

pub(super) type Result<T> = std::result::Result<T, SourceError>;

const CAUSES: [(ErrorCode, &str); 13] = [
    (ErrorCode::CorruptMessage, "its log is corrupt"),
    (
        ErrorCode::UnknownTopicOrPartition,
        "it does not know the topic",
    ),
    (ErrorCode::UnknownTopicId, "it does not know the topic's id"),
    (ErrorCode::LeaderNotAvailable, "there is no leader"),
    (ErrorCode::NotLeaderOrFollower, "the leader has changed"),
    (ErrorCode::FencedLeaderEpoch, "the leader has changed"),
    (ErrorCode::UnknownLeaderEpoch, "the leader has changed"),
    (
        ErrorCode::OffsetNotAvailable,
        "its new leader waits for its replicas, so try again",
    ),
    (ErrorCode::KafkaStorageError, "a disk has failed"),
    (
        ErrorCode::CoordinatorLoadInProgress,
        "the coordinator is starting",
    ),
    (
        ErrorCode::CoordinatorNotAvailable,
        "there is no coordinator",
    ),
    (ErrorCode::NotCoordinator, "the coordinator has changed"),
    (ErrorCode::UnstableOffsetCommit, "a transaction is open"),
];
const DENIALS: [ErrorCode; 3] = [
    ErrorCode::TopicAuthorizationFailed,
    ErrorCode::GroupAuthorizationFailed,
    ErrorCode::ClusterAuthorizationFailed,
];

pub(super) fn unavailable(message: impl Into<String>) -> SourceError {
    SourceError::new(Unavailable, message)
}

pub(super) fn refused(message: impl Into<String>) -> SourceError {
    SourceError::new(Refused, message)
}

pub(super) fn malformed(message: impl Into<String>) -> SourceError {
    SourceError::new(Malformed, message)
}

pub(super) fn advise(error: SourceError, advice: &str) -> SourceError {
    SourceError::new(error.kind, format!("{error}: {advice}"))
}

/// The error for an item that a response must contain.
pub(super) fn unanswered(kind: &str, name: &str) -> SourceError {
    unavailable(format!("the source has not answered for {kind} {name}"))
}

/// Checks the error code of an answer about `subject`, for which the user needs `right`.
pub(super) fn check(code: i16, right: &str, subject: &dyn Display) -> Result<()> {
    if code == ErrorCode::None.code() {
        return Ok(());
    }
    if code == ErrorCode::OffsetOutOfRange.code() {
        let message = format!("{subject} does not have the offset at the source");
        return Err(SourceError::new(OutOfRange, message));
    }
    if DENIALS.iter().any(|it| it.code() == code) {
        return Err(refused(format!(
            "the source denies {right} on {subject}: allow it for the mirror's user"
        )));
    }
    Err(unavailable(
        match CAUSES.iter().find(|(it, _)| it.code() == code) {
            Some((_, cause)) => format!("the source cannot answer for {subject}: {cause}"),
            None => format!("the source answers with Kafka's error {code} for {subject}"),
        },
    ))
}
