//! `quipu queue`.

mod create;
mod inspect;
mod receive;
mod send;
pub(crate) mod shared;

use std::{fmt, io::Write};

use anyhow::Result;
use clap::{Args, Subcommand};
use quipu_client::{Applied, Change, Client, Queue, QueueName};

pub(crate) use self::create::{OPTION_SETTINGS, QueueOptions};
use crate::{confirm::PlanArgs, connect::ConnectArgs, table, terminal::stdout};

#[derive(Debug, Args)]
pub(crate) struct QueueArgs {
    #[command(subcommand)]
    command: QueueCommand,
}

#[derive(Debug, Subcommand)]
enum QueueCommand {
    /// Create a queue and its topic, or change the settings of a queue
    Create(create::CreateArgs),
    /// List all queues with their lengths
    #[command(after_help = "Examples:\n  quipu queue list")]
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Show the length and the settings of a queue
    #[command(after_help = "Examples:\n  quipu queue describe orders --group billing")]
    Describe {
        #[command(flatten)]
        target: Target,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Send messages, one for each line of standard input
    Send(send::SendArgs),
    /// Print and accept messages until no more arrive
    Receive(receive::ReceiveArgs),
    /// List the messages that were delivered and are not finished
    Pending(inspect::PendingArgs),
    /// Print and settle a pending message, even if a consumer holds it
    Claim(receive::ClaimArgs),
    /// Finish all messages without delivering them. The records stay in the topic
    #[command(after_help = "Examples:\n  quipu queue purge jobs")]
    Purge {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        confirm: PlanArgs,
    },
    /// Delete a queue
    ///
    /// The topic of a queue of `quipu queue create` stays, and a new queue with the same name
    /// starts after its records. The topic of an SQS or AMQP queue is deleted with the queue.
    #[command(after_help = "Examples:\n  quipu queue delete jobs --yes")]
    Delete {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        confirm: PlanArgs,
    },
}

#[derive(Debug, Args)]
struct Target {
    /// The topic of the queue, or the name of an SQS or AMQP queue
    topic: String,
    /// The group of the queue, or the name of an AMQP queue [default: the name of the topic]
    #[arg(long, short, value_name = "GROUP")]
    group: Option<String>,
    #[command(flatten)]
    connect: ConnectArgs,
}

impl Target {
    /// Connects, and returns the topic and the group too.
    async fn resolve(&self) -> Result<(Client, String, String)> {
        let (client, topic) = self.connect.connect_to(&self.topic).await?;
        let group = self.group.as_deref().unwrap_or(&topic);
        let group = client.operations().resolve_group(&topic, group).await?;
        Ok((client, topic, group))
    }

    async fn connect(&self) -> Result<(Client, Queue)> {
        let (client, topic, group) = self.resolve().await?;
        let queue = Queue::with_group(&client, &topic, &group);
        Ok((client, queue))
    }

    /// Makes a change that discards messages of the queue.
    async fn apply(
        &self,
        confirm: &PlanArgs,
        change: fn(QueueName) -> Change,
    ) -> Result<Option<Applied>> {
        let (client, topic, group) = self.resolve().await?;
        confirm
            .apply(&client, change(QueueName { topic, group }))
            .await
    }

    async fn open(&self) -> Result<Queue> {
        Ok(self.connect().await?.1)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = table::escape(&self.topic);
        match &self.group {
            Some(group) => write!(f, "queue {name} of group {group}"),
            None => write!(f, "queue {name}"),
        }
    }
}

pub(crate) async fn run(args: QueueArgs) -> Result<()> {
    match args.command {
        QueueCommand::Create(args) => create::run(args).await,
        QueueCommand::List { json, connect } => {
            inspect::list(&connect.connect().await?, json).await
        }
        QueueCommand::Describe { target, json } => {
            let (client, queue) = target.connect().await?;
            inspect::describe(&client, &queue, json).await
        }
        QueueCommand::Send(args) => send::run(args).await,
        QueueCommand::Receive(args) => receive::run(args).await,
        QueueCommand::Pending(args) => inspect::pending(args).await,
        QueueCommand::Claim(args) => receive::claim(args).await,
        QueueCommand::Purge { target, confirm } => {
            let Some(applied) = target.apply(&confirm, Change::purge_queue).await? else {
                return Ok(());
            };
            // Scripts rely on the one line of the standard output.
            eprintln!("discarded: {}", applied.records);
            Ok(writeln!(stdout(), "purged {target}")?)
        }
        QueueCommand::Delete { target, confirm } => {
            if target
                .apply(&confirm, Change::delete_queue)
                .await?
                .is_none()
            {
                return Ok(());
            }
            Ok(writeln!(stdout(), "deleted {target}")?)
        }
    }
}
