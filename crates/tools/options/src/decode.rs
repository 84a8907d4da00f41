//! The options that decode the values of records.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use quipu_decode::{AvroSchema, Decoder, ProtobufMessage};
use quipu_resolver::{Registry, ValueDecoder};

use crate::{files, with_password};

const HEADING: &str = "Decoding options";

#[derive(Clone, Debug, Args)]
pub struct DecodeArgs {
    /// The encoding of the values. The option alone means registry
    #[arg(long, value_enum, value_name = "ENCODING", default_value = "auto", help_heading = HEADING)]
    #[arg(num_args = 0..=1, default_missing_value = "registry")]
    pub decode: Decode,
    /// A JSON file with the type of each column, such as {"id": "integer", "at": "timestamp"}
    /// [default: infer the types from 10,000 records]
    #[arg(long, value_name = "FILE", group = "types", help_heading = HEADING)]
    pub schema: Option<PathBuf>,
    /// Infer numbers, Booleans and times from text, as CSV rows and stream entries have it
    #[arg(long, group = "types", help_heading = HEADING)]
    pub infer_types: bool,
    /// The zone of times that name none, such as Europe/Berlin or -05:00. Needs --infer-types or
    /// --schema [default: UTC]
    #[arg(long, value_name = "ZONE", requires = "types", allow_hyphen_values = true, help_heading = HEADING)]
    pub time_zone: Option<String>,
    /// A text that stands for null, such as NA. Can be repeated. Needs --infer-types or --schema
    #[arg(long, value_name = "TEXT", requires = "types", allow_negative_numbers = true, help_heading = HEADING)]
    pub null: Vec<String>,
    /// Another schema registry than the cluster's. The URL can contain a user, and in the variable
    /// also a password
    #[arg(long, env = "QUIPU_REGISTRY", value_name = "URL", hide_env_values = true, help_heading = HEADING)]
    pub registry: Option<String>,
    /// A file with the password of the user in --registry
    #[arg(long, value_name = "FILE", requires = "registry", help_heading = HEADING)]
    pub registry_password_file: Option<PathBuf>,
    /// The Avro schema of values that have no header
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    pub avro_schema: Option<PathBuf>,
    /// The Protobuf schema of the values, from `protoc --include_imports --descriptor_set_out=FILE`
    #[arg(long, value_name = "FILE", conflicts_with = "avro_schema", help_heading = HEADING)]
    pub protobuf_schema: Option<PathBuf>,
    /// The message of the values, such as shop.Order [default: the only one in --protobuf-schema]
    #[arg(long, value_name = "NAME", requires = "protobuf_schema", help_heading = HEADING)]
    pub protobuf_message: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Decode {
    /// Follow --registry or a schema file. Without them, `consume` prints the stored bytes, and
    /// columns come from the cluster's registry or from JSON
    Auto,
    /// Values that name a schema in the cluster's registry, or in --registry
    Registry,
    /// JSON objects
    Json,
    /// Avro records, with --registry or --avro-schema
    Avro,
    /// Protobuf messages, with --registry or --protobuf-schema
    Protobuf,
    /// Do not decode: put the bytes in the column _value
    Raw,
}

impl DecodeArgs {
    /// Returns the decoder for a schema file, or else for the registry if `uses_registry` is set.
    /// Returns `None` if the values are JSON or raw, or if the cluster's registry applies.
    pub fn schema_decoder(&self, uses_registry: bool) -> Result<Option<ValueDecoder>> {
        self.check()?;
        let cannot_use = |path: &Path| format!("cannot use {}", path.display());
        if let Some(path) = &self.avro_schema {
            let schema = AvroSchema::parse(&files::read(path)?, &[]);
            let schema = schema.with_context(|| cannot_use(path))?;
            return Ok(Some(Decoder::Avro(Arc::new(schema)).into()));
        }
        if let Some(path) = &self.protobuf_schema {
            let name = self.protobuf_message.as_deref();
            let message = ProtobufMessage::find(&files::read_bytes(path)?, name);
            let message = message.with_context(|| cannot_use(path))?;
            return Ok(Some(Decoder::Protobuf(message).into()));
        }
        let has_no_schema = matches!(self.decode, Decode::Raw | Decode::Json);
        match &self.registry {
            Some(url) if uses_registry && !has_no_schema => {
                let file = self.registry_password_file.as_deref();
                let url = with_password(url, file, "--registry")?;
                Ok(Some(Arc::new(Registry::new(&url)?).into()))
            }
            _ => Ok(None),
        }
    }

    /// Fails if `--decode` contradicts a schema file, or lacks its schema.
    fn check(&self) -> Result<()> {
        for (encoding, name, file) in [
            (Decode::Avro, "avro", &self.avro_schema),
            (Decode::Protobuf, "protobuf", &self.protobuf_schema),
        ] {
            ensure!(
                file.is_none() || [Decode::Auto, encoding].contains(&self.decode),
                "--{name}-schema needs --decode {name}"
            );
            ensure!(
                self.decode != encoding || file.is_some() || self.registry.is_some(),
                "--decode {name} needs --registry or --{name}-schema; --decode alone uses the cluster's registry"
            );
        }
        Ok(())
    }

    /// Returns whether `--decode` says that the values have a schema.
    pub fn expects_schemas(&self) -> bool {
        matches!(
            self.decode,
            Decode::Registry | Decode::Avro | Decode::Protobuf
        )
    }

    /// Returns whether an option is set. The registry does not count, because it can come from the
    /// environment.
    pub fn describes_values(&self) -> bool {
        self.decode != Decode::Auto
            || self.schema.is_some()
            || self.infer_types
            || self.avro_schema.is_some()
            || self.protobuf_schema.is_some()
    }
}
