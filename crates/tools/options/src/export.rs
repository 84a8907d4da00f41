//! The options of `quipu export`.

use std::{num::NonZeroUsize, time::Duration};

use clap::{
    ArgMatches, Args, Command, FromArgMatches, Parser, ValueEnum, builder::ArgPredicate,
    error::ErrorKind, parser::ValueSource,
};
use quipu_client::StartOffset;
use quipu_model::units::{parse_bytes, parse_timeout};

use crate::{
    catalog::CatalogArgs,
    connect::ConnectArgs,
    decode::DecodeArgs,
    read::{CompletenessArgs, INVALID_END, TimeRange},
};

/// The exporter builds each file in memory.
const MAX_FILE_BYTES: usize = 1 << 30;

const EXAMPLES: &str = "\
Examples:
  quipu export orders --out lake
  quipu export orders --from @2026-11-24T00:00:00Z --to @2026-11-25T00:00:00Z --out one-day
  quipu export orders --out s3://bucket/lake --follow
  quipu export orders payments --format iceberg --out lake --follow --group quipu-export-lake
  quipu export orders --catalog https://catalog.example --table shop.orders --follow
  quipu export orders --from-bucket s3://backups/orders --out lake
  quipu export orders --print-schema > orders.schema.json
  quipu export orders --out lake --schema orders.schema.json
  quipu export payments --out lake --registry http://localhost:8081
  quipu export payments --out lake --protobuf-schema shop.binpb --protobuf-message shop.Payment";

