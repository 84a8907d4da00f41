//! Reads schemas from a registry that has the REST API of Confluent's Schema Registry.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod address;
mod contents;
mod rest;

pub use contents::Contents;
pub use rest::{Forbidden, Form, RestClient, Unavailable};
