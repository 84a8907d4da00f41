//! `quipu cluster config`.

use std::io::{Write, stdout};

use anyhow::{Result, bail};
use clap::Args;
use quipu_client::{
    Change, Client,
    operations::{ClusterConfigChange, ClusterSetting},
};
use quipu_model::RemoteConfig;
use serde_json::{Value, json};

use crate::{confirm::ApproveArgs, connect::ConnectArgs, table, values::parse_setting};

const BUCKET_URL: &str = "quipu.bucket.url";

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu cluster config
  quipu cluster config --set num.partitions=6 --set delete.topic.enable=false
  quipu cluster config --set log.retention.ms=86400000 --dry-run
  quipu cluster config --reset num.partitions")]
pub(super) struct ConfigArgs {
    /// Change a setting. Repeat the option for several
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_setting)]
    set: Vec<(String, String)>,
    /// Return a setting to its default
    #[arg(long, value_name = "NAME")]
    reset: Vec<String>,
    #[command(flatten)]
    approve: ApproveArgs,
    #[command(flatten)]
    connect: ConnectArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(args: ConfigArgs) -> Result<()> {
    let client = args.connect.connect().await?;
    let operations = client.operations();
    let mut change = ClusterConfigChange {
        set: args.set.into_iter().collect(),
        reset: args.reset,
        confirm_deletion: false,
        validate_only: true,
    };
    if let Some(name) = change.reset.iter().find(|it| change.set.contains_key(*it)) {
        bail!("{name} is both set and reset: give it once");
    }
    let is_change = !change.set.is_empty() || !change.reset.is_empty();
    if is_change {
        operations.alter_config(&change).await?;
        if change.set.contains_key(BUCKET_URL) {
            warn_of_tiered_topics(&client).await?;
        }
        change.validate_only = false;
        let (planned, request) = (
            Change::alter_cluster(change.clone()),
            operations.alter_config(&change),
        );
        if !args.approve.guard(&client, planned, request).await? {
            eprintln!("the change is valid, and nothing was changed");
            return Ok(());
        }
    }
    let mut settings = operations.config().await?;
    settings.retain(|it| {
        !is_change || change.set.contains_key(&it.name) || change.reset.contains(&it.name)
    });
    print(&settings, args.json)
}

/// The setting has no effect without a bucket, so a topic may have it from Kafka's tools.
async fn warn_of_tiered_topics(client: &Client) -> Result<()> {
    for topic in client.admin().list_topics(false).await? {
        if RemoteConfig::is_enabled(&topic.config) {
            let policy = topic.config.get("cleanup.policy");
            let effect = match policy.is_some_and(|it| it.contains("compact")) {
                true => "a compacted topic cannot be tiered, so remove the setting",
                false => "its older records will be only in the bucket",
            };
            eprintln!(
                "topic {} has {}=true: {effect}",
                topic.name,
                RemoteConfig::ENABLE
            );
        }
    }
    Ok(())
}

fn print(settings: &[ClusterSetting], json: bool) -> Result<()> {
    let mut out = stdout().lock();
    if json {
        let all = settings.iter().map(|it| {
            json!({"name": it.name, "value": (!it.value.is_empty()).then_some(&it.value), "set": it.is_set})
        });
        return Ok(writeln!(out, "{}", all.collect::<Value>())?);
    }
    let row = |it: &ClusterSetting| {
        let (value, source) = match (it.value.as_str(), it.is_set) {
            ("", _) => ("-", "automatic"),
            (value, true) => (value, "cluster"),
            (value, false) => (value, "default"),
        };
        [&it.name, value, source].map(str::to_owned)
    };
    let rows: Vec<_> = settings.iter().map(row).collect();
    Ok(table::write(
        &mut out,
        ["SETTING", "VALUE", "SOURCE"],
        &rows,
    )?)
}
