//! `quipu produce`.

mod acknowledgements;
mod check;
mod csv;
mod encoding;
mod framing;
pub(crate) mod input;
mod json;
pub(crate) mod key;
pub(crate) mod lines;
mod parsing;

use std::{
    io::{IsTerminal, stderr},
    pin::pin,
    time::Duration,
};

use anyhow::{Result, anyhow, ensure};
use bytes::Bytes;
use clap::{Args, ValueEnum};
use memchr::memmem::Finder;
use quipu_client::{Producer, ProducerConfig, Record};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout},
};

use self::{
    acknowledgements::Acknowledgements,
    check::Check,
    csv::CsvArgs,
    encoding::EncodeArgs,
    input::{Input, InputArgs},
    lines::{split_key, warn_of_empty_lines},
    parsing::Block,
};
use crate::{
    connect::ConnectArgs,
    json::ParsedRecord,
    progress,
    signals::{self, Stop},
    units::parse_bytes,
    values::{AcksArg, CompressionArg, parse_pair, unescape},
};

/// The maximum length of a line or a row. It fits into the largest possible batch.
const MAX_RECORD_BYTES: usize = 31 << 20;
/// The time for which the command waits for in-flight records after a signal.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// The time between the lines that report the progress of a file if there is no terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

const EXAMPLES: &str = r#"Examples:
  quipu produce orders lines.txt
  quipu produce orders orders.csv --format csv --key-column customer
  quipu produce orders orders.csv --format csv --encoding windows-1252 --dry-run
  quipu produce orders orders.jsonl --encode
  echo 'ada:buys a loom' | quipu produce orders --key-separator :
  quipu produce orders --key-separator '\t' < keyed.tsv
  echo '{"key":"ada","value":null}' | quipu produce orders --format json
  quipu produce copy --format json --keep-partitions < orders.json"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum InputFormat {
    /// The line is the value, after the key if --key-separator is given
    Text,
    /// Objects as `quipu consume --format json` prints them, or arrays of them. Only "value" is
    /// required; null makes a tombstone
    Json,
    /// A table with a header. Each row becomes a JSON object with a string for each column
    Csv,
}

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ProduceArgs {
    /// The topic to write to, or the name of a queue or a stream
    topic: String,
    /// How to read the input [default: text, unless its lines are clearly not its records]
    #[arg(long, value_enum)]
    format: Option<InputFormat>,
    /// The text between key and value. \t, \n, \r, \0, \\ and \xNN are interpreted. A line without
    /// it has no key
    #[arg(long, value_name = "TEXT", value_parser = unescape)]
    key_separator: Option<Bytes>,
    /// Write to this partition. Without it, the key determines the partition, and records without a
    /// key are spread over all
    #[arg(long, value_name = "P")]
    partition: Option<u32>,
    /// Write each record to the partition in its JSON object, for example to restore a topic
    #[arg(long, conflicts_with = "partition")]
    keep_partitions: bool,
    /// Add a header to every record. Can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_pair)]
    header: Vec<(String, String)>,
    /// When a record counts as acknowledged
    #[arg(long, value_enum, default_value = "all")]
    acks: AcksArg,
    /// How to compress batches
    #[arg(long, value_enum, default_value = "none")]
    compression: CompressionArg,
    /// Send a batch once it has this size
    #[arg(long, value_name = "BYTES", default_value = crate::values::DEFAULT_BATCH_BYTES, value_parser = parse_bytes)]
    batch_bytes: usize,
    /// Check the whole input and print its first records, but store nothing
    #[arg(long)]
    dry_run: bool,
    /// The client id, which determines the quota
    #[arg(long, value_name = "ID", default_value = "quipu-produce")]
    client_id: String,
    #[command(flatten)]
    input: InputArgs,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    csv: CsvArgs,
    #[command(flatten)]
    schema: EncodeArgs,
}

impl ProduceArgs {
    fn format(&self) -> InputFormat {
        self.format.unwrap_or(InputFormat::Text)
    }

    /// Starts the thread that reads the input.
    fn blocks(&self, mut input: Input) -> Blocks {
        let csv = self.csv.clone();
        input.trusts_lines |= self.format.is_some();
        match self.format() {
            InputFormat::Text => Blocks::Lines(input.read_blocks(MAX_RECORD_BYTES)),
            InputFormat::Json => Blocks::Records(parsing::spawn(input, json::parse)),
            InputFormat::Csv => Blocks::Records(parsing::spawn(input, |it| csv.parse(it))),
        }
    }

    fn partition_of(&self, record: &ParsedRecord) -> Option<u32> {
        match self.keep_partitions {
            true => record.partition,
            false => self.partition,
        }
    }
}

