//! `quipu log`: inspects the files of a broker. The broker does not have to run.

mod dump;
pub(crate) mod salvage;
mod verify;

use std::path::PathBuf;

use anyhow::Result;
use clap::{Args, Subcommand};

#[derive(Debug, Args)]
pub(crate) struct LogCommands {
    #[command(subcommand)]
    command: LogCommand,
}

#[derive(Debug, Subcommand)]
enum LogCommand {
    /// Print the contents of a data file: a segment (topics/…/….log), its .index, .seal,
    /// .markers or .producers file, a write-ahead log (wal/….wal), unreplayed.N, summary,
    /// raft-state or raft-state.changes, which has only the partitions that differ from raft-state
    #[command(after_help = "\
Examples:
  quipu log dump quipu-data/raft-state
  quipu log dump --records quipu-data/topics/ID/0/SEGMENT.log")]
    Dump {
        /// The file to print
        file: PathBuf,
        /// Include the records of all intact batches, except for the credentials of users
        #[arg(long)]
        records: bool,
    },
    /// Check all files of a data directory for corruption. Stop the broker first
    #[command(after_help = "\
Examples:
  quipu log verify quipu-data")]
    Verify {
        /// The data directory
        dir: PathBuf,
    },
}

pub(crate) fn run(args: LogCommands) -> Result<()> {
    match args.command {
        LogCommand::Dump { file, records } => dump::run(&file, records),
        LogCommand::Verify { dir } => crate::exit::require_end(verify::run(&dir)),
    }
}
