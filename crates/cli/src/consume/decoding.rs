//! Decodes Avro and Protobuf before `quipu consume` prints them.

use std::env;

use anyhow::{Result, ensure};
use quipu_client::ConsumerBatch;
use quipu_options::{Decode, DecodeArgs};
use quipu_registry::ValueDecoder;

use crate::{format::Format, table::escape};

#[derive(Debug)]
pub(super) struct Decoding {
    /// `None` if records are printed as they are stored.
    decoder: Option<ValueDecoder>,
    has_warned: bool,
}

impl Decoding {
    pub(super) fn new(args: &DecodeArgs, format: Format) -> Result<Self> {
        let is_flag = |arg: &str| arg == "--registry" || arg.starts_with("--registry=");
        let has_flag = env::args_os().any(|arg| arg.to_str().is_some_and(is_flag));
        // A variable must not change the bytes that scripts copy with the other formats.
        let is_named = matches!(args.decode, Decode::Avro | Decode::Protobuf);
        let is_wanted = has_flag || is_named || format == Format::Text;
        ensure!(
            args.schema.is_none() && !args.infer_types && args.decode != Decode::Json,
            "--schema, --infer-types and --decode json work only with --format arrow"
        );
        let decoder = args.schema_decoder(is_wanted)?;
        ensure!(
            args.decode != Decode::Raw || !has_flag,
            "--decode raw uses no schema: remove one of the options"
        );
        Ok(Self {
            decoder,
            has_warned: false,
        })
    }

    /// Replaces Avro and Protobuf with JSON in the first `count` records.
    pub(super) async fn apply(&mut self, batch: &mut ConsumerBatch, count: usize) -> Result<()> {
        let Some(decoder) = &mut self.decoder else {
            return Ok(());
        };
        for record in batch.records.iter_mut().take(count) {
            if let Some(error) = decoder.convert(record).await?
                && !std::mem::replace(&mut self.has_warned, true)
            {
                eprintln!(
                    "warning: offset {} of partition {}: {}; such values are printed as they are stored",
                    record.offset,
                    batch.partition,
                    escape(&error.to_string())
                );
            }
        }
        Ok(())
    }
}
