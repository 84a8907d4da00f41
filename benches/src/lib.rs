//! Compares Quipu with the limits of the machine in the same run: the throughput of a bare gRPC
//! stream and of synced writes to a bare disk. The program is `src/bin/end_to_end.rs`.
//! The other programs in `src/bin` measure queues, transactions and the cost of security.
#![forbid(unsafe_code)]
#![allow(
    clippy::disallowed_methods,
    reason = "a benchmark measures the real machine"
)]

pub mod bare;
pub mod batches;
pub mod broker;
pub mod disk;
pub mod load;
pub mod process;
pub mod queues;
pub mod report;
pub mod scenarios;
pub mod security;
pub mod transactions;
