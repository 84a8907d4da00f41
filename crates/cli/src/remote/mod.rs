//! `quipu remote`, and the commands that restore from the bucket.

mod reclaim;
mod restore;
mod status;
mod verify;

use std::{io::Write, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use quipu_broker::SecretsKey;
use quipu_client::operations::{Operations, RestorePointSummary};
use quipu_model::TimestampMs;

pub(crate) use self::restore::{
    RestoreClusterArgs, RestoreTopicArgs, restore_cluster, restore_topic,
};
use crate::{connect::ConnectArgs, files, progress, table, terminal::stdout};

/// Exceeds the longest wait of a node for a slow owner.
const TAKE_OVER_TIMEOUT: Duration = Duration::from_secs(300);

/// Connects for a call that asks the owner of the bucket whether it is running.
async fn connect_to_ask(connect: &ConnectArgs) -> Result<Operations> {
    eprintln!("waiting for a sign of life from the owner of the bucket");
    let mut patient = connect.clone();
    patient.timeout.get_or_insert(TAKE_OVER_TIMEOUT);
    Ok(patient.connect().await?.operations())
}

#[derive(Debug, Args)]
pub(crate) struct RemoteArgs {
    #[command(subcommand)]
    command: RemoteCommand,
}

#[derive(Debug, Subcommand)]
enum RemoteCommand {
    /// Show the restore points, the upload lag and the bytes in each tier. The exit status is 0
    /// only if there is no problem
    Status(status::StatusArgs),
    /// Take a restore point now, for example before a risky change
    #[command(after_help = "\
Examples:
  quipu remote save
  quipu remote save --timeout 3m")]
    Save {
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Check that the bucket has every object that the partitions and the restore points name
    Verify(verify::VerifyArgs),
    /// Take the bucket back from a cluster that has taken it over by mistake
    Reclaim(reclaim::ReclaimArgs),
}

pub(crate) async fn run(args: RemoteArgs) -> Result<()> {
    match args.command {
        RemoteCommand::Status(args) => status::run(args).await,
        RemoteCommand::Save { connect } => save(&connect).await,
        RemoteCommand::Verify(args) => verify::run(args).await,
        RemoteCommand::Reclaim(args) => reclaim::run(args).await,
    }
}

async fn save(connect: &ConnectArgs) -> Result<()> {
    let operations = connect.connect().await?.operations();
    progress::show("uploading")?;
    let point = operations.create_restore_point().await;
    progress::show("")?;
    let point = point?;
    writeln!(stdout(), "took the restore point of {}", time_of(&point))?;
    let status = operations.bucket().await.unwrap_or_default();
    for (kind, lines) in [("note", status.notes), ("warning", status.problems)] {
        for line in lines {
            eprintln!("{kind}: {}", table::escape(&line));
        }
    }
    let behind = point.partitions_behind;
    ensure!(
        behind == 0,
        "the point has only older records of {behind} partition(s): check `quipu remote status`, and run the command again"
    );
    Ok(())
}

fn time_of(point: &RestorePointSummary) -> String {
    TimestampMs::new(point.time_ms)
        .to_rfc3339()
        .unwrap_or_default()
}

/// Makes the path of a directory absolute, because a node has another working directory.
pub(crate) fn bucket_url(given: &str) -> Result<String> {
    if given.contains(':') {
        ensure!(
            given.contains("://"),
            "the bucket {given:?} is not a URL: use s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or a directory"
        );
        return Ok(given.to_owned());
    }
    let path = std::path::absolute(given)
        .with_context(|| format!("the bucket {given:?} is not a path"))?;
    Ok(path.display().to_string())
}

pub(crate) fn read_key(path: &Path) -> Result<SecretsKey> {
    SecretsKey::new(&files::read(path)?).with_context(|| {
        format!(
            "the key in {} has fewer than {} characters: create one with `openssl rand -hex 32`",
            path.display(),
            SecretsKey::MIN_CHARS
        )
    })
}
