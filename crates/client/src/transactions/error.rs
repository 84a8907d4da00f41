//! The ways in which a transaction fails.

use crate::{
    error::{Error, ErrorReason},
    groups::is_membership_lost,
};

/// Why a transaction failed, and how the application continues.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TransactionError {
    /// The transaction has no effect. The producer can repeat it in a new transaction.
    #[error("the transaction was aborted: {0}")]
    Aborted(Error),
    /// The transaction has no effect, and the producer cannot continue. Another producer has taken
    /// over its transactional id, or the id has expired.
    #[error("the producer was fenced: {0}")]
    Fenced(Error),
    /// The transaction takes effect completely or not at all, but the producer does not know which.
    /// [`TransactionalProducer::resolve`](crate::TransactionalProducer::resolve) asks again.
    #[error("the transaction may have been committed: {0}")]
    Unknown(Error),
}

impl TransactionError {
    /// Returns whether the transaction has no effect and may succeed if it is repeated. This is
    /// true after a timeout, an outage or a rebalance, and false if a record is invalid.
    pub fn is_retryable(&self) -> bool {
        let Self::Aborted(cause) = self else {
            return false;
        };
        // Only the coordinator can distinguish a timeout from a successor. It does so before the
        // next transaction begins.
        let solved_by_abort = [
            ErrorReason::TransactionAborted,
            ErrorReason::ProducerFenced,
            ErrorReason::NotInTransaction,
            ErrorReason::OutOfOrderSequence,
        ];
        cause.is_retryable()
            || is_membership_lost(cause)
            || solved_by_abort.into_iter().any(|reason| cause.is(reason))
    }
}

/// Returns the cause.
impl From<TransactionError> for Error {
    fn from(error: TransactionError) -> Self {
        match error {
            TransactionError::Aborted(cause) | TransactionError::Fenced(cause) => cause,
            TransactionError::Unknown(cause) => cause.into_indefinite(),
        }
    }
}