#[derive(Clone, Debug, Parser)]
#[command(after_help = EXAMPLES)]
pub struct ExportArgs {
    // This must be the first field, because each field removes its option from the matches.
    #[command(flatten)]
    _one_source: OneSource,
    /// The topic to export, or the name of a queue or a stream
    pub topic: String,
    /// Further topics, which share the options and the jobs
    #[arg(value_name = "MORE_TOPICS", conflicts_with_all = ["print_schema", "schema", "table"])]
    pub more_topics: Vec<String>,
    /// A directory, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX. The export is
    /// in OUT/TOPIC. If it exists, it continues
    #[arg(long, value_name = "OUT", required_unless_present_any = ["print_schema", "catalog"])]
    pub out: Option<String>,
    /// The form of the export [default: parquet, or iceberg with --catalog]
    #[arg(long, value_enum, value_name = "FORMAT")]
    pub format: Option<ExportFormat>,
    /// Commit the exported offsets to this consumer group, so that the console and the alerts show
    /// the lag. The export never reads them
    #[arg(long, value_name = "NAME", conflicts_with_all = ["from_bucket", "print_schema"])]
    pub group: Option<String>,
    /// Read the newest restore point in the cluster's bucket instead of the brokers: the URL
    /// in quipu.bucket.url, or a directory
    #[arg(long, value_name = "URL", conflicts_with = "client_id")]
    pub from_bucket: Option<String>,
    /// Export only this partition. Can be repeated
    #[arg(long, value_name = "P")]
    pub partition: Vec<u32>,
    /// Start a new export at: earliest, latest, an offset, -N (N offsets before the end of each
    /// partition) or @TIME (@-1h, @2026-11-24, @2026-11-24T10:00:00Z, or seconds or milliseconds
    /// since 1970) [default: earliest]
    #[arg(long, value_name = "POSITION", allow_hyphen_values = true)]
    pub from: Option<StartOffset>,
    /// Stop before: an offset, latest (the current end) or @TIME
    #[arg(long, value_name = "POSITION", value_parser = parse_end, default_value = "latest", conflicts_with = "follow")]
    pub to: StartOffset,
    #[command(flatten)]
    pub completeness: CompletenessArgs,
    /// Continue an export that has stopped for lost records, a missing file, a rollback or another
    /// topic with the name. It accepts only what it finds at the start, and stores each gap
    #[arg(long, conflicts_with = "print_schema")]
    pub resume: bool,
    /// Extend an existing export back to --from
    #[arg(long, requires = "from", conflicts_with = "print_schema")]
    pub backfill: bool,
    /// Fix the type of a column, such as price=float or buyer.zip. Values that do not fit it go to
    /// _rest. The export stores this. Can be repeated
    #[arg(long, value_name = "FIELD[=TYPE]")]
    pub column: Vec<String>,
    /// Store this field nowhere, such as email, buyer.email, _key or _headers. The export stores
    /// this. Can be repeated
    #[arg(long, value_name = "FIELD")]
    pub omit: Vec<String>,
    /// Export new records until the process is stopped
    #[arg(long, short)]
    pub follow: bool,
    /// With --follow, export the new records this often. The default for Iceberg is 5m
    #[arg(long, value_name = "TIME", value_parser = parse_timeout, default_value = "1m", requires = "follow")]
    #[arg(default_value_if("format", "iceberg", "5m"))]
    #[arg(default_value_if("catalog", ArgPredicate::IsPresent, "5m"))]
    pub interval: Duration,
    /// With --follow, add new records to the last Parquet file of a partition while it is smaller
    /// than this. With 0, no file gets more rows, and no files of an Iceberg table are merged
    #[arg(long, value_name = "SIZE", value_parser = parse_size, default_value = "8MiB")]
    pub merge_below: usize,
    /// Start a new file at about this size, at most 1GiB. Each job holds one file in memory
    #[arg(long, value_name = "SIZE", value_parser = parse_size, default_value = "128MiB")]
    pub file_size: usize,
    /// The number of partitions to export at the same time [default: the number of processors, at
    /// most 8]
    #[arg(long, value_name = "N")]
    pub jobs: Option<NonZeroUsize>,
    /// Print the inferred schema for --schema, and export nothing
    #[arg(long, conflicts_with_all = ["out", "follow", "catalog"])]
    pub print_schema: bool,
    /// The client id, which determines the quota
    #[arg(long, value_name = "ID", default_value = "quipu-export")]
    pub client_id: String,
    #[command(flatten)]
    pub catalog: CatalogArgs,
    #[command(flatten)]
    pub decode: DecodeArgs,
    #[command(flatten)]
    pub connect: ConnectArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ExportFormat {
    /// The files OUT/TOPIC/partition=P/OFFSET.parquet
    Parquet,
    /// An Apache Iceberg table
    Iceberg,
}

impl ExportArgs {
    /// Returns the times in `--from` and `--to`.
    pub fn times(&self) -> TimeRange {
        let from = self.from.unwrap_or(StartOffset::Earliest);
        TimeRange::new(from, self.to)
    }
}

/// Refuses `--from-bucket` with an option of [`ConnectArgs`]. A conflict in clap would also refuse
/// variables such as `QUIPU_BROKER`, which a shell has for other commands.
#[derive(Clone, Copy, Debug)]
struct OneSource;

impl FromArgMatches for OneSource {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_typed = |id: &str| matches.value_source(id) == Some(ValueSource::CommandLine);
        let connect = ConnectArgs::augment_args(Command::new("connect"));
        let mut options = connect.get_arguments();
        match options.find(|it| is_typed(it.get_id().as_str())) {
            Some(option) if is_typed("from_bucket") => Err(clap::Error::raw(
                ErrorKind::ArgumentConflict,
                format!(
                    "--from-bucket connects to no broker: remove --{}",
                    option.get_long().unwrap_or_default()
                ),
            )),
            _ => Ok(Self),
        }
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(drop)
    }
}

impl Args for OneSource {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

fn parse_end(text: &str) -> Result<StartOffset, String> {
    match text.parse::<StartOffset>() {
        Ok(StartOffset::Earliest | StartOffset::FromEnd(_) | StartOffset::Cursor(_)) => {
            Err(INVALID_END.to_owned())
        }
        parsed => parsed.map_err(|error| error.to_string()),
    }
}

fn parse_size(text: &str) -> Result<usize, String> {
    match parse_bytes(text)? {
        bytes @ ..=MAX_FILE_BYTES => Ok(bytes),
        _ => Err("the limit is 1GiB".to_owned()),
    }
}
