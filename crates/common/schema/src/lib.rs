//! Parses Avro, Protobuf and JSON schemas, and decides whether one can read the data of another.
//!
//! This crate does no I/O. A schema sees only the references that the caller passes. Large schemas
//! take long enough that an asynchronous caller needs a blocking thread.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod avro;
mod input;
mod json;
mod level;
mod proof;
mod protobuf;
mod schema;
#[cfg(test)]
mod tests;
mod text;
mod work;

pub use avro::configure_avro_library;
pub use input::{MAX_DEPTH, MAX_REFERENCED_BYTES, MAX_REFERENCES, MAX_SCHEMA_BYTES, Referenced};
pub use level::Level;
pub use proof::Incompatibility;
pub use protobuf::{file_with_messages, link_files};
pub use schema::{Format, InvalidSchema, Schema};
pub use text::without_comments;
