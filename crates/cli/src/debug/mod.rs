//! `quipu debug`.

mod cluster;
mod data_dir;
mod redact;
mod resources;
mod rights;
mod section;

use std::{
    env::consts::{ARCH, OS},
    io::{Write, stdout},
    path::PathBuf,
    time::Duration,
};

use anyhow::{Result, ensure};
use clap::{Args, CommandFactory, Subcommand};
use futures::future::join_all;
use quipu_client::Client;
use serde_json::{Map, Value, json};

use self::section::{Section, time};
use crate::{
    Cli,
    connect::ConnectArgs,
    files::{self, Readers},
    table,
    values::now,
};

/// A bundle is wanted most while nodes are down, so it does not wait long for them.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub(crate) struct DebugArgs {
    #[command(subcommand)]
    command: DebugCommand,
}

#[derive(Debug, Subcommand)]
enum DebugCommand {
    /// Write the state of a cluster to a JSON file, without secrets and records
    ///
    /// The file has names, addresses and settings. It names each part that could not be read. A
    /// request may take 10 seconds, or the time of --timeout.
    Bundle(BundleArgs),
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu debug bundle
  quipu debug bundle --out incident.json --data-dir /var/lib/quipu")]
struct BundleArgs {
    /// The file to create, or - for standard output [default: quipu-debug-TIME.json]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Add the names and sizes of the files of a node on this machine, even if it is down. Can be
    /// repeated
    #[arg(long, value_name = "DIR")]
    data_dir: Vec<PathBuf>,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(crate) async fn run(args: DebugArgs) -> Result<()> {
    let DebugCommand::Bundle(BundleArgs {
        out,
        data_dir,
        mut connect,
    }) = args.command;
    // The address appears in the bundle, and in the errors that it quotes.
    ensure!(
        !connect.broker.contains('@'),
        "the address of a broker has a user or a password, which the bundle would show: give only HOST:PORT, and log in with --user and --password-file"
    );
    let started = now();
    let path = out.unwrap_or_else(|| {
        let time = started.to_rfc3339().unwrap_or_default();
        format!("quipu-debug-{}.json", time.replace(':', "")).into()
    });
    ensure!(
        files::is_standard_stream(&path) || !path.exists(),
        "{} already exists: give another file with --out",
        path.display()
    );
    let directories = data_dir.iter().map(|it| data_dir::describe(it));
    let directories: Value = directories.collect::<Result<_>>()?;
    let timeout = *connect.timeout.get_or_insert(REQUEST_TIMEOUT);

    let mut bundle = Map::new();
    let command = json!({
        "version": Cli::command().get_version(),
        "platform": format!("{OS} {ARCH}"),
        "time": time(started.get()),
        "cluster": connect.cluster_name(),
        "tls": connect.login.tls().is_some(),
    });
    bundle.insert("command".to_owned(), command);
    bundle.insert("data_dirs".to_owned(), directories);
    let sections = match connect.connect().await {
        Ok(client) => collect(&client, &connect, timeout).await,
        Err(error) => vec![("cluster", Err(error))],
    };
    let mut missing = Map::new();
    for (name, section) in sections {
        match section {
            Ok(value) => bundle.insert(name.to_owned(), value),
            Err(error) => {
                let cause = format!("{error:#}");
                eprintln!(
                    "warning: the bundle lacks {name}: {}",
                    table::escape(&cause)
                );
                missing.insert(name.to_owned(), cause.into())
            }
        };
    }
    let note = match missing.is_empty() {
        true => "",
        false => ", which is incomplete: see its key \"missing\"",
    };
    bundle.insert("missing".to_owned(), missing.into());

    let mut bundle = Value::from(bundle);
    redact::urls(&mut bundle);
    if files::is_standard_stream(&path) {
        return Ok(writeln!(stdout(), "{bundle:#}")?);
    }
    files::create(&path, &format!("{bundle:#}\n"), Readers::Owner)?;
    Ok(writeln!(stdout(), "wrote {}{note}", path.display())?)
}

/// Reads all sections at the same time. Each names its fields, so that a new field of a response
/// never reaches a bundle unseen.
async fn collect(
    client: &Client,
    connect: &ConnectArgs,
    timeout: Duration,
) -> Vec<(&'static str, Result<Value>)> {
    let mut sections: Vec<Section<'_>> = cluster::sections(client);
    sections.extend(resources::sections(client, timeout));
    let (names, reads): (Vec<_>, Vec<_>) = sections.into_iter().unzip();
    let (results, sees_all) = tokio::join!(join_all(reads), rights::check(client, connect));
    let hidden = sees_all.err().map(|cause| ("hidden_resources", Err(cause)));
    names.into_iter().zip(results).chain(hidden).collect()
}
