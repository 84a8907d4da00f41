//! The options that decode the values of records.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

const HEADING: &str = "Decoding options";

#[derive(Clone, Debug, Args)]
pub struct DecodeArgs {
    /// The encoding of the values
    #[arg(long, value_enum, value_name = "ENCODING", default_value = "auto", help_heading = HEADING)]
    pub decode: Decode,
    /// A JSON file with the type of each column, such as {"id": "integer", "at": "timestamp"}
    /// [default: infer the types from 10,000 records]
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    pub schema: Option<PathBuf>,
    /// Infer numbers, Booleans and times from text, as CSV rows and stream entries have it
    #[arg(long, conflicts_with = "schema", help_heading = HEADING)]
    pub infer_types: bool,
    /// The schema registry for values in Confluent's wire format. The URL can contain a user and a
    /// password
    #[arg(long, env = "QUIPU_REGISTRY", value_name = "URL", hide_env_values = true, help_heading = HEADING)]
    pub registry: Option<String>,
    /// The Avro schema of values that have no header
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    pub avro_schema: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Decode {
    /// Follow --registry or --avro-schema. Otherwise JSON, or raw if the sample has no JSON
    Auto,
    /// JSON objects
    Json,
    /// Avro records, with --registry or --avro-schema
    Avro,
    /// Do not decode: put the bytes in the column _value
    Raw,
}

impl DecodeArgs {
    /// Returns whether an option is set. The registry does not count, because it can come from the
    /// environment.
    pub fn describes_values(&self) -> bool {
        self.decode != Decode::Auto
            || self.schema.is_some()
            || self.infer_types
            || self.avro_schema.is_some()
    }
}
