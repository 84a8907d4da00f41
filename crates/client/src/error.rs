//! Errors, in terms that an application can act on.

use std::{fmt, time::Duration};

use quipu_model::Offset;
pub use quipu_proto::v1::ErrorReason;
use quipu_proto::v1::{self, Node};
use tonic::Code;
use tonic_types::StatusExt;

use crate::decode_error::{DecodeError, Undecodable};

/// The header of a response that refuses the credentials of a new call. Without it,
/// `Unauthenticated` means that accepted credentials have ended, and a new call may succeed.
pub(crate) const CHALLENGE_HEADER: &str = "www-authenticate";

/// The result of a call to Quipu.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The reason why a call failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// A broker rejected the call.
    Broker(ErrorReason),
    /// No broker responded, or the connection broke.
    Unreachable,
    /// The TLS handshake failed. Running producers and consumers treat this as an outage of the
    /// broker, unless the broker rejected the client certificate.
    Tls,
    /// The call did not complete within its timeout.
    TimedOut,
    /// The producer is closed.
    Closed,
    /// An argument or a setting is invalid.
    InvalidArgument,
    /// The client does not understand the broker's response, or the broker does not understand the
    /// request. Usually, the address does not belong to a Quipu broker, or the versions of the
    /// client and the broker are incompatible. A converted [`DecodeError`] also has this kind.
    Malformed,
}

/// Whether a failed operation may have taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The operation certainly had no effect. It is safe to repeat it.
    Definite,
    /// The operation may have taken effect, or may still do so. Repeating it may apply it twice.
    Indefinite,
}

/// The error of a failed call.
///
/// - [`Error::kind`] returns the reason.
/// - [`Error::is_retryable`] returns whether the same call may succeed later.
/// - [`Error::outcome`] returns whether the operation may have taken effect despite the error.
///
/// The `Display` implementation writes one line that explains the problem and, if possible, what to
/// do about it.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    retryable: bool,
    /// Whether the broker does not know the method.
    is_unsupported: bool,
    outcome: Outcome,
    message: Box<str>,
    leader: Option<Box<str>>,
    shortfall: Option<Shortfall>,
    conflict: Option<Offset>,
    source: Option<Undecodable>,
}

/// Why a read cannot return its whole range.
#[derive(Clone, Debug)]
enum Shortfall {
    /// What is lost, without advice.
    Lost(Box<str>),
    HeldBack,
}

impl From<DecodeError> for Error {
    fn from(error: DecodeError) -> Self {
        Self {
            source: Some(Undecodable),
            ..Self::malformed(error)
        }
    }
}

impl Error {
    /// Returns the reason why the call failed.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns whether the same call may succeed later.
    ///
    /// The client has already retried such a call until its timeout. Check [`Error::outcome`]
    /// before repeating an operation that must not take effect twice.
    pub fn is_retryable(&self) -> bool {
        self.retryable
    }

    /// Returns whether the operation may have taken effect despite the error.
    pub fn outcome(&self) -> Outcome {
        self.outcome
    }

    /// Returns whether a broker rejected the call for this reason.
    pub fn is(&self, reason: ErrorReason) -> bool {
        self.kind == ErrorKind::Broker(reason)
    }

    /// Returns whether the topic or the group of the call does not exist.
    pub fn is_unknown_resource(&self) -> bool {
        self.is(ErrorReason::UnknownTopic) || self.is(ErrorReason::UnknownGroup)
    }

    /// Returns whether the ACLs do not allow the call. The client does not retry such a call.
    pub fn is_forbidden(&self) -> bool {
        self.is(ErrorReason::TopicForbidden)
            || self.is(ErrorReason::GroupForbidden)
            || self.is(ErrorReason::ClusterForbidden)
            || self.is(ErrorReason::TransactionalIdForbidden)
    }

    /// Returns whether the broker or the feature level of its cluster is too old for the call.
    pub fn needs_upgrade(&self) -> bool {
        self.is_unsupported || self.is(ErrorReason::UpgradeRequired)
    }

    /// Returns what a read has missed, without the advice to change
    /// [`offset_reset`](crate::ConsumerConfig::offset_reset). Returns `None` for other errors.
    pub fn loss(&self) -> Option<&str> {
        match &self.shortfall {
            Some(Shortfall::Lost(loss)) => Some(loss),
            Some(Shortfall::HeldBack) | None => None,
        }
    }

