//! `quipu cluster recover`.

use std::{collections::HashSet, io::Write, path::PathBuf, time::Duration};

use anyhow::{Result, ensure};
use clap::Args;
use quipu_broker::{Loss, NodeAddress, Recovery};
use quipu_client::{Client, ProblemKind, operations::LostPartition};
use quipu_model::NodeId;
use tokio::time::{Instant, sleep};

use super::POLL_INTERVAL;
use crate::{confirm::ApproveArgs, connect::ConnectArgs, settings::voter, table, terminal::stdout};

/// The time in which a further partition must get a leader.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu cluster recover --lost 2,3 --data-dir /var/lib/quipu --dry-run
  quipu cluster recover --lost 2,3 --data-dir /var/lib/quipu
  quipu cluster recover --lost 4,5")]
pub(super) struct RecoverArgs {
    /// The ids of all nodes whose data is lost. They can never join the cluster again
    #[arg(long, value_name = "N,…", value_delimiter = ',', required = true)]
    lost: Vec<u64>,
    /// The data directory of a stopped survivor, if the cluster metadata has lost its quorum.
    /// Repeat the option as for `quipu server`. Without it, the running cluster recovers
    #[arg(long, value_name = "DIR")]
    data_dir: Vec<PathBuf>,
    /// All remaining nodes. Give them if the plans of the survivors list different nodes, or if
    /// only some survivors refuse the recovery
    #[arg(long, value_name = "ID@HOST:PORT,…", value_delimiter = ',', value_parser = voter)]
    #[arg(requires = "data_dir")]
    survivors: Vec<NodeAddress>,
    #[command(flatten)]
    approve: ApproveArgs,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(super) async fn run(args: RecoverArgs) -> Result<()> {
    if !args.data_dir.is_empty() {
        return recover_directory(args).await;
    }
    let client = args.connect.connect().await?;
    let mut partitions = client.operations().plan_recovery(&args.lost).await?;
    print_plan(&partitions, None)?;
    if args.approve.dry_run {
        return Ok(());
    }
    args.approve.ask(&question(&args.lost))?;
    partitions.extend(client.operations().recover(&args.lost).await?);
    wait_for_leaders(&client, &partitions).await?;
    writeln!(
        stdout(),
        "the nodes {:?} are removed, and their partitions have leaders: `quipu cluster status` shows how the replicas are rebuilt",
        args.lost
    )?;
    Ok(())
}

async fn wait_for_leaders(client: &Client, partitions: &[LostPartition]) -> Result<()> {
    let wanted: HashSet<_> = partitions
        .iter()
        .map(|it| (it.topic.as_str(), it.partition))
        .collect();
    let (mut fewest, mut deadline) = (usize::MAX, Instant::now());
    loop {
        let problems = client.admin().check_health().await?.problems;
        let leaderless = problems
            .iter()
            .filter(|it| it.kind() == ProblemKind::NoLeader && it.node == 0);
        let all = leaderless.flat_map(|it| {
            it.partitions
                .iter()
                .map(|number| (it.topic.as_str(), *number))
        });
        match all.filter(|it| wanted.contains(it)).count() {
            0 => return Ok(()),
            left if left < fewest => (fewest, deadline) = (left, Instant::now() + PROGRESS_TIMEOUT),
            left => ensure!(
                Instant::now() < deadline,
                "the nodes are removed, but {left} partition(s) have no leader yet: start all of their remaining nodes, or add those to --lost; `quipu cluster status` shows if they wait for the bucket"
            ),
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn recover_directory(args: RecoverArgs) -> Result<()> {
    let lost = args.lost.iter().copied().map(NodeId::new).collect();
    let survivors = args.survivors;
    let recovery = Recovery::plan(args.data_dir, Loss { lost, survivors }).await?;
    let partitions = recovery.partitions.iter().map(|it| LostPartition {
        topic: it.topic.to_string(),
        partition: it.partition.get(),
        survivors: it.survivors.iter().map(|node| node.get()).collect(),
        end_offset: it.end_offset.get(),
    });
    // No node has the id 0, so the plan then refers to the other survivors.
    let node = recovery.node.map_or(0, NodeId::get);
    print_plan(&partitions.collect::<Vec<_>>(), Some(node))?;
    writeln!(
        stdout(),
        "This node knows {}. If the bucket was set or moved while it was down, use `quipu cluster restore` instead.",
        recovery
            .bucket
            .as_ref()
            .map_or("no bucket".to_owned(), |url| format!("the bucket {url}"))
    )?;
    if recovery.survivors.len() > 1 {
        writeln!(
            stdout(),
            "This plan follows one node's copy of the metadata. A survivor with a newer copy can know further replicas, and the recovery keeps them."
        )?;
    }
    let survivors: Vec<_> = recovery.survivors.iter().map(|it| it.id.get()).collect();
    writeln!(
        stdout(),
        "The last changes of topics, users and ACLs can be lost too. The cluster continues with the nodes {survivors:?}."
    )?;
    writeln!(
        stdout(),
        "If another node survives, or its plan lists other nodes, add --survivors on all of them."
    )?;
    if args.approve.dry_run {
        return Ok(());
    }
    args.approve.ask(&question(&args.lost))?;
    recovery.apply()?;
    let next = match survivors.len() {
        1 => "start it as usual",
        _ => "run the same command on the other survivors, and then start all of them as usual",
    };
    Ok(writeln!(
        stdout(),
        "the node is ready for the recovery: {next}"
    )?)
}

fn question(lost: &[u64]) -> String {
    format!("Remove the nodes {lost:?} for good, and give up the records that only they had?")
}

/// With `only_known`, the ends are those of the replicas on that node.
fn print_plan(partitions: &[LostPartition], only_known: Option<u64>) -> Result<()> {
    let row = |it: &LostPartition| {
        let survivors: Vec<_> = it.survivors.iter().map(u64::to_string).collect();
        let (survivors, loss) = match only_known {
            _ if survivors.is_empty() => ("none".to_owned(), "all: it starts empty".to_owned()),
            Some(node) if !it.survivors.contains(&node) => {
                (survivors.join(","), "see the plan of a survivor".to_owned())
            }
            _ => (
                survivors.join(","),
                format!("from offset {}, if any", it.end_offset),
            ),
        };
        [it.topic.clone(), it.partition.to_string(), survivors, loss]
    };
    let mut partitions: Vec<_> = partitions.iter().collect();
    partitions.sort_by_key(|it| it.topic.starts_with("__"));
    let (mut out, rows) = (
        stdout(),
        partitions.into_iter().map(row).collect::<Vec<_>>(),
    );
    writeln!(
        out,
        "{} partition(s) have lost their quorum, and can lose acknowledged records:",
        rows.len()
    )?;
    table::write(
        &mut out,
        ["TOPIC", "PARTITION", "SURVIVORS", "LOST RECORDS"],
        &rows,
    )?;
    Ok(writeln!(
        out,
        "If the cluster has a bucket, these partitions also take the later records of its newest restore point."
    )?)
}
