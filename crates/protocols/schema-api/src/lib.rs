//! The server for the REST API of Confluent's schema registry. `docs/schema-api.md` describes it.
//!
//! The server stores nothing itself, so any node serves any request. `client` reads and
//! authenticates a request, and `routes` turns it into a call of the session.
#![forbid(unsafe_code)]

mod call;
mod client;
mod error;
mod json;
mod media;
mod routes;
mod server;
mod settings;
mod versions;

pub use server::serve;
