//! Converts records to Arrow tables. This crate does no I/O.
//!
//! A [`Decoder`] turns the value of a record into a JSON object. An [`Inference`] derives a
//! [`Schema`] from a sample of records. A [`TableBuilder`] then makes one row of each record, with
//! these columns:
//!
//! | Column | Content |
//! |---|---|
//! | `_partition`, `_offset`, `_timestamp`, `_key`, `_headers` | the record without its value |
//! | one for each field of the schema | the fields of the value |
//! | `_rest` | a JSON object with the fields that their columns cannot hold completely |
//! | `_value` | the bytes of a value that was not decoded |
//! | `_error` | why the value was not decoded, or why a field does not fit its column |
//! | `_tombstone` | whether the record has no value |
//!
//! A schema for registered values also has `_record_type`, `_schema_id` and `_decoded_key`. It
//! [follows](Schema::follow) their new versions by gaining columns.
//!
//! No record fails the conversion. `docs/export.md` describes the types and the limits.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod column;
mod description;
mod evolve;
mod infer;
mod lineage;
mod notation;
mod object;
mod plan;
mod readings;
mod scalar;
mod schema;
mod shape;
mod table;

pub use description::Description;
pub use infer::Inference;
pub use lineage::Lineage;
pub use notation::Notation;
pub use quipu_decode::{
    AvroSchema, DecodeError, Decoder, ProtobufMessage, RegisteredSchema, SchemaId,
    time::{UnknownZone, Zone},
};
pub use schema::{IncompatibleSchema, Schema};
pub use table::{Decoders, Pushed, TableBuilder};
