//! Chooses and prepares the decoder for the values of a topic.

use std::fmt;

use anyhow::{Context, Result, bail, ensure};
use quipu_client::StoredRecord;
use quipu_columnar::{Decoder, Decoders, Notation, Schema};
use quipu_options::{Decode, DecodeArgs, files};
use quipu_resolver::{Forbidden, ValueDecoder};
use serde::{Deserialize, Serialize};

use crate::source::Source;

/// The column of the keys that name a schema.
pub(crate) const DECODED_KEY: &str = "_decoded_key";

/// The kind of a [`Decoder`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Encoding {
    Raw,
    Json,
    Avro,
    Protobuf,
    Confluent,
}

/// Prints the option that selects the encoding.
impl fmt::Display for Encoding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Raw => "--decode raw",
            Self::Json => "--decode json",
            Self::Avro => "--avro-schema",
            Self::Protobuf => "--protobuf-schema",
            Self::Confluent => "--registry",
        })
    }
}

/// Returns whether a name in `--omit` needs decoded records.
pub(crate) fn is_field(name: &str) -> bool {
    !["_key", "_headers"].contains(&name)
}

/// The user's description of the values.
#[derive(Clone, Debug)]
pub(crate) struct Values {
    decoder: ValueDecoder,
    /// The decoder for keys that name a schema, if the values use a registry.
    keys: Option<ValueDecoder>,
    /// Whether values that name a schema of the cluster's registry are decoded with it.
    uses_cluster_registry: bool,
    /// Whether `--decode` asks for schemas.
    pub(crate) expects_schemas: bool,
    /// The content of `--schema`.
    pub(crate) schema: Option<Schema>,
    /// Whether the options leave it open if the values are JSON or raw.
    pub(crate) may_be_raw: bool,
    /// Whether the inference reads the values in texts.
    pub(crate) reads_text: bool,
    pub(crate) notation: Notation,
    /// The fields of `--omit`.
    pub(crate) omitted: Vec<String>,
}

impl Values {
    pub(crate) fn new(args: &DecodeArgs) -> Result<Self> {
        let schema = args.schema.as_ref().map(|path| {
            serde_json::from_str(&files::read(path)?)
                .with_context(|| format!("{} is not a valid schema", path.display()))
        });
        let schema = schema.transpose()?;
        ensure!(
            args.decode != Decode::Raw || schema.is_none(),
            "--decode raw has no columns for fields: remove --schema"
        );
        let without_schema = match args.decode {
            Decode::Raw => Decoder::Raw,
            _ => Decoder::Json,
        };
        let decoder = args.schema_decoder(true)?;
        let time_zone = args.time_zone.as_deref().map(str::parse).transpose();
        Ok(Self {
            uses_cluster_registry: decoder.is_none()
                && !matches!(args.decode, Decode::Raw | Decode::Json),
            expects_schemas: args.expects_schemas(),
            keys: decoder
                .clone()
                .filter(|it| matches!(it.decoder(), Decoder::Confluent(_))),
            decoder: decoder.unwrap_or(without_schema.into()),
            omitted: Vec::new(),
            schema,
            reads_text: args.infer_types,
            notation: Notation {
                time_zone: time_zone.context("--time-zone")?,
                null_markers: args.null.iter().cloned().collect(),
            },
            may_be_raw: !args.describes_values() && args.registry.is_none(),
        })
    }

    pub(crate) fn omitting(mut self, fields: &[String]) -> Self {
        self.omitted = fields.to_vec();
        self
    }

    /// Takes the cluster's schemas from the place that the records come from.
    pub(crate) fn read_from(&mut self, source: &Source) {
        if self.uses_cluster_registry {
            self.decoder = source.registry().into();
            self.keys = Some(self.decoder.clone());
        }
    }

    pub(crate) fn encoding(&self) -> Encoding {
        match self.decoder.decoder() {
            // An export without options keeps its encoding when the topic gets a schema.
            _ if self.uses_cluster_registry => Encoding::Json,
            Decoder::Raw => Encoding::Raw,
            Decoder::Json => Encoding::Json,
            Decoder::Avro(_) => Encoding::Avro,
            Decoder::Protobuf(_) => Encoding::Protobuf,
            Decoder::Confluent(_) | Decoder::Named(..) => Encoding::Confluent,
        }
    }

    /// Returns the full name of the message, if the values are decoded with `--protobuf-schema`.
    pub(crate) fn protobuf_message(&self) -> Option<&str> {
        match self.decoder.decoder() {
            Decoder::Protobuf(message) => Some(message.descriptor().full_name()),
            _ => None,
        }
    }

    pub(crate) fn stop_decoding(&mut self) {
        self.decoder = Decoder::Raw.into();
        self.keys = None;
        self.uses_cluster_registry = false;
    }

    /// Returns decoders that know the schemas that the record names.
    pub(crate) async fn decoders_for(&mut self, record: &StoredRecord) -> Result<Decoders<'_>> {
        let value = self.decoder.decoder_for(record).await?;
        // An export without the keys needs no right to their schemas.
        let has_keys = !self.omitted.iter().any(|it| it == DECODED_KEY);
        let (Some(keys), Some(key), true) = (&mut self.keys, &record.key, has_keys) else {
            return Ok(value.into());
        };
        let key = match keys.decoder_for_key(record, key).await {
            Err(error) if error.is::<Forbidden>() => bail!(
                "cannot read the schema of the key at offset {}: {error:#}; without that right, only `quipu export --omit {DECODED_KEY}` works, which leaves the keys out",
                record.offset
            ),
            decoder => Some(decoder?),
        };
        Ok(Decoders { key, value })
    }
}
