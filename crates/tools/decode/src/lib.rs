//! Decodes the values of records to JSON, and encodes them from it. This crate does no I/O.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod avro;
mod decoder;
mod encode;
mod expected;
mod filter;
mod json;
mod json_schema;
mod lenient;
pub mod outline;
mod protobuf;
pub mod time;

pub use avro::{AvroSchema, InvalidAvroSchema};
pub use decoder::{DecodeError, Decoder, Encoded, RegisteredSchema, SchemaId, Writer};
pub use encode::{EncodeError, Encoder};
pub use expected::Expected;
pub use filter::{Filter, InvalidCondition, quote_special_numbers};
pub use json::RECORD_TYPE;
pub use json_schema::JsonSchema;
pub use protobuf::{InvalidProtobufSchema, ProtobufFile, ProtobufMessage, ProtobufSchema};
