//! Decodes Avro before `quipu consume` prints it.

use std::{env, sync::Arc};

use anyhow::{Context, Result, bail};
use quipu_client::ConsumerBatch;
use quipu_decode::{AvroSchema, Decoder};
use quipu_options::{Decode, DecodeArgs, files};
use quipu_registry::{Registry, ValueDecoder};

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
        let is_wanted = has_flag || args.decode == Decode::Avro || format == Format::Text;
        let registry = args.registry.as_ref().filter(|_| is_wanted);
        let decoder = match (args.decode, &args.avro_schema, registry) {
            _ if args.schema.is_some() || args.infer_types || args.decode == Decode::Json => {
                bail!("--schema, --infer-types and --decode json work only with --format arrow")
            }
            (Decode::Raw, None, _) if !has_flag => None,
            (Decode::Raw, ..) => bail!("--decode raw uses no schema: remove one of the options"),
            (_, Some(path), _) => {
                let schema = AvroSchema::parse(&files::read(path)?, &[])
                    .with_context(|| format!("cannot use {}", path.display()))?;
                Some(Decoder::Avro(Arc::new(schema)).into())
            }
            (_, None, Some(url)) => Some(Arc::new(Registry::new(url)?).into()),
            (Decode::Avro, None, None) => bail!("--decode avro needs --registry or --avro-schema"),
            (_, None, None) => None,
        };
        Ok(Self {
            decoder,
            has_warned: false,
        })
    }

    /// Replaces Avro with JSON in the first `count` records.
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
