//! `quipu key append`.

use std::io::{Write, stdout};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::{ArgGroup, Args, ValueEnum};
use quipu_client::{Condition, Cursor};
use quipu_notation::key_json;

use super::{MAX_RECORD_BYTES, encoding::EncodeArgs, input::InputArgs, lines::warn_of_empty_lines};
use crate::{
    connect::ConnectArgs,
    json::ParsedRecord,
    values::{parse_pair, unescape},
};

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("condition").required(true))]
#[command(after_help = r#"Examples:
  echo 'opened' | quipu key append wallets ada --no-record
  quipu key append wallets ada events.txt --unchanged-since 1500 --id payment-7
  echo '{"value":null}' | quipu key append wallets ada --unchanged-since 1502 --format json"#)]
pub(crate) struct AppendArgs {
    /// The topic to write to
    topic: String,
    /// The stored bytes of the key. \t, \n, \r, \0, \\ and \xNN are interpreted
    #[arg(value_parser = unescape)]
    key: Bytes,
    /// Append only if the key has had no record since this cursor of a read or an append, or at
    /// this offset or after it
    #[arg(long, value_name = "CURSOR", value_parser = key_json::parse_cursor, group = "condition")]
    unchanged_since: Option<Cursor>,
    /// Append only if the topic holds no record of the key
    #[arg(long, group = "condition")]
    no_record: bool,
    /// An id of up to 128 bytes. A repetition with the same id, condition and records stores
    /// nothing, and prints the first result
    #[arg(long)]
    id: Option<String>,
    /// How to read the input [default: text, unless its lines are clearly not its records]
    #[arg(long, value_enum)]
    format: Option<AppendFormat>,
    /// Add a header to every record. Can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_pair)]
    header: Vec<(String, String)>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    input: InputArgs,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    schema: EncodeArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum AppendFormat {
    /// The line is the value
    Text,
    /// Objects as `quipu consume --format json` prints them, or an array of them. Only "value" is
    /// required; null makes a tombstone
    Json,
}

impl AppendArgs {
    /// Reads the whole input, because its records are stored together.
    async fn records(&self) -> Result<Vec<ParsedRecord>> {
        let mut input = self.input.open()?;
        input.trusts_lines |= self.format.is_some();
        if self.input.is_typed() {
            eprintln!("Type one record on each line. Ctrl-D ends the input.");
        }
        let (mut blocks, mut text) = (input.read_blocks(MAX_RECORD_BYTES), Vec::new());
        while let Some(block) = blocks.recv().await {
            text.extend_from_slice(&block?);
            ensure!(
                text.len() <= MAX_RECORD_BYTES,
                "the input is longer than {MAX_RECORD_BYTES} bytes: one append must fit into a batch"
            );
        }
        if self.format == Some(AppendFormat::Json) {
            return Ok(ParsedRecord::parse_all(&text)?);
        }
        let lines = || self.input.lines(&text);
        warn_of_empty_lines(lines().filter(|it| it.is_empty()).count() as u64);
        let record = |line: &[u8]| ParsedRecord {
            value: Some(line.to_vec()),
            ..ParsedRecord::default()
        };
        Ok(lines().map(record).collect())
    }
}

pub(crate) async fn run(args: AppendArgs) -> Result<()> {
    let client = args.connect.connect().await?;
    let topic = client.operations().resolve_topic(&args.topic).await?;
    let encoder = args.schema.encoder(&client, &topic).await?;
    let mut records = args.records().await?;
    ensure!(
        !records.is_empty(),
        "the input is empty: give at least one record"
    );
    for (number, record) in (1..).zip(&mut records) {
        if let (Some(encoder), Some(value)) = (&encoder, &mut record.value) {
            *value = (encoder.encode(value))
                .with_context(|| format!("record {number} does not fit the schema"))?;
        }
        let added = args.header.iter().cloned();
        (record.headers).extend(added.map(|(name, value)| (name, Some(value.into_bytes()))));
    }
    let stream = key_json::bind(client.key(&topic, args.key), args.unchanged_since);
    let condition = args.unchanged_since.map_or(Condition::NoRecord, |it| {
        Condition::UnchangedSince(it.offset)
    });
    let appended = key_json::append(&stream, &records, condition, args.id.as_deref()).await?;
    if args.json {
        return Ok(writeln!(
            stdout(),
            "{}",
            key_json::appended(&stream, appended)
        )?);
    }
    let verb = match appended.is_duplicate {
        true => "were already stored",
        false => "stored",
    };
    let (count, offset, partition) = (records.len(), appended.offset, appended.partition);
    eprintln!("{count} record(s) {verb} from offset {offset} of partition {partition}");
    eprintln!(
        "cursor: {}",
        key_json::cursor(&stream, appended.next_offset)
    );
    Ok(())
}
