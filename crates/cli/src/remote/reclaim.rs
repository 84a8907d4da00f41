//! `quipu remote reclaim`.

use std::io::Write;

use anyhow::Result;
use clap::Args;
use quipu_client::operations::ReclaimOptions;

use super::{connect_to_ask, save};
use crate::{confirm::ApproveArgs, connect::ConnectArgs, terminal::stdout};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu remote reclaim --dry-run
  quipu remote reclaim --yes")]
pub(super) struct ReclaimArgs {
    /// Take the bucket even if its owner is running, or has deleted the restore points of this
    /// cluster
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    approve: ApproveArgs,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(super) async fn run(args: ReclaimArgs) -> Result<()> {
    let mut operations = args.connect.connect().await?.operations();
    let mut options = ReclaimOptions::default();
    (options.force, options.dry_run) = (args.force, true);
    let owner = operations.reclaim_bucket(options).await?;
    match &owner {
        Some(owner) => writeln!(
            stdout(),
            "the cluster {owner} loses the bucket, and its own records there are deleted after one restore window"
        )?,
        None => writeln!(stdout(), "this cluster already owns its bucket")?,
    }
    if args.approve.dry_run {
        eprintln!("nothing was changed");
        return Ok(());
    }
    if owner.is_some() {
        args.approve.ask("Take the bucket back?")?;
        if !args.force {
            operations = connect_to_ask(&args.connect).await?;
        }
        options.dry_run = false;
        operations.reclaim_bucket(options).await?;
        writeln!(
            stdout(),
            "this cluster owns its bucket again: check its objects with `quipu remote verify`"
        )?;
    }
    // Until then, a restore would select the newest point of the other cluster.
    save(&args.connect).await
}
