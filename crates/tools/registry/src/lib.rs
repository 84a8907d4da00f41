//! Reads schemas from the registry of a cluster, or from one that has the REST API of Confluent's
//! Schema Registry.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod address;
mod api;
mod contents;
mod origin;
mod rest;
mod schemas;
mod values;

pub use api::Registry;
pub use contents::Contents;
pub use origin::{Lookup, SchemaKey, SchemaSource};
pub use rest::{Forbidden, RestClient, Unavailable};
pub use schemas::Schemas;
pub use values::ValueDecoder;
