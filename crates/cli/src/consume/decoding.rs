//! Decodes Avro and Protobuf before `quipu consume` prints them.

use std::{env, mem::replace};

use anyhow::{Result, ensure};
use quipu_client::{Client, ConsumerBatch, Offset};
use quipu_decode::SchemaId;
use quipu_options::{Decode, DecodeArgs, cluster_registry};
use quipu_resolver::ValueDecoder;

use crate::{format::Format, table::escape};

#[derive(Debug)]
pub(super) struct Decoding {
    /// `None` if records are printed as they are stored.
    decoder: Option<ValueDecoder>,
    expects_schemas: bool,
    has_warned: bool,
    has_warned_of_plain: bool,
    /// Whether a hint at `--decode` is still to be given.
    may_hint: bool,
    has_decoded: bool,
    /// The partition and the offset of the first value that names no schema.
    first_plain: Option<(u32, Offset)>,
}

impl Decoding {
    pub(super) fn new(args: &DecodeArgs, format: Format) -> Result<Self> {
        let is_flag = |arg: &str| arg == "--registry" || arg.starts_with("--registry=");
        let has_flag = env::args_os().any(|arg| arg.to_str().is_some_and(is_flag));
        // A variable must not change the bytes that scripts copy with the other formats.
        let is_wanted = has_flag || args.expects_schemas() || format == Format::Text;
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
            expects_schemas: args.expects_schemas(),
            has_warned: false,
            has_warned_of_plain: false,
            may_hint: format == Format::Text && args.decode == Decode::Auto,
            has_decoded: false,
            first_plain: None,
        })
    }

    /// Lets `--decode` use the cluster's registry, unless an option has named other schemas.
    pub(super) fn connect(&mut self, client: &Client) {
        if self.expects_schemas && self.decoder.is_none() {
            self.decoder = Some(cluster_registry(client).into());
        }
    }

    /// Replaces Avro and Protobuf with JSON in the first `count` records.
    pub(super) async fn apply(&mut self, batch: &mut ConsumerBatch, count: usize) -> Result<()> {
        let Some(decoder) = &mut self.decoder else {
            let first = batch.records.first().and_then(|it| it.value.as_deref());
            // Registries count their ids from 1, and other binary values rarely begin like one.
            let id = first
                .and_then(SchemaId::split)
                .filter(|it| (1..1 << 20).contains(&it.0.get()));
            if id.is_some() && std::mem::take(&mut self.may_hint) {
                eprintln!("note: the values seem to name a schema: --decode shows them as JSON");
            }
            return Ok(());
        };
        for record in batch.records.iter_mut().take(count) {
            let (stored, place) = (record.value.clone(), (batch.partition, record.offset));
            let warning = match decoder.convert(record).await? {
                Some(error) => (!replace(&mut self.has_warned, true))
                    .then(|| (place, escape(&error.to_string()))),
                None => {
                    if stored != record.value {
                        self.has_decoded = true;
                    } else if stored.is_some()
                        && !record
                            .headers
                            .iter()
                            .any(|it| it.key == quipu_model::headers::VALUE_SCHEMA_ID)
                    {
                        self.first_plain.get_or_insert(place);
                    }
                    let odd = self.first_plain.filter(|_| self.has_decoded);
                    let odd = odd.filter(|_| !replace(&mut self.has_warned_of_plain, true));
                    odd.map(|it| (it, "the value names no schema, unlike others".to_owned()))
                }
            };
            if let Some(((partition, offset), problem)) = warning {
                eprintln!(
                    "warning: offset {offset} of partition {partition}: {problem}; such values are printed as they are stored"
                );
            }
        }
        Ok(())
    }
}
