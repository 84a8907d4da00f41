//! `quipu bench`: load tests.

mod along;
mod consume;
mod keys;
mod produce;
mod report;
mod worker;

use anyhow::Result;
use clap::{Args, Subcommand};

#[derive(Debug, Args)]
pub(crate) struct BenchArgs {
    #[command(subcommand)]
    command: BenchCommand,
}

#[derive(Debug, Subcommand)]
enum BenchCommand {
    /// Measure writing: at full speed or at a fixed rate
    Produce(produce::BenchProduceArgs),
    /// Measure reading a topic from its start to its end
    Consume(consume::BenchConsumeArgs),
    /// Measure reads by key, and conditional appends
    Keys(keys::BenchKeysArgs),
    /// Measure how fast a worker with an empty handler processes a topic
    Worker(worker::BenchWorkerArgs),
}

pub(crate) async fn run(args: BenchArgs) -> Result<()> {
    match args.command {
        BenchCommand::Produce(args) => produce::run(args).await,
        BenchCommand::Consume(args) => consume::run(args).await,
        BenchCommand::Keys(args) => keys::run(args).await,
        BenchCommand::Worker(args) => worker::run(args).await,
    }
}
