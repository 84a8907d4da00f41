//! `quipu txn`.

mod abort;
mod print;

use std::time::Duration;

use anyhow::Result;
use clap::{Args, Subcommand};

use crate::{connect::ConnectArgs, units::parse_duration};

#[derive(Debug, Args)]
pub(crate) struct TxnArgs {
    #[command(subcommand)]
    command: TxnCommand,
}

#[derive(Debug, Subcommand)]
enum TxnCommand {
    /// List transactional ids and the state of their transactions
    #[command(after_help = "\
Examples:
  quipu txn list
  quipu txn list --open-for 60s
  quipu txn list --hanging")]
    List {
        /// List only transactions that have been open for this time, such as 60s
        #[arg(long, value_name = "TIME", value_parser = parse_duration)]
        open_for: Option<Duration>,
        /// List the transactions that are open in a partition but unknown to their coordinator.
        /// They never time out
        #[arg(long, conflicts_with = "open_for")]
        hanging: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Show the producer of a transactional id, and the partitions of its open transaction
    #[command(after_help = "\
Examples:
  quipu txn describe billing-7")]
    Describe {
        /// The transactional id
        id: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Abort an open transaction, so that consumers can read past it
    Abort(abort::AbortArgs),
}

pub(crate) async fn run(args: TxnArgs) -> Result<()> {
    match args.command {
        TxnCommand::List {
            open_for,
            hanging,
            json,
            connect,
        } => {
            let transactions = connect.connect().await?.transactions();
            match hanging {
                true => print::hanging(&transactions.hanging().await?, json),
                false => print::list(&transactions.list(open_for).await?, json),
            }
        }
        TxnCommand::Describe { id, json, connect } => {
            let transactions = connect.connect().await?.transactions();
            print::description(&transactions.describe(&id).await?, json)
        }
        TxnCommand::Abort(args) => abort::run(args).await,
    }
}
