//! `quipu cluster`.

mod can_stop;
mod config;
mod decommission;
mod history;
mod leaving_pods;
mod maintenance;
mod rebalance;
mod recover;
mod status;

use std::{io::Write, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use quipu_client::{Client, ClusterDescription, NodeState};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::{
    connect::ConnectArgs,
    progress::{self, CatchUpBar},
    table,
    terminal::stdout,
    units::parse_timeout,
};

/// How often the progress of a move is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The broker that answers can learn of a change later than the one that has made it.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub(crate) struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Check every node and every partition. The exit status is 0 only if the cluster is healthy.
    /// The output says which failure it survives
    #[command(after_help = "\
Examples:
  quipu cluster status
  quipu cluster status --wait 5m
  quipu cluster status --can-stop 2 --wait 5m")]
    Status {
        /// Only check whether this node can stop now, without a loss of records or of a quorum
        #[arg(long, value_name = "N")]
        can_stop: Option<u64>,
        /// Wait up to this long for the cluster to become healthy. Give seconds, or a duration such
        /// as 5m
        #[arg(long, value_name = "TIME", value_parser = parse_timeout)]
        wait: Option<Duration>,
        /// Only warn about problems with the bucket. They do not make a restart unsafe
        #[arg(long, env = "QUIPU_IGNORE_BUCKET")]
        ignore_bucket: bool,
        #[command(flatten)]
        connect: ConnectArgs,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// List the nodes and their state
    #[command(after_help = "\
Examples:
  quipu cluster nodes")]
    Nodes {
        /// Only check that no member runs on this pod of Kubernetes, or on a later one of its
        /// StatefulSet. The chart asks this before it removes pods
        #[arg(
            long,
            value_name = "HOST",
            env = "QUIPU_NONE_FROM_POD",
            conflicts_with = "json"
        )]
        none_from_pod: Option<leaving_pods::PodHost>,
        #[command(flatten)]
        connect: ConnectArgs,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show or change the settings of the cluster, such as the defaults of topics
    Config(config::ConfigArgs),
    /// Move the leaders away from a node, and keep its replicas while it is down
    Maintenance(maintenance::MaintenanceArgs),
    /// Continue without nodes whose data is lost, although they had the majority. Acknowledged
    /// records can be lost
    Recover(recover::RecoverArgs),
    /// Fill a new cluster from a restore point in a bucket
    Restore(crate::remote::RestoreClusterArgs),
    /// List the changes of topics, users, ACLs and nodes, with their times and principals
    History(history::HistoryArgs),
    /// Move the replicas of a partition to other nodes, and keep them there until they are released
    #[command(after_help = "\
Examples:
  quipu cluster reassign orders --partition 1 --replicas 1,2,4")]
    Reassign {
        /// The topic
        topic: String,
        /// The partition
        #[arg(long, value_name = "P")]
        partition: u32,
        /// The ids of the nodes that get a replica. The first one is the preferred leader
        #[arg(long, value_name = "N,…", value_delimiter = ',', required = true)]
        replicas: Vec<u64>,
        /// Do not wait until the replicas have moved
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Let the cluster move replicas and leaders that were placed by hand
    #[command(after_help = "\
Examples:
  quipu cluster release orders
  quipu cluster release orders --partition 1")]
    Release {
        /// The topic
        topic: String,
        /// The partition. Default: all
        #[arg(long, value_name = "P")]
        partition: Option<u32>,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Spread replicas and leaders evenly over all nodes, with as few moves as possible. The
    /// command can be interrupted and run again
    Rebalance(rebalance::RebalanceArgs),
    /// Make another replica the leader of a partition
    #[command(after_help = "\
Examples:
  quipu cluster transfer-leader orders --partition 1 --to 2")]
    TransferLeader {
        /// The topic
        topic: String,
        /// The partition
        #[arg(long, value_name = "P")]
        partition: u32,
        /// The id of the node that becomes the leader
        #[arg(long, value_name = "N")]
        to: u64,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Move all replicas of a node to other nodes, and remove it from the cluster for good. This
    /// also works if the node is down
    Decommission(decommission::DecommissionArgs),
}

pub(crate) async fn run(args: ClusterArgs) -> Result<()> {
    use ClusterCommand::{Config, History, Nodes};
    match args.command {
        list @ (Config(_)
        | History(_)
        | Nodes {
            none_from_pod: None,
            ..
        }) => perform(list).await,
        command => crate::exit::require_end(perform(command).await),
    }
}

async fn perform(command: ClusterCommand) -> Result<()> {
    match command {
        ClusterCommand::Status {
            can_stop,
            wait,
            ignore_bucket,
            connect,
            json,
        } => match can_stop {
            Some(node) => can_stop::run(&connect, node, wait.unwrap_or_default(), json).await,
            None => status::run(&connect, wait, ignore_bucket, json).await,
        },
        ClusterCommand::Nodes {
            none_from_pod: Some(first),
            connect,
            ..
        } => leaving_pods::check(&connect, &first).await,
        ClusterCommand::Nodes { connect, json, .. } => {
            let client = connect.connect().await?;
            let cluster = client.admin().describe_cluster().await?;
            // The nodes are worth printing for a client without the right to see this.
            let activity = client.operations().activity().await.unwrap_or_default();
            let reached = cluster.states.iter().filter(|it| it.reached).count();
            if cluster.states.len() > 1 && reached <= 1 {
                writeln!(
                    std::io::stderr(),
                    "the broker that answers reaches no other node: if it was removed or cut off, ask another one"
                )?;
            }
            print_nodes(&cluster, &activity.maintenance, json)
        }
        ClusterCommand::Reassign {
            topic,
            partition,
            replicas,
            no_wait,
            connect,
        } => {
            let (client, topic) = connect.connect_to(&topic).await?;
            let admin = client.admin();
            admin
                .reassign_partition(&topic, partition, replicas.clone())
                .await?;
            if no_wait {
                writeln!(stdout(), "partition {partition} of topic {topic} is moving")?;
                return Ok(());
            }
            wait_for_move(&client, &topic, partition, &replicas).await
        }
        ClusterCommand::Release {
            topic,
            partition,
            connect,
        } => {
            let (client, topic) = connect.connect_to(&topic).await?;
            let operations = client.operations();
            operations.release_placement(&topic, partition).await?;
            let part = partition.map_or_else(String::new, |it| format!("partition {it} of "));
            Ok(writeln!(
                stdout(),
                "the cluster places {part}topic {topic} by itself"
            )?)
        }
        ClusterCommand::Config(args) => config::run(args).await,
        ClusterCommand::Maintenance(args) => maintenance::run(args).await,
        ClusterCommand::Recover(args) => recover::run(args).await,
        ClusterCommand::Restore(args) => crate::remote::restore_cluster(args).await,
        ClusterCommand::History(args) => history::run(args).await,
        ClusterCommand::Rebalance(args) => rebalance::run(args).await,
        ClusterCommand::TransferLeader {
            topic,
            partition,
            to,
            connect,
        } => {
            let (client, topic) = connect.connect_to(&topic).await?;
            let admin = client.admin();
            admin.transfer_leader(&topic, partition, to).await?;
            writeln!(
                stdout(),
                "node {to} is the leader of partition {partition} of topic {topic}"
            )?;
            Ok(())
        }
        ClusterCommand::Decommission(args) => decommission::run(args).await,
    }
}

fn print_nodes(cluster: &ClusterDescription, maintenance: &[u64], json: bool) -> Result<()> {
    let mut out = stdout();
    let address = |node: &NodeState| {
        let named = cluster.nodes.iter().find(|named| named.id == node.id);
        named.map_or_else(String::new, |named| named.address.clone())
    };
    if json {
        let nodes = cluster.states.iter().map(|node| {
            json!({
                "id": node.id,
                "address": address(node),
                "rack": node.rack,
                "reached": node.reached,
                "draining": node.draining,
                "maintenance": maintenance.contains(&node.id),
                "metadata_voter": node.metadata_voter,
                "replicas": node.replicas,
                "leaders": node.leaders,
            })
        });
        writeln!(out, "{}", nodes.collect::<Value>())?;
        return Ok(());
    }
    let row = |node: &NodeState| {
        let state = match (node.reached, node.draining) {
            (true, false) => "up",
            (true, true) => "draining",
            (false, false) => "unreachable",
            (false, true) => "unreachable, draining",
        };
        let role = if node.metadata_voter { "voter" } else { "-" };
        [
            node.id.to_string(),
            address(node),
            node.rack.clone(),
            role.to_owned(),
            node.replicas.to_string(),
            node.leaders.to_string(),
            match maintenance.contains(&node.id) {
                true => format!("{state}, in maintenance"),
                false => state.to_owned(),
            },
        ]
    };
    let rows: Vec<_> = cluster.states.iter().map(row).collect();
    let headings = [
        "NODE", "ADDRESS", "RACK", "METADATA", "REPLICAS", "LEADERS", "STATE",
    ];
    table::write(&mut out, headings, &rows)?;
    Ok(())
}

async fn wait_for_move(client: &Client, topic: &str, partition: u32, wanted: &[u64]) -> Result<()> {
    let (admin, started, mut bar) = (client.admin(), Instant::now(), CatchUpBar::default());
    loop {
        let description = admin.describe_topic(topic).await?;
        let state = description.partitions.get(partition as usize);
        let state =
            state.with_context(|| format!("partition {partition} of topic {topic} was deleted"))?;
        let is_wanted = state.replicas.len() == wanted.len()
            && wanted.iter().all(|it| state.replicas.contains(it));
        ensure!(
            is_wanted || started.elapsed() < PROPAGATION_TIMEOUT,
            "another change has sent partition {partition} of topic {topic} to nodes {:?}: `quipu cluster history` shows it",
            state.replicas
        );
        if is_wanted && state.leaving.is_empty() && state.joining.is_empty() {
            progress::show("")?;
            writeln!(
                stdout(),
                "partition {partition} of topic {topic} is on nodes {:?}",
                state.replicas
            )?;
            return Ok(());
        }
        let (joining, leaving) = (&state.joining, &state.leaving);
        let moving = format!("moving: joining {joining:?}, leaving {leaving:?}");
        bar.show(client, |it| joining.contains(&it.node), &moving)
            .await?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
