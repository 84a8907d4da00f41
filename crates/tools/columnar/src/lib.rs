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
//! | `_rest` | a JSON object with the values that no column holds completely |
//! | `_value` | the bytes of a value that was not decoded |
//! | `_error` | why the value was not decoded, or why a field does not fit its column |
//! | `_tombstone` | whether the record has no value |
//!
//! A schema for registered values also has `_record_type`, `_schema_id` and `_decoded_key`. A
//! schema [follows](Schema::follow) the records by gaining columns and widening them, and
//! [`convert`] gives earlier rows the wider types. `docs/export.md` describes the types and the
//! limits.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod change;
mod choices;
mod column;
mod convert;
mod description;
mod envelope;
mod evolve;
mod infer;
mod lineage;
mod names;
mod notation;
mod object;
mod plan;
mod readings;
mod room;
mod rules;
mod scalar;
mod schema;
mod shape;
mod table;
mod widen;

pub use change::Change;
pub use choices::InvalidColumn;
pub use convert::{Unfit, convert};
pub use evolve::Need;
pub use infer::Inference;
pub use lineage::Lineage;
pub use notation::Notation;
pub use quipu_decode::{
    AvroSchema, DecodeError, Decoder, ProtobufMessage, RegisteredSchema, SchemaId,
    time::{UnknownZone, Zone},
};
pub use rules::Rules;
pub use schema::{IncompatibleSchema, Schema};
pub use table::{Decoders, Growth, Pushed, TableBuilder};
pub use widen::Conflict;
