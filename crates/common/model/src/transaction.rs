//! The values that producers, partitions and coordinators of transactions share.

use std::{fmt, sync::Arc};

use crate::{ProducerEpoch, ProducerId};

/// The name under which a producer continues after a restart: 1 to 1,024 bytes of UTF-8.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TransactionalId(Arc<str>);

/// The error for an invalid transactional id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the transactional id has {len} bytes: use 1 to {}",
    TransactionalId::MAX_LEN
)]
pub struct InvalidTransactionalId {
    len: usize,
}

impl TransactionalId {
    /// The maximum length in bytes.
    pub const MAX_LEN: usize = 1024;

    /// Validates an id.
    ///
    /// # Errors
    /// Returns an error if the id is empty or too long.
    pub fn new(id: &str) -> Result<Self, InvalidTransactionalId> {
        match id.len() {
            1..=Self::MAX_LEN => Ok(Self(id.into())),
            len => Err(InvalidTransactionalId { len }),
        }
    }

    /// Returns the id as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for TransactionalId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A producer id in one of its epochs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProducerIdentity {
    /// The producer id.
    pub id: ProducerId,
    /// The epoch.
    pub epoch: ProducerEpoch,
}

/// How a transaction ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Decision {
    /// Readers skip the records of the transaction.
    Abort,
    /// Readers receive the records of the transaction.
    Commit,
}

/// Which records of transactions a reader receives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Isolation {
    /// The reader stops at the last stable offset and skips aborted transactions.
    #[default]
    ReadCommitted,
    /// The reader receives all records below the high watermark.
    ReadUncommitted,
}
