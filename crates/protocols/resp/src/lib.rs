//! Quipu's server for the clients of Redis, in RESP2 and RESP3.
//!
//! It translates commands into calls of a `broker::api::Session`. Start at [`serve`].
#![forbid(unsafe_code)]

mod arguments;
mod client;
mod commands;
mod connection;
mod error;
mod pipeline;
mod seen;
mod server;
mod socket;
mod table;
pub mod wire;

pub use self::server::serve;
