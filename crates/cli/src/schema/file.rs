//! Reads a schema from a file.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::Args;
use quipu_client::{Schema, SchemaFormat, SchemaReference};
use quipu_schema::{Level, MAX_SCHEMA_BYTES, without_comments};
use serde_json::Value;

use crate::files;

#[derive(Debug, Args)]
pub(crate) struct SchemaFile {
    /// The file with the schema
    pub(crate) file: PathBuf,
    /// avro, protobuf or json [default: by the name or the content of the file]
    #[arg(long, value_name = "FORMAT")]
    pub(crate) format: Option<SchemaFormat>,
    /// A registered schema that this one uses, by default in its latest version. NAME is the Avro
    /// type, the Protobuf import or the $ref. Can be repeated
    #[arg(long, value_name = "NAME=SUBJECT[:VERSION]", value_parser = parse_reference)]
    pub(crate) reference: Vec<SchemaReference>,
}

impl SchemaFile {
    pub(crate) fn read(&self) -> Result<Schema> {
        let (text, path) = (files::read(&self.file)?, self.file.display());
        if text.len() > MAX_SCHEMA_BYTES {
            bail!(
                "{path} is larger than 1 MiB, the limit of a schema: split it into schemas that refer to each other"
            );
        }
        let format = self
            .format
            .map_or_else(|| guess_format(&self.file, &text), Ok)?;
        Ok(Schema::new(format, text).with_references(self.reference.clone()))
    }
}

/// Avro schemas often have the extension `.json`, and `{"type":"string"}` is valid in both formats.
fn guess_format(path: &Path, text: &str) -> Result<SchemaFormat> {
    let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
    match extension.to_str() {
        Some("avsc" | "avro") => return Ok(SchemaFormat::Avro),
        Some("proto") => return Ok(SchemaFormat::Protobuf),
        _ => {}
    }
    let (path, text) = (path.display(), without_comments(text));
    let json = match serde_json::from_str::<Value>(&text) {
        Err(error) if text.trim_start().starts_with(['{', '[']) => {
            bail!("{path} is not JSON: {error}")
        }
        json => json.unwrap_or_default(),
    };
    let has = |key: &str| json.get(key).is_some();
    match json["type"].as_str() {
        Some("record" | "enum" | "fixed") => Ok(SchemaFormat::Avro),
        kind if kind == Some("object") || has("$schema") || has("properties") => {
            Ok(SchemaFormat::Json)
        }
        _ => bail!("cannot tell the format of {path}: set the format to avro, protobuf or json"),
    }
}

pub(crate) fn parse_reference(text: &str) -> Result<SchemaReference> {
    Ok(text.parse()?)
}

pub(crate) fn parse_level(text: &str) -> Result<Level> {
    Level::from_name(&text.replace('-', "_"))
        .context("use none, backward, forward or full, or one of the last three with -transitive")
}
