//! The server for clients of Amazon SQS. `docs/sqs.md` describes its behavior.
//!
//! An SQS queue is a topic and a group of the same name. The server stores nothing itself, so any
//! node serves any request. `client` reads and authenticates a request, `wire` translates both
//! protocols from and to JSON values, and `actions` calls the broker.
#![forbid(unsafe_code)]

mod actions;
mod attributes;
mod body;
mod client;
mod config;
mod digests;
mod direct;
mod error;
mod exchange;
mod login;
mod message;
mod message_attributes;
mod move_task;
mod params;
mod policies;
mod queue;
mod receipt;
mod rights;
mod server;
mod signature;
mod wire;

pub use config::{AccessKey, SqsConfig};
pub use direct::Actions;
pub use move_task::Supervisor;
pub use server::serve;