pub(crate) async fn run(args: ProduceArgs) -> Result<()> {
    let [is_text, is_json, is_csv] =
        [InputFormat::Text, InputFormat::Json, InputFormat::Csv].map(|it| it == args.format());
    ensure!(
        is_text || args.key_separator.is_none(),
        "--key-separator works only with --format text; JSON has the field key, and CSV has --key-column"
    );
    ensure!(
        is_csv || args.csv == CsvArgs::default(),
        "--key-column, --delimiter and --header-line work only with --format csv"
    );
    ensure!(
        !is_csv || !args.input.raw,
        "--raw does not work with --format csv"
    );
    ensure!(
        is_json || !args.keep_partitions,
        "--keep-partitions works only with --format json"
    );
    let (input, again) = args.input.open_twice()?;
    let extension = args.input.file().and_then(|path| path.extension());
    let advice = match extension
        .map(|it| it.to_string_lossy().to_lowercase())
        .as_deref()
    {
        Some("csv" | "tsv") => Some("--format csv turns rows into JSON"),
        Some("json") => Some("use --format json for records, or put each value on one line"),
        Some("xlsx" | "xls" | "ods" | "zip" | "gz") if args.format.is_none() && !args.input.raw => {
            anyhow::bail!(
                "the file is packed, and has no lines: unpack it, or save it as CSV; --format text stores it as it is"
            )
        }
        _ => None,
    };
    let stores_lines = is_text && args.key_separator.is_none() && !args.schema.encode;
    if let Some(advice) = advice.filter(|_| stores_lines) {
        eprintln!("warning: each line is stored as text: {advice}");
    }
    signals::finish_on_signal(|stop| produce(args, input, again, stop)).await
}

/// `again` reads the same bytes as `input`, if that is a file.
async fn produce(
    mut args: ProduceArgs,
    mut input: Input,
    again: Option<Input>,
    mut stop: Stop,
) -> Result<()> {
    let client = args.connect.connect_as(&args.client_id).await?;
    args.topic = client.operations().resolve_topic(&args.topic).await?;
    // Fails before the input is read if the topic does not exist.
    let topic = client.admin().describe_topic(&args.topic).await?;
    // Warn now, because records for an unavailable partition fail only after the delivery timeout,
    // which is long by default.
    let mut leaderless = topic.partitions.iter().filter(|p| p.leader.is_none());
    if let Some(first) = leaderless.find(|partition| !partition.damage.is_empty()) {
        let (partition, reason) = (first.partition, &first.damage);
        eprintln!("warning: partition {partition} is not available: {reason}");
    }
    let encoder = args.schema.encoder(&client, &args.topic).await?;
    let check = Check::new(&args, &topic, encoder.as_ref());
    if args.dry_run {
        let records = check.run(input, &mut stop).await?;
        eprintln!("{records} records would be stored");
        return Ok(());
    }
    if let Some(file) = again {
        check.clone().run(file, &mut stop).await?;
        input.is_checked = true;
    }
    let defaults = ProducerConfig::default();
    let producer = client
        .producer(ProducerConfig {
            acks: args.acks.into(),
            compression: args.compression.into(),
            batch_bytes: args.batch_bytes,
            delivery_timeout: args.connect.timeout.unwrap_or(defaults.delivery_timeout),
            ..defaults
        })
        .await?;
    let is_typed = args.input.is_typed();
    if is_typed {
        eprintln!("Type one record on each line. Ctrl-D ends the input.");
    }
    let mut sender = Sender {
        args: &args,
        producer: &producer,
        check,
        separator: args.key_separator.as_deref().map(Finder::new),
        has_key: false,
        empty_lines: 0,
        acknowledgements: Acknowledgements::new(),
    };
    let mut read = sender.send_all(input, &mut stop, !is_typed).await;
    // The result is ignored, because each record reports its own.
    let mut closing = pin!(producer.close());
    let is_closed = tokio::select! {
        _ = &mut closing => true,
        () = stop.requested() => false,
    };
    if !is_closed {
        let _ = timeout(DRAIN_TIMEOUT, closing).await;
    }
    if is_typed && stop.is_requested() {
        // Interrupting terminal input is not an error, because there is no file to resume.
        read = Ok(());
    }
    let has_key = sender.has_key;
    warn_of_empty_lines(sender.empty_lines);
    let acknowledged = sender.acknowledgements.finish(read)?;
    eprintln!("{acknowledged} records acknowledged");
    if args.key_separator.is_some() && !has_key && acknowledged > 0 {
        eprintln!("warning: no line contains the key separator: the records have no key");
    }
    Ok(())
}

/// The input, as a thread reads it.
enum Blocks {
    Lines(mpsc::Receiver<Result<Bytes>>),
    Records(mpsc::Receiver<Block>),
}

