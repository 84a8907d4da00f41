//! `quipu key`.

use anyhow::Result;
use clap::{Args, Subcommand};

use crate::{consume, produce};

#[derive(Debug, Args)]
pub(crate) struct KeyArgs {
    #[command(subcommand)]
    command: KeyCommand,
}

#[derive(Debug, Subcommand)]
enum KeyCommand {
    /// Print the records of a key, and the cursor for an append
    Read(consume::key::ReadKeyArgs),
    /// Store all lines of the input as records of a key, or none. The exit status is 3 if the key
    /// has another record
    Append(produce::key::AppendArgs),
}

pub(crate) async fn run(args: KeyArgs) -> Result<()> {
    match args.command {
        KeyCommand::Read(args) => consume::key::run(args).await,
        KeyCommand::Append(args) => produce::key::run(args).await,
    }
}
