//! `quipu cluster rebalance`.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io::Write,
};

use anyhow::Result;
use clap::Args;
use quipu_client::{Admin, Client, PlannedMove, RebalancePlan};

use super::POLL_INTERVAL;
use crate::{connect::ConnectArgs, progress, table, terminal::stdout};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu cluster rebalance --dry-run
  quipu cluster rebalance")]
pub(super) struct RebalanceArgs {
    /// Print the plan and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Change only which replicas lead. No data is copied
    #[arg(long)]
    leaders_only: bool,
    /// The maximum number of partitions that move at the same time
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..))]
    concurrency: u32,
    #[command(flatten)]
    connect: ConnectArgs,
}

/// Spreads replicas and leaders evenly over the nodes. If the command is interrupted, the brokers
/// complete the moves that have started, and the next run plans the remaining ones.
pub(super) async fn run(args: RebalanceArgs) -> Result<()> {
    let client = args.connect.connect().await?;
    let plan = client.admin().plan_rebalance(args.leaders_only).await?;
    let mut out = stdout();
    if plan.moves.is_empty() && plan.in_progress.is_empty() {
        writeln!(out, "replicas and leaders are spread evenly: nothing to do")?;
        return Ok(());
    }
    print(&mut out, &plan)?;
    if args.dry_run {
        return Ok(());
    }
    let planned = plan.moves.len();
    execute_plan(&client, plan, args.concurrency as usize).await?;
    writeln!(
        out,
        "{planned} partition(s) changed; leaders follow within a minute"
    )?;
    Ok(())
}

fn print(out: &mut impl Write, plan: &RebalancePlan) -> Result<()> {
    let row = |planned: &PlannedMove| {
        let nodes = |nodes: &[u64]| {
            let nodes = nodes.iter().map(u64::to_string);
            nodes.collect::<Vec<_>>().join(",")
        };
        [
            planned.topic.clone(),
            planned.partition.to_string(),
            nodes(&planned.from),
            nodes(&planned.to),
        ]
    };
    let rows: Vec<_> = plan.moves.iter().map(row).collect();
    table::write(
        out,
        ["TOPIC", "PARTITION", "REPLICAS", "NEW REPLICAS"],
        &rows,
    )?;
    if !plan.in_progress.is_empty() {
        let count = plan.in_progress.len();
        writeln!(out, "{count} partition(s) are being moved already")?;
    }
    Ok(())
}

/// Carries out the planned moves. At most `concurrency` partitions move at a time, including those
/// that were already moving.
async fn execute_plan(client: &Client, plan: RebalancePlan, concurrency: usize) -> Result<()> {
    let (admin, total) = (&client.admin(), plan.moves.len());
    let mut waiting = VecDeque::from(plan.moves);
    let mut moving: BTreeSet<_> = plan.in_progress.into_iter().map(topic_partition).collect();
    while !waiting.is_empty() || !moving.is_empty() {
        while moving.len() < concurrency
            && let Some(next) = waiting.pop_front()
        {
            let PlannedMove {
                topic,
                partition,
                to,
                ..
            } = next.clone();
            admin.reassign_partition(&topic, partition, to).await?;
            // The plan is not an operator's choice, so it pins nothing.
            let operations = client.operations();
            operations
                .release_placement(&topic, Some(partition))
                .await?;
            moving.insert(topic_partition(next));
        }
        moving = still_moving(admin, moving).await?;
        let done = total.saturating_sub(waiting.len() + moving.len());
        let bar = progress::bar(done as u64, total as u64);
        progress::show(&format!("{bar} {done} of {total} partitions changed"))?;
        if !moving.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(progress::show("")?)
}

fn topic_partition(planned: PlannedMove) -> (String, u32) {
    (planned.topic, planned.partition)
}

async fn still_moving(
    admin: &Admin,
    moving: BTreeSet<(String, u32)>,
) -> Result<BTreeSet<(String, u32)>> {
    let mut by_topic: BTreeMap<String, BTreeSet<u32>> = BTreeMap::new();
    for (topic, partition) in moving {
        by_topic.entry(topic).or_default().insert(partition);
    }
    let mut left = BTreeSet::new();
    for (topic, partitions) in by_topic {
        for state in admin.describe_topic(&topic).await?.partitions {
            let moves = !state.leaving.is_empty() || !state.joining.is_empty();
            if moves && partitions.contains(&state.partition) {
                left.insert((topic.clone(), state.partition));
            }
        }
    }
    Ok(left)
}
