//! Reads schemas from a registry that has the REST API of Confluent's Schema Registry.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod address;
mod api;
mod schemas;
mod values;

pub use api::{Registry, Unavailable};
pub use schemas::Schemas;
pub use values::ValueDecoder;
