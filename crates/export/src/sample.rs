//! Reads a sample of a topic to find its schema.

use std::ops::Range;

use anyhow::{Result, bail};
use quipu_client::{Offset, StartOffset};
use quipu_columnar::{DecodeError, Decoder, Inference, Schema};

use crate::{
    report::say_once,
    source::{Part, Purpose, Source},
    values::{DECODED_KEY, Encoding, Values, is_field},
};

const SAMPLE_RECORDS: u64 = 10_000;
const SAMPLE_BYTES: usize = 16 << 20;
const SAMPLE_PARTITIONS: usize = 32;

/// A range of a topic.
#[derive(Debug)]
pub(crate) struct Selection<'a> {
    pub(crate) source: &'a Source,
    pub(crate) topic: &'a str,
    pub(crate) partitions: &'a [u32],
    pub(crate) from: StartOffset,
    pub(crate) to: StartOffset,
}

#[derive(Debug, Default)]
struct Sample {
    inference: Inference,
    values: u64,
    decoded: u64,
    /// An error that points to a wrong option has priority.
    error: Option<DecodeError>,
}

/// Returns the schema of `--schema`, or infers one. If the range has no values, the sample comes
/// from the whole topic. Returns `None` if the schema is unknown because the topic has none either.
///
/// If no value can be decoded, `values` changes to raw, or the function fails. This catches wrong
/// options before they fill files with errors.
pub(crate) async fn find_schema(
    selection: &Selection<'_>,
    values: &mut Values,
) -> Result<Option<Schema>> {
    if values.encoding() == Encoding::Raw {
        return Ok(Some(Schema::default()));
    }
    values.read_from(selection.source);
    let sample = selection.sample(values).await?;
    let (topic, count) = (selection.topic, sample.values);
    match sample.error.filter(|_| sample.decoded == 0) {
        None => {
            let inferred = (count > 0).then(|| infer(topic, sample.inference));
            let Some(mut given) = values.schema.clone() else {
                return Ok(inferred);
            };
            let inferred = inferred.unwrap_or_default();
            (given.lineage, given.rules) = (inferred.lineage, inferred.rules);
            // Columns for the envelope ask for the value as it is.
            given.rules.has_envelopes &= serde_json::json!(given).get("payload").is_none();
            Ok(Some(given))
        }
        Some(error) if is_not_json(&error) && values.may_be_raw => {
            eprintln!("The values of topic {topic:?} are not JSON objects. They are in _value.");
            values.stop_decoding();
            Ok(Some(Schema::default()))
        }
        Some(error @ DecodeError::NeedsRegistry(_)) => {
            bail!("cannot decode topic {topic:?}: {error}: use --registry URL or --decode raw")
        }
        Some(error) => bail!(
            "cannot decode any of {count} records of topic {topic:?}: {error}: check the options, or use --decode raw"
        ),
    }
}

fn infer(topic: &str, inference: Inference) -> Schema {
    let (schema, absent) = inference.finish_with_absent();
    // The sample does not decode omitted keys.
    for field in absent
        .iter()
        .filter(|it| is_field(it) && *it != DECODED_KEY)
    {
        say_once(format!(
            "warning: no record in the sample of topic {topic:?} has the field {field:?}: check the name in --omit"
        ));
    }
    schema
}

fn is_not_json(error: &DecodeError) -> bool {
    matches!(error, DecodeError::NotAnObject | DecodeError::Json(_))
}

impl Sample {
    fn observe(&mut self, decoder: &Decoder, value: &[u8]) {
        self.values += 1;
        match self.inference.observe(decoder, value) {
            Ok(()) => self.decoded += 1,
            Err(error) if self.error.as_ref().is_none_or(is_not_json) => self.error = Some(error),
            Err(_) => {}
        }
    }
}

/// Offsets of a partition.
type Window = (u32, Range<Offset>);

impl Selection<'_> {
    async fn sample(&self, values: &mut Values) -> Result<Sample> {
        let ranges = self.ranges(self.from, self.to, SAMPLE_PARTITIONS).await?;
        let mut sample = self.read(&ends_of(&ranges), values).await?;
        // Tombstones, aborted transactions and compaction can leave the ends without values.
        if sample.values == 0 {
            let ranges = self.ranges(self.from, self.to, usize::MAX).await?;
            sample = self.read(&ranges, values).await?;
        }
        // Only this last attempt waits for open transactions.
        if sample.values == 0 {
            let mut ranges = Vec::new();
            for &partition in self.partitions {
                let start = self
                    .source
                    .resolve(partition, StartOffset::Earliest)
                    .await?;
                ranges.push((
                    partition,
                    start.offset..self.source.latest(partition).await?,
                ));
            }
            ranges.retain(|(_, range)| !range.is_empty());
            sample = self.read(&ranges, values).await?;
        }
        Ok(sample)
    }

    /// Returns the range in each partition that has one, up to `limit` partitions.
    async fn ranges(
        &self,
        from: StartOffset,
        to: StartOffset,
        limit: usize,
    ) -> Result<Vec<Window>> {
        let mut ranges = Vec::new();
        for &partition in self.partitions {
            let resolve = |position| self.source.resolve(partition, position);
            let (start, to) = (resolve(from).await?.offset, resolve(to).await?.offset);
            let end = to.min(resolve(StartOffset::Latest).await?.offset);
            if start < end {
                ranges.push((partition, start..end));
            }
            if ranges.len() == limit {
                break;
            }
        }
        Ok(ranges)
    }

    /// Reads each window until it ends or has given its share of the sample's bytes.
    async fn read(&self, windows: &[Window], values: &mut Values) -> Result<Sample> {
        let mut sample = Sample {
            inference: Inference::new(values.reads_text)
                .with_notation(&values.notation)
                .omitting(&values.omitted),
            ..Sample::default()
        };
        for (partition, window) in windows {
            let reader = self
                .source
                .read(*partition, window.clone(), Purpose::Sample);
            let mut reader = reader.await?;
            let mut bytes_left = SAMPLE_BYTES / windows.len();
            while bytes_left > 0
                && let Some(part) = reader.next().await?
            {
                let Part::Records(records) = part else {
                    continue;
                };
                for record in &records {
                    let decoders = values.decoders_for(record).await?;
                    if let Some((decoder, key)) = decoders.key.zip(record.key.as_ref()) {
                        sample.inference.observe_key(decoder, key);
                    }
                    let Some(value) = &record.value else {
                        continue;
                    };
                    sample.observe(decoders.value, value);
                    bytes_left = bytes_left.saturating_sub(value.len());
                }
            }
        }
        Ok(sample)
    }
}

/// Returns the first and the last offsets of each range. The last records have the fields that
/// producers have added over time.
fn ends_of(ranges: &[Window]) -> Vec<Window> {
    let length = SAMPLE_RECORDS / (2 * ranges.len().max(1) as u64);
    let mut windows = Vec::new();
    for &(partition, Range { start, end }) in ranges {
        if end.get() - start.get() <= 2 * length {
            windows.push((partition, start..end));
        } else {
            windows.push((partition, start..start.plus(length)));
            windows.push((partition, Offset::new(end.get() - length)..end));
        }
    }
    windows
}
