//! `quipu cluster maintenance`.

use std::{
    io::{Write, stdout},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use quipu_client::{Admin, Change};
use tokio::time::{Instant, sleep};

use super::{POLL_INTERVAL, can_stop};
use crate::{confirm::ApproveArgs, connect::ConnectArgs, progress};

/// The time without progress after which the command gives up.
const PATIENCE: Duration = Duration::from_secs(15);

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu cluster maintenance 2
  quipu cluster maintenance 2 --end")]
pub(super) struct MaintenanceArgs {
    /// The id of the node
    node: u64,
    /// End the maintenance. The node then takes its leaderships back
    #[arg(long, conflicts_with = "dry_run")]
    end: bool,
    #[command(flatten)]
    approve: ApproveArgs,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(super) async fn run(args: MaintenanceArgs) -> Result<()> {
    let (client, node) = (args.connect.connect().await?, args.node);
    let operations = client.operations();
    if args.end {
        operations.set_maintenance(node, false).await?;
        return Ok(writeln!(stdout(), "node {node} is not in maintenance")?);
    }
    if !(args.approve.is_given() || args.approve.dry_run) {
        // A node that has just returned needs a moment to catch up.
        can_stop::wait_for(&client, node, PATIENCE).await?;
    }
    let request = operations.set_maintenance(node, true);
    if !args
        .approve
        .guard(&client, Change::start_maintenance(node), request)
        .await?
    {
        return Ok(());
    }
    let left = wait_for_transfers(&client.admin(), node).await?;
    ensure!(
        left == 0,
        "node {node} is in maintenance, but still leads {left} partition(s) whose other replicas are missing, behind or in maintenance: they are unavailable while it is down"
    );
    let verdict = can_stop::wait_for(&client, node, PATIENCE).await?;
    if let Some(reason) = verdict.must_run {
        bail!("node {node} is in maintenance, but cannot stop now: {reason}");
    }
    writeln!(
        stdout(),
        "node {node} is in maintenance and leads no partition: end this with `quipu cluster maintenance {node} --end`"
    )?;
    Ok(())
}

/// Returns the number of partitions that the node still leads.
async fn wait_for_transfers(admin: &Admin, node: u64) -> Result<u32> {
    let (mut fewest, mut deadline) = (u32::MAX, Instant::now());
    loop {
        let cluster = admin.describe_cluster().await?;
        let state = cluster.states.iter().find(|state| state.id == node);
        let leaders = state
            .with_context(|| format!("node {node} was removed"))?
            .leaders;
        if leaders < fewest {
            (fewest, deadline) = (leaders, Instant::now() + PATIENCE);
        }
        if leaders == 0 || Instant::now() >= deadline {
            progress::show("")?;
            return Ok(leaders);
        }
        progress::show(&format!("{leaders} leader(s) left to move"))?;
        sleep(POLL_INTERVAL).await;
    }
}
