//! Decodes the values of records to JSON. This crate does no I/O.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod avro;
mod decoder;
mod expected;
mod json;
mod lenient;
mod protobuf;

pub use avro::{AvroSchema, InvalidAvroSchema};
pub use decoder::{DecodeError, Decoded, Decoder, RegisteredSchema, SchemaId, Writer};
pub use expected::Expected;
pub use json::definition;
pub use protobuf::{
    InvalidProtobufSchema, ProtobufFile, ProtobufMessage, ProtobufSchema, WellKnown,
};