    /// Returns whether an open transaction has kept a read from its end until its timeout.
    pub fn is_held_back(&self) -> bool {
        matches!(self.shortfall, Some(Shortfall::HeldBack))
    }

    /// Returns the offset of the record that has made a
    /// [conditional append](crate::KeyStream::append) fail. No attempt has then stored anything.
    /// Returns `None` for other errors, and for a conflict with an indefinite outcome.
    pub fn conflict(&self) -> Option<Offset> {
        self.conflict.filter(|_| self.outcome == Outcome::Definite)
    }

    /// Marks a broker's report as one of missed records, and adds the way to continue.
    pub(crate) fn into_loss(self, advice: &str) -> Self {
        Self {
            message: format!("{}; to accept the loss, {advice}", self.message).into(),
            shortfall: Some(Shortfall::Lost(self.message)),
            ..self
        }
    }

    pub(crate) fn held_back(message: impl fmt::Display) -> Self {
        Self {
            shortfall: Some(Shortfall::HeldBack),
            ..Self::definite(ErrorKind::TimedOut, true, message)
        }
    }

    /// The address of the node that can handle the call, if the broker named one.
    pub(crate) fn leader(&self) -> Option<&str> {
        self.leader.as_deref()
    }

    /// Returns whether the error shows that cached metadata, such as the leader of a partition, may
    /// be out of date.
    pub(crate) fn is_stale_metadata(&self) -> bool {
        match self.kind {
            ErrorKind::Unreachable | ErrorKind::Tls => true,
            ErrorKind::Broker(reason) => matches!(
                reason,
                ErrorReason::NotLeader
                    | ErrorReason::UnknownTopic
                    | ErrorReason::UnknownPartition
                    | ErrorReason::ShuttingDown
            ),
            _ => false,
        }
    }

    /// Makes the outcome indefinite, because an earlier attempt of the same call may have taken
    /// effect.
    pub(crate) fn into_indefinite(self) -> Self {
        Self {
            outcome: Outcome::Indefinite,
            ..self
        }
    }

    /// Makes the outcome definite, because the failed step has not sent the call.
    pub(crate) fn into_definite(self) -> Self {
        Self {
            outcome: Outcome::Definite,
            ..self
        }
    }

    /// Puts what has failed before the message.
    pub(crate) fn context(self, what: impl fmt::Display) -> Self {
        let message = format!("{what}: {}", self.message).into();
        Self { message, ..self }
    }

    /// Puts what to do after the message.
    pub(crate) fn with_remedy(self, advice: impl fmt::Display) -> Self {
        let message = format!("{}; {advice}", self.message).into();
        Self { message, ..self }
    }

    /// Combines the outcome with that of the earlier attempts of the same call.
    pub(crate) fn after(self, earlier: Outcome) -> Self {
        match earlier {
            Outcome::Definite => self,
            Outcome::Indefinite => self.into_indefinite(),
        }
    }

    /// The error for a call that the client cannot send at present.
    pub(crate) fn unsent(message: impl fmt::Display) -> Self {
        Self::definite(ErrorKind::Unreachable, true, message)
    }

    pub(crate) fn tls(message: impl fmt::Display) -> Self {
        Self::definite(ErrorKind::Tls, true, message)
    }

    pub(crate) fn certificate_rejected(message: impl fmt::Display) -> Self {
        Self::definite(ErrorKind::Tls, false, message)
    }

    /// The error for a refused token that the next attempt replaces.
    pub(crate) fn outdated_token() -> Self {
        let kind = ErrorKind::Broker(ErrorReason::Unauthenticated);
        Self::definite(
            kind,
            true,
            "the broker refused the token: retry with a new one",
        )
    }

    /// The error for a queue whose settings the broker has omitted.
    pub(crate) fn settings_forbidden(group: &str) -> Self {
        let message = format_args!(
            "the client is not authorized for DescribeConfigs on group {group:?}: an administrator finds the cause with `quipu acl check`"
        );
        Self::definite(
            ErrorKind::Broker(ErrorReason::GroupForbidden),
            false,
            message,
        )
    }

