//! `quipu amqp`.

use std::{
    io::Write,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use quipu_client::operations::{AmqpImport, AmqpTopology};
use serde_json::{Value, json};

use crate::{
    connect::ConnectArgs, existing::IfNotExists, files, progress, table, terminal::stdout,
};

#[derive(Debug, Args)]
pub(crate) struct AmqpArgs {
    #[command(subcommand)]
    command: AmqpCommand,
}

#[derive(Debug, Subcommand)]
enum AmqpCommand {
    /// Create the vhosts, policies, exchanges, queues and bindings of a RabbitMQ definitions file
    #[command(after_help = "\
Examples:
  quipu amqp import definitions.json
  quipu amqp import shop.json --vhost shop --timeout 5m")]
    Import {
        /// The output of `rabbitmqctl export_definitions`
        file: PathBuf,
        /// The vhost of the entries that name none
        #[arg(long, value_name = "NAME", default_value = "/")]
        vhost: String,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Create a vhost
    #[command(after_help = "Examples:\n  quipu amqp add-vhost shop")]
    AddVhost {
        /// The name, as in the URLs of clients
        name: String,
        // An existing vhost never changes and is no error, so the option needs no code.
        #[command(flatten)]
        _existing: IfNotExists,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// List the vhosts
    #[command(after_help = "Examples:\n  quipu amqp vhosts")]
    Vhosts(ListArgs),
    /// List the exchanges
    #[command(after_help = "Examples:\n  quipu amqp exchanges --vhost shop")]
    Exchanges(ListArgs),
    /// List the queues with their topics and lengths
    #[command(after_help = "Examples:\n  quipu amqp queues --json")]
    Queues(ListArgs),
    /// List the bindings
    #[command(after_help = "Examples:\n  quipu amqp bindings")]
    Bindings(ListArgs),
    /// List the consumers of replicated queues
    #[command(after_help = "Examples:\n  quipu amqp consumers")]
    Consumers(ListArgs),
    /// List the policies
    #[command(after_help = "Examples:\n  quipu amqp policies")]
    Policies(ListArgs),
}

#[derive(Debug, Args)]
struct ListArgs {
    /// Show only this vhost
    #[arg(long, value_name = "NAME")]
    vhost: Option<String>,
    #[command(flatten)]
    connect: ConnectArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(args: AmqpArgs) -> Result<()> {
    match args.command {
        AmqpCommand::Import {
            file,
            vhost,
            connect,
        } => import(&file, &vhost, &connect).await,
        AmqpCommand::AddVhost { name, connect, .. } => add_vhost(&name, &connect).await,
        AmqpCommand::Vhosts(args) => args.print(
            ["name"],
            args.read().await?.vhosts.iter().map(|it| [json!(it)]),
        ),
        AmqpCommand::Exchanges(args) => {
            let rows = args.read().await?.exchanges.into_iter().map(|it| {
                [
                    it.vhost.into(),
                    it.name.into(),
                    it.r#type.into(),
                    it.auto_delete.into(),
                    it.internal.into(),
                    object(&it.arguments),
                ]
            });
            args.print(
                [
                    "vhost",
                    "name",
                    "type",
                    "auto_delete",
                    "internal",
                    "arguments",
                ],
                rows,
            )
        }
        AmqpCommand::Queues(args) => {
            let rows = args.read().await?.queues.into_iter().map(|it| {
                let (topic, node) = (
                    Some(it.topic).filter(|it| !it.is_empty()),
                    Some(it.node).filter(|it| *it > 0),
                );
                [
                    it.vhost.into(),
                    it.name.into(),
                    topic.into(),
                    node.into(),
                    it.waiting.into(),
                    it.locked.into(),
                    it.consumers.into(),
                    object(&it.arguments),
                ]
            });
            args.print(
                [
                    "vhost",
                    "name",
                    "topic",
                    "volatile_on",
                    "waiting",
                    "locked",
                    "consumers",
                    "arguments",
                ],
                rows,
            )
        }
        AmqpCommand::Bindings(args) => {
            let rows = args.read().await?.bindings.into_iter().map(|it| {
                let kind = if it.is_to_exchange {
                    "exchange"
                } else {
                    "queue"
                };
                [
                    it.vhost.into(),
                    it.source.into(),
                    it.routing_key.into(),
                    it.destination.into(),
                    kind.into(),
                    object(&it.arguments),
                ]
            });
            args.print(
                [
                    "vhost",
                    "source",
                    "routing_key",
                    "destination",
                    "destination_type",
                    "arguments",
                ],
                rows,
            )
        }
        AmqpCommand::Consumers(args) => {
            let rows = args.read().await?.consumers.into_iter().map(|it| {
                [
                    it.vhost.into(),
                    it.queue.into(),
                    it.tag.into(),
                    it.client.into(),
                    it.node.into(),
                    it.prefetch.into(),
                    it.is_active.into(),
                ]
            });
            args.print(
                [
                    "vhost", "queue", "tag", "client", "node", "prefetch", "active",
                ],
                rows,
            )
        }
        AmqpCommand::Policies(args) => {
            let rows = args.read().await?.policies.into_iter().map(|it| {
                [
                    it.vhost.into(),
                    it.name.into(),
                    it.pattern.into(),
                    it.applies_to.into(),
                    it.priority.into(),
                    object(&it.arguments),
                ]
            });
            args.print(
                [
                    "vhost",
                    "name",
                    "pattern",
                    "applies_to",
                    "priority",
                    "arguments",
                ],
                rows,
            )
        }
    }
}

fn object(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_default()
}

impl ListArgs {
    async fn read(&self) -> Result<AmqpTopology> {
        let operations = self.connect.connect().await?.operations();
        Ok(operations
            .amqp_topology(self.vhost.as_deref().unwrap_or_default(), "")
            .await?)
    }

    fn print<const N: usize>(
        &self,
        fields: [&str; N],
        rows: impl Iterator<Item = [Value; N]>,
    ) -> Result<()> {
        if self.json {
            let objects = rows.map(|row| fields.into_iter().zip(row).collect::<Value>());
            return Ok(writeln!(stdout(), "{}", objects.collect::<Value>())?);
        }
        let cell = |value: Value| match value {
            Value::Null => "-".to_owned(),
            Value::String(text) if !text.is_empty() => text,
            other => other.to_string(),
        };
        let (headings, rows) = (
            fields.map(|it| it.to_uppercase().replace('_', " ")),
            rows.map(|row| row.map(cell)),
        );
        Ok(table::write(
            &mut stdout(),
            headings.each_ref().map(String::as_str),
            &rows.collect::<Vec<_>>(),
        )?)
    }
}

async fn add_vhost(name: &str, connect: &ConnectArgs) -> Result<()> {
    ensure!(
        (1..=255).contains(&name.len()),
        "the name of a vhost must have 1 to 255 bytes"
    );
    let definitions = json!({"vhosts": [{"name": name}]}).to_string();
    let report = connect
        .connect()
        .await?
        .operations()
        .import_amqp(&definitions, "")
        .await?;
    ensure!(
        report.errors.is_empty(),
        "{}",
        table::escape(&report.errors.concat())
    );
    Ok(writeln!(
        stdout(),
        "vhost {} is ready",
        table::escape(name)
    )?)
}

async fn import(file: &Path, vhost: &str, connect: &ConnectArgs) -> Result<()> {
    let definitions = files::read(file)?;
    let operations = connect.connect().await?.operations();
    progress::show("importing")?;
    let report = operations.import_amqp(&definitions, vhost).await;
    progress::show("")?;
    let AmqpImport {
        vhosts,
        policies,
        exchanges,
        queues,
        bindings,
        skipped,
        errors,
    } = report.with_context(|| format!("cannot import {}", file.display()))?;
    writeln!(
        stdout(),
        "imported vhosts: {vhosts}, policies: {policies}, exchanges: {exchanges}, queues: {queues}, bindings: {bindings}"
    )?;
    for (word, lines) in [("skipped", &skipped), ("refused", &errors)] {
        for line in lines {
            eprintln!("{word} {}", table::escape(line));
        }
    }
    ensure!(
        errors.is_empty(),
        "{} of the entries in {} were refused: correct them, and import the file again",
        errors.len(),
        file.display()
    );
    Ok(())
}
