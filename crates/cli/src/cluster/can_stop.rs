//! `quipu cluster status --can-stop`.

use std::{io::Write, time::Duration};

use anyhow::{Context, Result, bail};
use quipu_client::{Client, operations::NodeVerdict};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::{connect::ConnectArgs, progress, terminal::stdout};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(
    connect: &ConnectArgs,
    node: u64,
    wait: Duration,
    json: bool,
) -> Result<()> {
    let verdict = wait_for(&connect.connect().await?, node, wait).await?;
    if json {
        writeln!(stdout(), "{}", to_json(&verdict))?;
    }
    match verdict.must_run {
        Some(reason) => bail!("node {node} cannot stop now: {reason}"),
        None if json => Ok(()),
        None => Ok(writeln!(stdout(), "node {node} can stop now")?),
    }
}

/// Waits until a node can stop, but no longer than `wait`.
pub(super) async fn wait_for(client: &Client, node: u64, wait: Duration) -> Result<NodeVerdict> {
    let deadline = Instant::now() + wait;
    loop {
        let checked = client.operations().resilience().await;
        let has_time = Instant::now() + CHECK_INTERVAL <= deadline;
        progress::show("")?;
        match checked {
            Err(error) if error.is_retryable() && has_time => {}
            checked => {
                let verdict = checked?.node(node).cloned().with_context(|| {
                    format!("the cluster has no node {node}: `quipu cluster nodes` lists the nodes")
                })?;
                if verdict.must_run.is_none() || !has_time {
                    return Ok(verdict);
                }
            }
        }
        progress::show(&format!("node {node} cannot stop yet"))?;
        sleep(CHECK_INTERVAL).await;
    }
}

pub(super) fn to_json(verdict: &NodeVerdict) -> Value {
    json!({
        "node": verdict.node,
        "state": verdict.state,
        "can_stop": verdict.must_run.is_none(),
        "must_run": verdict.must_run,
        "lacks": verdict.lacks,
    })
}
