//! The errors of operations on exchanges and their queues.

use quipu_metadata::{BrokerError, Reason};

const NO_QUORUM: &str = "no leader with a quorum has answered, so a majority of the nodes may be unreachable: retry, and check `quipu cluster status`";

/// The kind of an error. Each has its own reply code in AMQP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    NotFound,
    AccessRefused,
    /// Another connection owns the queue.
    Locked,
    /// The request is invalid, or conflicts with the present state.
    Precondition,
    /// A queue has reached its maximum length.
    Full,
    Unauthenticated,
    /// The same request may succeed later.
    Unavailable,
}

#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct ExchangeError {
    pub refusal: Refusal,
    pub message: String,
}

impl Refusal {
    pub fn error(self, message: impl Into<String>) -> ExchangeError {
        ExchangeError {
            refusal: self,
            message: message.into(),
        }
    }
}

impl ExchangeError {
    /// Has RabbitMQ's words, which programs match.
    pub fn missing(kind: &str, vhost: &str, name: &str) -> Self {
        Refusal::NotFound.error(format!("no {kind} '{name}' in vhost '{vhost}'"))
    }

    pub(crate) fn contended(name: &str) -> Self {
        Refusal::Unavailable.error(format!(
            "'{name}' is being changed by another client: retry shortly"
        ))
    }
}

impl From<BrokerError> for ExchangeError {
    fn from(error: BrokerError) -> Self {
        let refusal = match error.reason {
            Reason::UnknownTopic | Reason::UnknownGroup => Refusal::NotFound,
            Reason::TopicForbidden | Reason::GroupForbidden | Reason::ClusterForbidden => {
                Refusal::AccessRefused
            }
            Reason::Unauthenticated => Refusal::Unauthenticated,
            Reason::QueueFull => Refusal::Full,
            // The node has already looked for the coordinator, which an AMQP client cannot do.
            Reason::NotCoordinator => return Refusal::Unavailable.error(NO_QUORUM),
            Reason::Internal
            | Reason::PartitionDamaged
            | Reason::NodeRemoved
            | Reason::UpgradeRequired => Refusal::Unavailable,
            reason if reason.is_retryable() => Refusal::Unavailable,
            _ => Refusal::Precondition,
        };
        refusal.error(error.message)
    }
}

impl From<ExchangeError> for BrokerError {
    fn from(error: ExchangeError) -> Self {
        let reason = match error.refusal {
            Refusal::NotFound => Reason::UnknownTopic,
            Refusal::AccessRefused => Reason::TopicForbidden,
            Refusal::Unauthenticated => Reason::Unauthenticated,
            Refusal::Full => Reason::QueueFull,
            Refusal::Unavailable => Reason::CoordinatorLoading,
            Refusal::Locked | Refusal::Precondition => Reason::InvalidRequest,
        };
        Self::new(reason, error.message)
    }
}
