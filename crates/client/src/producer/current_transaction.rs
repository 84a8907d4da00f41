//! The state that a transactional producer shares with its pipelines.

use parking_lot::Mutex;
use quipu_model::{ProducerIdentity, TransactionalId};

use crate::{Result, error::Error};

#[derive(Debug)]
pub(crate) struct CurrentTransaction {
    pub(crate) id: TransactionalId,
    identity: Mutex<ProducerIdentity>,
    first_failure: Mutex<Option<Error>>,
}

impl CurrentTransaction {
    pub(crate) fn new(id: TransactionalId, identity: ProducerIdentity) -> Self {
        Self {
            id,
            identity: Mutex::new(identity),
            first_failure: Mutex::default(),
        }
    }

    pub(crate) fn identity(&self) -> ProducerIdentity {
        *self.identity.lock()
    }

    /// Continues with the next transaction. The producer must have no unacknowledged records.
    pub(crate) fn advance(&self, identity: ProducerIdentity) {
        *self.identity.lock() = identity;
        *self.first_failure.lock() = None;
    }

    /// Records that a part of the transaction is missing, so that it must not commit.
    pub(crate) fn fail(&self, error: &Error) {
        self.first_failure
            .lock()
            .get_or_insert_with(|| error.clone());
    }

    /// Returns the first failure.
    pub(crate) fn check(&self) -> Result<()> {
        self.first_failure.lock().clone().map_or(Ok(()), Err)
    }
}