    /// The error for a call that the client rejects because a broker would.
    pub(crate) fn refused(reason: ErrorReason, message: impl fmt::Display) -> Self {
        Self::definite(ErrorKind::Broker(reason), false, message)
    }

    pub(crate) fn invalid(message: impl fmt::Display) -> Self {
        Self::definite(ErrorKind::InvalidArgument, false, message)
    }

    pub(crate) fn malformed(message: impl fmt::Display) -> Self {
        Self::definite(ErrorKind::Malformed, false, message)
    }

    pub(crate) fn topic_replaced(topic: &str) -> Self {
        let message = format_args!(
            "topic {topic} was deleted and created again, so the position in it is void: start to read it again"
        );
        Self::definite(ErrorKind::Broker(ErrorReason::UnknownTopic), false, message)
    }

    pub(crate) fn closed() -> Self {
        Self::definite(
            ErrorKind::Closed,
            false,
            "the producer is closed: create a new one",
        )
    }

    pub(crate) fn unreachable(message: impl fmt::Display) -> Self {
        Self {
            outcome: Outcome::Indefinite,
            ..Self::definite(ErrorKind::Unreachable, true, message)
        }
    }

    /// The error for a node that does not respond and is no longer the leader.
    pub(crate) fn leader_replaced(silent: &str, leader: Box<str>) -> Self {
        Self {
            leader: Some(leader),
            ..Self::unreachable(format_args!(
                "{silent} does not respond and is no longer the leader"
            ))
        }
    }

    pub(crate) fn timed_out(message: impl fmt::Display, outcome: Outcome) -> Self {
        Self {
            outcome,
            ..Self::definite(ErrorKind::TimedOut, true, message)
        }
    }

    /// The error for a batch that was sent for the first time and that the broker reports as a
    /// duplicate. Another producer with the same producer id must have sent the original.
    pub(crate) fn producer_id_conflict(topic: &str, partition: u32) -> Self {
        let message = format_args!(
            "records for {topic}/{partition} were not stored: another producer uses the same producer id, which happens after the cluster's data was deleted or restored from a backup; send the records again"
        );
        Self::definite(
            ErrorKind::Broker(ErrorReason::DuplicateSequence),
            true,
            message,
        )
    }

    /// The error for a call that received no response within its timeout.
    pub(crate) fn no_response(from: &str, within: Duration) -> Self {
        let message = format_args!("no response from {from} within {within:.1?}");
        Self::timed_out(message, Outcome::Indefinite)
    }

    fn definite(kind: ErrorKind, retryable: bool, message: impl fmt::Display) -> Self {
        Self {
            kind,
            retryable,
            is_unsupported: false,
            outcome: Outcome::Definite,
            message: message.to_string().into(),
            leader: None,
            shortfall: None,
            conflict: None,
            source: None,
        }
    }

    /// Converts the error in a message of a stream.
    pub(crate) fn from_proto(error: v1::Error) -> Self {
        let outcome = match error.outcome() {
            v1::Outcome::Definite => Outcome::Definite,
            // If the broker does not specify the outcome, the operation may have taken effect.
            v1::Outcome::Indefinite | v1::Outcome::Unspecified => Outcome::Indefinite,
        };
        Self {
            kind: ErrorKind::Broker(error.reason()),
            // The broker accepted the credentials when the stream began. A new one may have others.
            retryable: error.retryable || error.reason() == ErrorReason::Unauthenticated,
            outcome,
            is_unsupported: false,
            leader: error.leader.and_then(node_address),
            message: error.message.into(),
            conflict: error.conflict_offset.map(Offset::new),
            shortfall: None,
            source: None,
        }
    }

    /// Converts the status of a failed call to `address`.
    pub(crate) fn from_status(address: &str, status: &tonic::Status) -> Self {
        if let Some(own) = find_cause::<Self>(status) {
            return own.clone();
        }
        let details = status.get_details_error_info();
        let Some(info) = details.filter(|info| info.domain == "quipu.dev") else {
            return Self::from_status_without_details(address, status);
        };
        let field = |name: &str| info.metadata.get(name).map(String::as_str);
        let outcome = match field("outcome").map(str::to_ascii_lowercase).as_deref() {
            Some("definite") => Outcome::Definite,
            _ => Outcome::Indefinite,
        };
        let has_session_ended = status.code() == Code::Unauthenticated
            && !status.metadata().contains_key(CHALLENGE_HEADER);
        Self {
            kind: ErrorKind::Broker(
                ErrorReason::from_str_name(&info.reason).unwrap_or(ErrorReason::Unspecified),
            ),
            retryable: field("retryable") == Some("true") || has_session_ended,
            outcome,
            is_unsupported: false,
            message: status.message().into(),
            leader: field("leader_address")
                .filter(|address| !address.is_empty())
                .map(Into::into),
            conflict: field("conflict_offset").and_then(|it| it.parse().ok().map(Offset::new)),
            shortfall: None,
            source: None,
        }
    }

