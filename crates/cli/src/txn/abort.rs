//! `quipu txn abort`.

use std::io::Write;

use anyhow::{Result, bail, ensure};
use clap::Args;
use quipu_client::{OpenTransaction, TransactionState, Transactions};

use super::print::state_name;
use crate::{confirm::ConfirmArgs, connect::ConnectArgs, terminal::stdout};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu txn abort billing-7
  quipu txn abort --topic invoices --partition 3 --producer 4012")]
pub(super) struct AbortArgs {
    /// The transactional id. Its transaction ends in all partitions, as if it had timed out
    #[arg(required_unless_present = "topic", conflicts_with_all = ["topic", "partition", "producer", "force"])]
    id: Option<String>,
    /// The topic of a transaction that `quipu txn list --hanging` shows
    #[arg(long, requires_all = ["partition", "producer"])]
    topic: Option<String>,
    /// The partition of the hanging transaction
    #[arg(long, value_name = "P", requires = "topic")]
    partition: Option<u32>,
    /// The producer id of the hanging transaction
    #[arg(long, value_name = "N", requires = "topic")]
    producer: Option<i64>,
    /// Do not ask the coordinators whether the transaction is hanging. If it is not, it can still
    /// commit in its other partitions
    #[arg(long, requires = "topic")]
    force: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(super) async fn run(args: AbortArgs) -> Result<()> {
    let transactions = args.connect.connect().await?.transactions();
    match (&args.id, &args.topic, args.partition, args.producer) {
        (Some(id), ..) => abort(&args, &transactions, id).await,
        (None, Some(topic), Some(partition), Some(producer)) => {
            abort_hanging(&args, &transactions, topic, partition, producer).await
        }
        _ => bail!("no transaction is given: use an id, or --topic, --partition and --producer"),
    }
}

async fn abort(args: &AbortArgs, transactions: &Transactions, id: &str) -> Result<()> {
    let state = transactions.describe(id).await?.state;
    ensure!(
        state == TransactionState::Ongoing,
        "transactional id {id:?} has no transaction to abort: its state is {}",
        state_name(state)
    );
    args.confirm
        .ask(&format!("Abort the transaction of {id}?"))?;
    transactions.abort(id).await?;
    Ok(writeln!(stdout(), "aborted the transaction of {id}")?)
}

async fn abort_hanging(
    args: &AbortArgs,
    transactions: &Transactions,
    topic: &str,
    partition: u32,
    producer: i64,
) -> Result<()> {
    let name = format!("producer {producer} in partition {partition} of topic {topic}");
    let is_named = |it: &OpenTransaction| {
        it.topic == topic && it.partition == partition && it.producer.id.get() == producer
    };
    let Some(open) = transactions.open().await?.into_iter().find(is_named) else {
        bail!("{name} has no open transaction: see `quipu txn list --hanging`");
    };
    ensure!(
        args.force
            || super::find_hanging(transactions)
                .await?
                .iter()
                .any(is_named),
        "the transaction of {name} is not hanging: abort it by its id, which `quipu txn list` shows"
    );
    args.confirm
        .ask(&format!("Abort the transaction of {name}?"))?;
    transactions
        .abort_hanging(topic, partition, open.producer)
        .await?;
    Ok(writeln!(stdout(), "aborted the transaction of {name}")?)
}
