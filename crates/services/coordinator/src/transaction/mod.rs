//! The coordinator of transactions. Start at [`TransactionCoordinator`].
//!
//! ```text
//! Idle ── register ──▶ Ongoing ── end, timeout, new producer ──▶ Ending ── markers ──▶ Idle
//! ```
//!
//! A transaction is decided when its `Ending` record is committed. The rules for producers are
//! those of Kafka's KIP-98, KIP-360 and KIP-890.

mod coordinator;
mod entry;
mod records;
mod request;

pub use self::{
    coordinator::{Effects, Limits, TransactionCoordinator},
    entry::RECOVERY_GAP,
    records::TransactionRecord,
    request::{
        Accepted, MAX_TRANSACTION_TIMEOUT, MarkerOrder, Reply, Request, TransactionError,
        TransactionState, TransactionVersion, TransactionView,
    },
};
