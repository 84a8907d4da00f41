//! The Kafka wire protocol. Each request is translated for a
//! [`Session`](quipu_broker::api::Session) of the broker.
//!
//! The entry point is [`serve`]. Bind its port before the node starts, because the node registers
//! the address with the cluster. Then attach it with
//! [`Broker::attach`](quipu_broker::Broker::attach).
//!
//! [`KafkaSources`] is the client with which mirrors read other clusters.
#![forbid(unsafe_code)]

mod api;
mod client;
mod config;
mod connection;
mod dispatch;
mod error;
mod fetch_sessions;
mod frame;
mod gather;
mod pipeline;
mod refusal;
mod reply;
mod sasl;
mod server;
mod settings;
mod share_sessions;
mod source;
#[cfg(test)]
mod tests;
mod unauthenticated;
mod wire;

pub use config::KafkaConfig;
pub use dispatch::{supported_apis, try_decode_request};
pub use server::serve;
pub use source::{KafkaSources, try_decode_response};
