//! `quipu topic alter`.

use std::{collections::HashMap, io::Write, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::Args;
use quipu_client::{Change, Client};
use quipu_notation::Owners;

use super::{Shared, list, print_warnings};
use crate::{
    confirm::{ApproveArgs, lines, name_cluster},
    progress::{self, CatchUpBar},
    terminal::stdout,
    values::{parse_setting, to_map},
};

const POLL_INTERVAL: Duration = Duration::from_millis(300);

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu topic alter orders --config retention.ms=30d
  quipu topic alter orders --reset retention.ms
  quipu topic alter orders --partitions 12
  quipu topic alter orders --replication-factor 3
  quipu topic alter --all --replication-factor 3")]
pub(super) struct AlterArgs {
    /// The topic's name, or that of its queue or stream
    #[arg(required_unless_present = "all")]
    name: Option<String>,
    /// The new number of partitions, which can only grow. New records of a key may go to another
    /// partition than its old ones
    #[arg(long, value_name = "N")]
    partitions: Option<u32>,
    /// A setting to change. Durations and sizes can have a unit. Can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_setting)]
    config: Vec<(String, String)>,
    /// A setting to return to its default. Can be repeated
    #[arg(long, value_name = "NAME")]
    reset: Vec<String>,
    /// The new number of replicas of each partition. The command waits for the copies. After an
    /// interruption, run it again
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    replication_factor: Option<u32>,
    /// Add replicas to each topic that has fewer than --replication-factor
    #[arg(long, requires = "replication_factor", conflicts_with_all = ["name", "partitions", "config", "reset", "dry_run"])]
    all: bool,
    #[command(flatten)]
    approve: ApproveArgs,
    #[command(flatten)]
    shared: Shared,
}

pub(super) async fn run(args: AlterArgs) -> Result<()> {
    let Some(name) = &args.name else {
        let factor = args
            .replication_factor
            .context("--all needs --replication-factor N")?;
        return replicate_all(&args.shared, factor).await;
    };
    let (client, name) = args.shared.connect.connect_to(name).await?;
    let (admin, owners) = (client.admin(), Owners::read(&client).await?);
    name_cluster();
    let has_settings = !args.config.is_empty() || !args.reset.is_empty();
    ensure!(
        has_settings || args.partitions.or(args.replication_factor).is_some(),
        "nothing to change: use --config NAME=VALUE, --reset NAME, --partitions N or --replication-factor N"
    );
    if let Some(factor) = args.replication_factor {
        let change = Change::set_replication_factor(&name, factor);
        let plan = client.plans().prepare(&change).await?;
        if args.approve.dry_run {
            writeln!(stdout(), "would {}", lines(&plan))?;
        } else {
            args.approve.named().ask_for(&plan)?;
            client.plans().apply(&plan).await?;
            replicate(&client, Some(&name), factor).await?;
        }
    }
    let mut altered = None;
    if has_settings {
        let (set, reset) = (to_map(args.config), args.reset);
        let change = Change::alter_topic(&name, set.clone(), reset.clone());
        let request = async {
            admin
                .alter_topic_config(&name, set, reset)
                .await
                .map(|it| altered = Some(it))
        };
        args.approve.guard(&client, change, request).await?;
    }
    if let Some(partitions) = args.partitions {
        altered = None;
        let request = async {
            admin
                .add_partitions(&name, partitions)
                .await
                .map(|it| altered = Some(it))
        };
        (args
            .approve
            .guard(&client, Change::add_partitions(&name, partitions), request))
        .await?;
    }
    if args.approve.dry_run {
        return Ok(());
    }
    let altered = match altered {
        Some(altered) => altered,
        None => admin.describe_topic(&name).await?.topic.unwrap_or_default(),
    };
    print_warnings(&client, &name, HashMap::new()).await;
    args.shared.print(&altered, &owners, "altered")
}

async fn replicate_all(shared: &Shared, factor: u32) -> Result<()> {
    let client = shared.connect.connect().await?;
    name_cluster();
    replicate(&client, None, factor).await?;
    if shared.json {
        let topics = client.admin().list_topics(false).await?;
        return list(&topics, &Owners::read(&client).await?, true);
    }
    Ok(writeln!(
        stdout(),
        "each topic has at least {factor} replica(s)"
    )?)
}

async fn replicate(client: &Client, topic: Option<&str>, factor: u32) -> Result<()> {
    let mut bar = CatchUpBar::default();
    loop {
        let remaining = client
            .operations()
            .set_replication_factor(topic, factor)
            .await?;
        if remaining == 0 {
            return Ok(progress::show("")?);
        }
        let moves =
            format!("{remaining} partition(s) remain: `quipu cluster status` shows the moves");
        bar.show(client, |_| true, &moves).await?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
