//! The server for clients of AMQP 0-9-1. `docs/amqp.md` describes its behavior, which is RabbitMQ's
//! where that differs from the specification.
//!
//! A connection has one task that reads and writes frames. Each channel has a task that performs
//! its methods in order, and each consumer has one that takes messages from its queue.
#![forbid(unsafe_code)]

mod channel;
mod connection;
mod content;
mod credit;
mod error;
mod handshake;
mod link;
mod outbox;
mod pump;
mod server;
mod turns;
pub mod wire;

pub use server::serve;
