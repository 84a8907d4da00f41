//! The sequences of idempotent and transactional producers.

pub(crate) mod batch_sequence;
mod gaps;
pub(crate) mod key_writes;
pub(crate) mod producer_locks;
pub(crate) mod sequencer;
