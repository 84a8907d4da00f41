//! Transactions, which write records and consumer offsets atomically.
//!
//! Create a [`TransactionalProducer`] with
//! [`Client::transactional_producer`](crate::Client::transactional_producer). To consume, transform
//! and produce records, [`Worker::transform`](crate::Worker::transform) is simpler.
//! [`Transactions`] lists and aborts the transactions of a cluster.

mod admin;
mod config;
mod coordinator;
mod description;
mod error;
mod producer;
mod session;

pub use self::{
    admin::Transactions,
    config::TransactionalProducerConfig,
    description::{OpenTransaction, TransactionDescription, TransactionState},
    error::TransactionError,
    producer::{Transaction, TransactionalProducer},
};
