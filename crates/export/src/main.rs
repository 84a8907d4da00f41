//! `quipu-export`: runs `quipu export` and `quipu consume --format arrow`.
#![forbid(unsafe_code)]

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};
use quipu_options::{DecodeArgs, ExportArgs, LogArgs, ReadArgs, exit};
use tracing_subscriber::{layer::SubscriberExt, util::SubscriberInitExt};

/// Reuses the memory of large buffers, which the system's allocator would return to the kernel.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Exports the topics of Quipu as Arrow streams, Parquet files and Iceberg tables. `quipu`
/// starts this program
#[derive(Debug, Parser)]
#[command(name = "quipu-export", version, max_term_width = 110)]
struct Cli {
    #[command(flatten)]
    log: LogArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Write the records of a topic to Parquet files or an Iceberg table, each record exactly once
    Export(Box<ExportArgs>),
    /// Write the records of a topic to standard output as an Arrow IPC stream
    Consume {
        #[command(flatten)]
        read: Box<ReadArgs>,
        #[command(flatten)]
        decode: Box<DecodeArgs>,
        #[arg(long, hide = true, value_parser = ["arrow"])]
        format: Option<String>,
    },
}

fn main() -> ExitCode {
    exit::run(|quipu_options::AnyOrder(cli)| start(cli))
}

fn start(cli: Cli) -> Result<()> {
    // Only the log shows that a reader waits for a broker or the bucket.
    let filter = cli.log.filter("off,quipu_client::consumer=warn")?;
    let subscriber = tracing_subscriber::registry().with(filter);
    subscriber.with(cli.log.layer()).init();
    let runtime = tokio::runtime::Runtime::new()?;
    let result = match cli.command {
        Command::Export(args) => runtime.block_on(quipu_export::export(*args)),
        Command::Consume {
            mut read, decode, ..
        } => runtime.block_on(quipu_export::stream(&mut read, &decode)),
    };
    runtime.shutdown_background();
    result
}