    /// Converts a status without Quipu's error details. It comes from the connection or from a
    /// proxy.
    fn from_status_without_details(address: &str, status: &tonic::Status) -> Self {
        let text = match status.message() {
            "" => status.code().description(),
            message => message,
        };
        match status.code() {
            Code::Unimplemented => Self {
                is_unsupported: true,
                ..Self::malformed(format_args!(
                    "{address} does not support this call: if it runs an older version, finish the upgrade of all nodes first; if no call works, check that it is the gRPC address (port 9093) of a Quipu broker"
                ))
            },
            Code::InvalidArgument | Code::Unauthenticated | Code::PermissionDenied => {
                Self::definite(
                    ErrorKind::Malformed,
                    false,
                    format_args!("{address}: {text}"),
                )
            }
            Code::OutOfRange => Self::malformed(format_args!(
                "{address} sent a response that is larger than this client accepts: {text}"
            )),
            _ => {
                let cause = std::error::Error::source(status)
                    .map(root_cause)
                    .unwrap_or_else(|| text.to_owned());
                let message = format!(
                    "no response from {address} ({cause}): check that the broker is running"
                );
                match find_cause::<tonic::ConnectError>(status) {
                    Some(_) => Self::unsent(message),
                    None => Self::unreachable(message),
                }
            }
        }
    }
}

/// Returns the first cause of a status that has the type `E`.
fn find_cause<E: std::error::Error + 'static>(status: &tonic::Status) -> Option<&E> {
    std::iter::successors(std::error::Error::source(status), |error| error.source())
        .find_map(|error| error.downcast_ref())
}

pub(crate) fn node_address(node: Node) -> Option<Box<str>> {
    (!node.address.is_empty()).then(|| node.address.into())
}

/// Returns the message of the innermost error. Transport errors wrap it in several layers without
/// information.
fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut last = error;
    while let Some(source) = last.source() {
        last = source;
    }
    last.to_string()
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use tonic::{Code, Status};
    use tonic_types::{ErrorDetails, StatusExt};

    use super::{Error, ErrorKind, ErrorReason, Outcome};

    #[test]
    fn broker_status_maps_to_error() {
        let metadata = HashMap::from([
            ("retryable".to_owned(), "true".to_owned()),
            ("outcome".to_owned(), "DEFINITE".to_owned()),
            ("leader_address".to_owned(), "other:9093".to_owned()),
        ]);
        let details = ErrorDetails::with_error_info("NOT_LEADER", "quipu.dev", metadata);
        let status = Status::with_error_details(Code::FailedPrecondition, "ask other", details);
        let error = Error::from_status("here:9093", &status);
        assert!(error.is(ErrorReason::NotLeader));
        assert!(error.is_retryable());
        assert_eq!(error.outcome(), Outcome::Definite);
        assert_eq!(error.leader(), Some("other:9093"));
        assert_eq!(error.to_string(), "ask other");
    }

    #[test]
    fn unknown_call_advises_the_upgrade() {
        let error = Error::from_status("here:9093", &Status::unimplemented(""));
        assert_eq!(error.kind(), ErrorKind::Malformed);
        assert!(error.to_string().contains("finish the upgrade"));
        assert!(error.needs_upgrade());
    }

    #[test]
    fn broken_connection_is_retryable_with_indefinite_outcome() {
        let error = Error::from_status("here:9093", &Status::unavailable("connection refused"));
        assert_eq!(error.kind(), ErrorKind::Unreachable);
        assert!(error.is_retryable());
        assert_eq!(error.outcome(), Outcome::Indefinite);
        assert!(error.to_string().contains("here:9093"));
    }
}