/// Sends the records of the input.
struct Sender<'a> {
    args: &'a ProduceArgs,
    producer: &'a Producer,
    check: Check<'a>,
    separator: Option<Finder<'a>>,
    /// Whether any line contained the key separator.
    has_key: bool,
    empty_lines: u64,
    acknowledgements: Acknowledgements,
}

impl Sender<'_> {
    /// Sends records until the input ends, a record fails or a signal stops the command.
    async fn send_all(&mut self, input: Input, stop: &mut Stop, show_progress: bool) -> Result<()> {
        let mut blocks = self.args.blocks(input);
        let is_logged = self.args.input.file().is_some() && !stderr().is_terminal();
        let interval = if is_logged {
            LOG_INTERVAL
        } else {
            PROGRESS_INTERVAL
        };
        let mut shown = Instant::now();
        let read = loop {
            tokio::select! {
                biased;
                () = stop.requested() => break Err(anyhow!("the command was interrupted")),
                block = self.send_block(&mut blocks) => match block {
                    Ok(true) => {}
                    Ok(false) => break Ok(()),
                    Err(error) => break Err(error),
                },
            }
            if show_progress && shown.elapsed() >= interval {
                let acknowledged = self.acknowledgements.acknowledged();
                match is_logged {
                    true => eprintln!("{acknowledged} records so far"),
                    false => progress::show(&format!("{acknowledged} records acknowledged"))?,
                }
                shown = Instant::now();
            }
        };
        progress::show("")?;
        read
    }

    /// Sends the next block. Returns `false` at the end of the input.
    async fn send_block(&mut self, blocks: &mut Blocks) -> Result<bool> {
        match blocks {
            Blocks::Lines(blocks) => {
                let Some(block) = blocks.recv().await else {
                    return Ok(false);
                };
                for line in self.args.input.lines(&block?) {
                    self.send_text(line).await?;
                }
            }
            Blocks::Records(blocks) => {
                let Some(block) = blocks.recv().await else {
                    return Ok(false);
                };
                for (place, record) in block {
                    self.acknowledgements.next = place;
                    self.send_parsed(record?).await?;
                }
            }
        }
        self.acknowledgements.keep_pace(self.producer).await;
        Ok(!self.acknowledgements.has_failed())
    }

    async fn send_text(&mut self, line: &[u8]) -> Result<()> {
        let (key, value) = split_key(line, self.separator.as_ref());
        self.check.key(key)?;
        let encoded = self.check.encode(Some(value))?;
        self.empty_lines += u64::from(line.is_empty());
        let mut record = Record::new(&self.args.topic).value(encoded.as_deref().unwrap_or(value));
        if let Some(key) = key {
            self.has_key = true;
            record = record.key(key);
        }
        self.send(record, self.args.partition, &[]).await
    }

    async fn send_parsed(&mut self, parsed: ParsedRecord) -> Result<()> {
        self.check.key(parsed.key.as_deref())?;
        let encoded = self.check.encode(parsed.value.as_deref())?;
        let mut record = Record::new(&self.args.topic);
        if let Some(key) = &parsed.key {
            record = record.key(key);
        }
        if let Some(value) = encoded.as_ref().or(parsed.value.as_ref()) {
            record = record.value(value);
        }
        if let Some(timestamp) = parsed.timestamp {
            warn_if_implausible(timestamp);
            record = record.timestamp(timestamp);
        }
        let partition = self.args.partition_of(&parsed);
        self.send(record, partition, &parsed.headers).await
    }

    async fn send(
        &mut self,
        mut record: Record<'_>,
        partition: Option<u32>,
        headers: &[(String, Option<Vec<u8>>)],
    ) -> Result<()> {
        let own = headers
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_deref()));
        let added = self.args.header.iter();
        let added = added.map(|(name, value)| (name.as_str(), Some(value.as_bytes())));
        let headers: Vec<_> = own.chain(added).collect();
        if let Some(partition) = partition {
            record = record.partition(partition);
        }
        let delivery = self.producer.enqueue(record.headers(&headers)).await?;
        self.acknowledgements.add(delivery).await;
        Ok(())
    }
}

/// Warns once about a time before 1973 or after 2099, which is often a number in another unit.
fn warn_if_implausible(timestamp: quipu_model::TimestampMs) {
    static WARNING: std::sync::Once = std::sync::Once::new();
    let ms = timestamp.get();
    if ms > 0 && !(94_694_400_000..4_102_444_800_000).contains(&ms) {
        WARNING.call_once(|| {
            eprintln!("warning: a record gets the timestamp {ms} in milliseconds since 1970: if it has another unit, write it in RFC 3339");
        });
    }
}
