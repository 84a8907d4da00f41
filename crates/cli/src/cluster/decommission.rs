//! `quipu cluster decommission`.

use std::{
    io::{Write, stderr},
    time::Duration,
};

use anyhow::{Result, bail, ensure};
use clap::Args;
use quipu_broker::api::REJOIN_STEP;
use quipu_client::Client;
use tokio::time::{Instant, sleep};

use super::{POLL_INTERVAL, PROPAGATION_TIMEOUT, can_stop};
use crate::{
    connect::ConnectArgs,
    progress::{self, CatchUpBar},
    terminal::stdout,
};

/// The time without a finished move after which the command looks for the cause.
const EXPLANATION_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu cluster decommission 3
  quipu cluster decommission 3 --cancel")]
pub(super) struct DecommissionArgs {
    /// The id of the node
    node: u64,
    /// End a decommission that has not finished. The node stays, and receives its share again
    #[arg(long)]
    cancel: bool,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(super) async fn run(args: DecommissionArgs) -> Result<()> {
    let (client, node) = (args.connect.connect().await?, args.node);
    crate::confirm::name_cluster();
    let members = client.admin().describe_cluster().await?.states;
    let rejoined = members
        .iter()
        .map(|it| it.id)
        .filter(|id| *id > node && (id - node).is_multiple_of(REJOIN_STEP))
        .max();
    // The settings of the machine keep the old id, so an operator is likely to give that one.
    if let Some(new) = rejoined.filter(|_| members.iter().all(|it| it.id != node)) {
        bail!("node {node} is not a member, and its machine runs as node {new}: give that id");
    }
    if args.cancel {
        client.operations().cancel_drain(node).await?;
        return Ok(writeln!(stdout(), "node {node} stays in the cluster")?);
    }
    client.admin().drain_node(node).await?;
    wait_until_empty(&client, node).await?;
    progress::show("")?;
    client.admin().remove_node(node).await?;
    // The disk of a replaced node can have returned to the machine of its successor.
    let ids = members.iter().map(|it| it.id);
    let twin = ids
        .filter(|id| *id != node && id % REJOIN_STEP == node % REJOIN_STEP)
        .max();
    let next = match twin {
        Some(new) => format!("node {new} stays, and can be on the same machine"),
        None if node > REJOIN_STEP => {
            "stop it, unless its machine has returned to an earlier disk".to_owned()
        }
        None => "stop it, and do not use its id again".to_owned(),
    };
    writeln!(stdout(), "node {node} is removed from the cluster: {next}")?;
    Ok(())
}

async fn wait_until_empty(client: &Client, node: u64) -> Result<()> {
    let (mut left, mut explained) = (u32::MAX, None);
    let (started, mut changed) = (Instant::now(), Instant::now());
    let mut bar = CatchUpBar::default();
    loop {
        let cluster = client.admin().describe_cluster().await?;
        let Some(state) = cluster
            .states
            .iter()
            .find(|it| it.id == node && it.replicas > 0)
        else {
            return Ok(());
        };
        ensure!(
            state.draining || started.elapsed() < PROPAGATION_TIMEOUT,
            "the decommission of node {node} was cancelled"
        );
        if state.replicas != left {
            (left, changed) = (state.replicas, Instant::now());
        } else if changed.elapsed() >= EXPLANATION_INTERVAL {
            changed = Instant::now();
            // The moves continue without an explanation.
            let verdict = can_stop::wait_for(client, node, Duration::ZERO).await;
            let reason = verdict.ok().and_then(|it| it.must_run);
            if let Some(new) = reason.as_ref().filter(|_| reason != explained) {
                writeln!(
                    stderr(),
                    "node {node} is still needed, because {new}; `quipu cluster status` says more"
                )?;
            }
            explained = reason;
        }
        let replicas = format!("{left} replica(s) left to move");
        bar.show(client, |it| it.node == node, &replicas).await?;
        sleep(POLL_INTERVAL).await;
    }
}
