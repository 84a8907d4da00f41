//! Reads an input without storing it, and finds the first record that would be refused.

use std::{
    io::{Write, stdout},
    sync::Once,
};

use anyhow::{Context, Result, anyhow, ensure};
use memchr::memmem::Finder;
use quipu_client::TopicDescription;
use quipu_decode::Encoder;
use quipu_model::TopicName;
use tokio::time::Instant;

use super::{
    Blocks, PROGRESS_INTERVAL, ProduceArgs, input::Input, lines::split_key, warn_if_implausible,
};
use crate::{progress, signals::Stop, table::escape, values::CompressionArg};

/// The number of records that `--dry-run` prints.
const PREVIEW_RECORDS: u64 = 5;
/// The header of a batch, and the shortest framing of one record.
const MIN_BATCH_OVERHEAD: usize = 61 + 7;

#[derive(Clone)]
pub(super) struct Check<'a> {
    args: &'a ProduceArgs,
    encoder: Option<&'a Encoder>,
    /// `None` with compression, because the limit applies to the compressed batch.
    max_batch_bytes: Option<usize>,
    needs_key: bool,
    partitions: usize,
    /// The line of the record that is being read.
    line: u64,
    records: u64,
}

impl<'a> Check<'a> {
    pub(super) fn new(
        args: &'a ProduceArgs,
        topic: &TopicDescription,
        encoder: Option<&'a Encoder>,
    ) -> Self {
        let setting = |name: &str| topic.topic.as_ref()?.config.get(name);
        let limit = setting("max.message.bytes").and_then(|it| it.parse().ok());
        Self {
            args,
            encoder,
            max_batch_bytes: limit.filter(|_| matches!(args.compression, CompressionArg::None)),
            // A key would not help on an internal topic, and the broker says why.
            needs_key: setting("cleanup.policy").is_some_and(|it| it.contains("compact"))
                && !TopicName::new(&args.topic).is_ok_and(|it| it.is_internal()),
            partitions: topic.partitions.len(),
            line: 1,
            records: 0,
        }
    }

    /// Returns the number of records.
    pub(super) async fn run(mut self, input: Input, stop: &mut Stop) -> Result<u64> {
        let (mut blocks, mut shown) = (self.args.blocks(input), Instant::now());
        let mut read = Ok(true);
        while let Ok(true) = read {
            read = tokio::select! {
                biased;
                () = stop.requested() => Err(anyhow!("the command was interrupted")),
                read = self.next_block(&mut blocks) => read,
            };
            if shown.elapsed() >= PROGRESS_INTERVAL && !self.args.input.is_typed() {
                progress::show(&format!("{} records checked", self.records))?;
                shown = Instant::now();
            }
        }
        progress::show("")?;
        // An error in reading ahead has its own line.
        let read = match self.line {
            1 => read,
            line => read.with_context(|| format!("line {line}")),
        };
        read.context("no record was stored")?;
        Ok(self.records)
    }

    /// Returns `false` at the end of the input.
    async fn next_block(&mut self, blocks: &mut Blocks) -> Result<bool> {
        let args = self.args;
        match blocks {
            Blocks::Lines(blocks) => {
                let Some(block) = blocks.recv().await else {
                    return Ok(false);
                };
                let separator = args.key_separator.as_deref().map(Finder::new);
                for line in args.input.lines(&block?) {
                    let (key, value) = split_key(line, separator.as_ref());
                    self.record(key, Some(value), 0, args.partition)?;
                    self.line += 1;
                }
            }
            Blocks::Records(blocks) => {
                let Some(block) = blocks.recv().await else {
                    return Ok(false);
                };
                for (place, record) in block {
                    self.line = place.line;
                    let record = record?;
                    if let Some(timestamp) = record.timestamp {
                        warn_if_implausible(timestamp);
                    }
                    let headers = record.headers.iter();
                    let headers = headers
                        .map(|(name, value)| name.len() + value.as_ref().map_or(0, Vec::len));
                    let partition = args.partition_of(&record);
                    self.record(
                        record.key.as_deref(),
                        record.value.as_deref(),
                        headers.sum(),
                        partition,
                    )?;
                }
            }
        }
        Ok(true)
    }

    /// The sender checks this too, because a broker refuses the whole batch for one such record.
    pub(super) fn key(&self, key: Option<&[u8]>) -> Result<()> {
        ensure!(
            key.is_some() || !self.needs_key,
            "the record has no key, but topic {:?} is compacted: give each record a key",
            self.args.topic
        );
        Ok(())
    }

    /// Returns `None` if the value is stored as it is.
    pub(super) fn encode(&self, value: Option<&[u8]>) -> Result<Option<Vec<u8>>> {
        let encoded = self.encoder.zip(value).map(|(it, value)| it.encode(value));
        if self.encoder.is_some_and(Encoder::has_assumed_utc) {
            static NOTE: Once = Once::new();
            NOTE.call_once(|| {
                eprintln!(
                    "note: times without a zone are taken for UTC; --time-zone names their zone"
                );
            });
        }
        encoded
            .transpose()
            .context("the value does not match the schema")
    }

    fn record(
        &mut self,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        header_bytes: usize,
        partition: Option<u32>,
    ) -> Result<()> {
        let topic = &self.args.topic;
        let encoded = self.encode(value)?;
        let bytes = MIN_BATCH_OVERHEAD
            + header_bytes
            + key.map_or(0, <[u8]>::len)
            + encoded.as_deref().or(value).map_or(0, <[u8]>::len);
        if let Some(limit) = self.max_batch_bytes {
            ensure!(
                bytes <= limit,
                "the record needs at least {bytes} bytes, but topic {topic:?} accepts at most {limit}: raise max.message.bytes, or try --compression zstd"
            );
        }
        self.key(key)?;
        if let Some(partition) = partition {
            ensure!(
                (partition as usize) < self.partitions,
                "topic {topic:?} has no partition {partition}: its partitions are 0 to {}",
                self.partitions.saturating_sub(1)
            );
        }
        self.records += 1;
        if self.args.dry_run && self.records <= PREVIEW_RECORDS {
            let text =
                |bytes: Option<&[u8]>| escape(&String::from_utf8_lossy(bytes.unwrap_or(b"-")));
            // The exit status must report the check, even if the reader of the preview is gone.
            let _ = writeln!(stdout(), "{}\t{}", text(key), text(value));
        }
        Ok(())
    }
}
