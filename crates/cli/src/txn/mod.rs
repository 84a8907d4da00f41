//! `quipu txn`.

mod abort;
mod print;

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use quipu_client::{Client, OpenTransaction, Transactions};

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
            let client = connect.connect().await?;
            match hanging {
                true => list_hanging(&client, json).await,
                false => print::list(&client.transactions().list(open_for).await?, json),
            }
        }
        TxnCommand::Describe { id, json, connect } => {
            let transactions = connect.connect().await?.transactions();
            print::description(&transactions.describe(&id).await?, json)
        }
        TxnCommand::Abort(args) => abort::run(args).await,
    }
}

/// The brokers omit what the user may not describe. Only a right to all names covers this one.
const UNUSED_NAME: &str = "0-any-name";

async fn find_hanging(transactions: &Transactions) -> Result<Vec<OpenTransaction>> {
    let hanging = transactions.hanging().await?;
    if !hanging.is_empty() {
        let described = transactions.describe(UNUSED_NAME).await;
        ensure!(
            !described.is_err_and(|it| it.is_forbidden()),
            "cannot tell open transactions from hanging ones: the user needs Describe on all transactional ids"
        );
    }
    Ok(hanging)
}

async fn list_hanging(client: &Client, json: bool) -> Result<()> {
    print::hanging(&find_hanging(&client.transactions()).await?, json)?;
    let described = client.admin().describe_topic(UNUSED_NAME).await;
    ensure!(
        !described.is_err_and(|it| it.is_forbidden()),
        "the list can lack hanging transactions: the user needs Describe on all topics"
    );
    Ok(())
}
