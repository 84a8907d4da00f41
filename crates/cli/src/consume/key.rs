//! `quipu key read`.

use std::io::{Write, stdout};

use anyhow::{Result, ensure};
use bytes::Bytes;
use clap::Args;
use quipu_client::{ConsumerBatch, Cursor};
use quipu_notation::key_json::{self, KeyPage};
use quipu_options::DecodeArgs;

use super::decoding::Decoding;
use crate::{
    connect::ConnectArgs,
    format::{Format, Printer},
    output::Output,
    terminal,
    values::unescape,
};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu key read wallets ada
  quipu key read wallets ada --from 1500 --format json
  quipu key read wallets ada --last --json")]
pub(crate) struct ReadKeyArgs {
    /// The topic to read
    topic: String,
    /// The stored bytes of the key. \t, \n, \r, \0, \\ and \xNN are interpreted
    #[arg(value_parser = unescape)]
    key: Bytes,
    /// Start at this offset or cursor, and fail if later records can have been deleted [default:
    /// the first record that the topic holds]
    #[arg(long, value_name = "CURSOR", value_parser = key_json::parse_cursor)]
    from: Option<Cursor>,
    /// Continue if records after --from have been deleted
    #[arg(long, requires = "from")]
    skip_deleted: bool,
    /// Print only the last record
    #[arg(long, conflicts_with = "from")]
    last: bool,
    /// How to print a record. The cursor follows on standard error
    #[arg(long, value_enum, default_value = "text")]
    format: Format,
    /// Begin each line with the record's timestamp; for --format text
    #[arg(long, conflicts_with = "json")]
    timestamps: bool,
    /// Print an object with records and their cursor for each page of about 1 MiB
    #[arg(long, conflicts_with = "format")]
    json: bool,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    decode: DecodeArgs,
}

pub(crate) async fn run(args: ReadKeyArgs) -> Result<()> {
    let format = if args.json { Format::Json } else { args.format };
    ensure!(
        !args.timestamps || format == Format::Text,
        "--timestamps works only with --format text; JSON always includes the timestamp"
    );
    let mut decoding = Decoding::new(&args.decode, format)?;
    let client = args.connect.connect().await?;
    decoding.connect(&client);
    let topic = client.operations().resolve_topic(&args.topic).await?;
    let stream = key_json::bind(client.key(&topic, args.key), args.from);
    let mut out = Output::new(Printer {
        format,
        timestamps: args.timestamps,
        topics: false,
    });
    let (mut from, skips_deleted) = (args.from, args.skip_deleted || args.from.is_none());
    loop {
        let start = Some(key_json::start(from, skips_deleted)).filter(|_| !args.last);
        let mut page = KeyPage::read(&stream, start).await?;
        let mut batch = ConsumerBatch {
            topic: topic.as_str().into(),
            partition: page.partition,
            records: page.records,
        };
        decoding.apply(&mut batch, usize::MAX).await?;
        if args.json {
            page.records = batch.records;
            let line = format!("{}\n", page.to_json(&topic));
            stdout().write_all(&terminal::for_stdout(line.as_bytes()))?;
        } else {
            out.print(&batch, usize::MAX)?;
            out.flush()?;
        }
        if !page.has_more {
            if !args.json {
                eprintln!("cursor: {}", page.cursor);
            }
            return Ok(());
        }
        from = Some(page.cursor);
    }
}
