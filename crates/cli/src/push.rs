//! `quipu push`.

use std::{
    io::Write,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use quipu_client::{
    Change, Client, ExposeSecret, Queue, QueueName, Subscription, SubscriptionConfig,
    Subscriptions, WebhookSecret,
};
use serde_json::{Value, json};

use crate::{
    confirm::ConfirmArgs,
    connect::ConnectArgs,
    dlq::printable,
    existing::{self, IfNotExists},
    files,
    queue::{QueueOptions, shared},
    table,
    terminal::stdout,
};

#[derive(Debug, Args)]
pub(crate) struct PushArgs {
    #[command(subcommand)]
    command: PushCommand,
}

#[derive(Debug, Subcommand)]
enum PushCommand {
    /// Make the brokers deliver the records of a topic to a URL, or change the secret or the
    /// settings of a subscription
    ///
    /// A request may take half of --lock. The default of --backoff is 5s,1m,10m,1h.
    Create(Box<CreateArgs>),
    /// List the subscriptions with their URLs. quipu queue list shows their lengths
    #[command(after_help = "Examples:\n  quipu push list")]
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Delete a subscription and its queue. The topic and the dead letters stay
    #[command(after_help = "Examples:\n  quipu push delete orders --group billing")]
    Delete {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

#[derive(Debug, Args)]
struct Target {
    /// The topic
    topic: String,
    /// The group of the subscription's queue [default: the name of the topic]
    #[arg(long, short, value_name = "GROUP")]
    group: Option<String>,
    #[command(flatten)]
    connect: ConnectArgs,
}

impl Target {
    /// Connects, and returns the topic and the group too.
    async fn open(&self) -> Result<(Client, String, String)> {
        let (client, topic) = self.connect.connect_to(&self.topic).await?;
        let group = self.group.clone().filter(|group| !group.is_empty());
        let group = group.unwrap_or_else(|| topic.clone());
        let group = client.operations().resolve_group(&topic, &group).await?;
        Ok((client, topic, group))
    }
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu push create orders --url http://127.0.0.1:8080/orders
  quipu push create orders --group billing --url https://example.com/hook --from latest --order key
  quipu push create orders --url https://example.com/hook --secret-file secret --backoff 1s,1m")]
struct CreateArgs {
    #[command(flatten)]
    target: Target,
    /// The http or https URL that receives a POST request for each record
    #[arg(long)]
    url: String,
    /// A file with the signing secret: whsec_ and 24 to 64 bytes in Base64 [default: the current
    /// secret, or else a new one that is printed once]
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    #[command(flatten)]
    queue: QueueOptions,
    #[command(flatten)]
    existing: IfNotExists,
    /// Change the URL of a subscription, or take the messages of a queue from its workers
    #[arg(long, conflicts_with = "if_not_exists")]
    replace: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(args: PushArgs) -> Result<()> {
    match args.command {
        PushCommand::Create(args) => create(*args).await,
        PushCommand::List { json, connect } => {
            let subscriptions = Subscriptions::new(&connect.connect().await?);
            let disabled = subscriptions.list_disabled().await?;
            print(subscriptions.list().await?, &disabled, json)
        }
        PushCommand::Delete { target, confirm } => {
            let (client, topic, group) = target.open().await?;
            let queue = QueueName {
                topic: topic.clone(),
                group: group.clone(),
            };
            let mut all = Subscriptions::new(&client).list().await?.into_iter();
            ensure!(
                all.any(|it| it.queue.as_ref() == Some(&queue)),
                "topic {topic} has no push subscription of group {group:?}: `quipu push list` shows them"
            );
            confirm.apply(&client, Change::delete_queue(queue)).await?;
            Ok(writeln!(
                stdout(),
                "deleted subscription {topic} of group {group}"
            )?)
        }
    }
}

async fn create(args: CreateArgs) -> Result<()> {
    let given = args.secret_file.as_deref().map(read_secret).transpose()?;
    let (client, topic, group) = args.target.open().await?;
    let subscriptions = Subscriptions::new(&client);
    let known = subscriptions.list().await?.into_iter().find(|it| {
        let queue = it.queue.as_ref();
        queue.is_some_and(|queue| queue.topic == topic && queue.group == group)
    });
    if let Some(known) = known.as_ref().filter(|_| args.existing.keeps) {
        let object = json!({"topic": topic, "group": group, "url": known.url, "secret": null});
        let subject = format_args!("subscription {topic} of group {group}");
        return existing::report_as(&subject, args.json.then_some(object));
    }
    let queue = Queue::with_group(&client, &topic, &group);
    if args.existing.keeps {
        match queue.describe().await {
            Ok(_) => bail!(
                "queue {topic} of group {group:?} exists and is not a subscription, so nothing was changed: give another --group"
            ),
            Err(error) if error.is_unknown_resource() => {}
            Err(error) => return Err(error.into()),
        }
    }
    let generated = (given.is_none() && known.is_none()).then(WebhookSecret::generate);
    let config = SubscriptionConfig {
        url: args.url.clone(),
        secret: given.or_else(|| generated.clone()),
        queue: args.queue.into_config()?,
    };
    let others = shared::OtherQueues::changed_by(&client, (&topic, &group), &config.queue).await;
    let given = config.queue.settings.clone();
    match args.replace {
        true => subscriptions.replace(&topic, &group, config).await?,
        false => subscriptions.create(&topic, &group, config).await?,
    }
    others.warn();
    shared::warn_of_inherited(&queue, &given).await;

    let (url, secret) = (
        args.url,
        generated.as_ref().map(ExposeSecret::expose_secret),
    );
    if args.json {
        let object = json!({"topic": topic, "group": group, "url": url, "secret": secret});
        return Ok(writeln!(stdout(), "{object}")?);
    }
    writeln!(
        stdout(),
        "subscription {topic} of group {group} delivers to {url}"
    )?;
    if let Some(secret) = secret {
        writeln!(stdout(), "signing secret, shown only once: {secret}")?;
    }
    Ok(())
}

fn read_secret(path: &Path) -> Result<WebhookSecret> {
    let secret = files::read(path)?.trim().parse::<WebhookSecret>();
    secret.with_context(|| path.display().to_string())
}

fn print(subscriptions: Vec<Subscription>, disabled: &[QueueName], json: bool) -> Result<()> {
    let named = subscriptions
        .into_iter()
        .map(|it| (it.queue.unwrap_or_default(), it.url));
    if json {
        let objects =
            named.map(|(it, url)| json!({"topic": it.topic, "group": it.group, "url": url, "disabled": disabled.contains(&it)}));
        return Ok(writeln!(stdout(), "{}", objects.collect::<Value>())?);
    }
    let rows = named.map(|(it, url)| {
        let state = if disabled.contains(&it) {
            "disabled by status 410"
        } else {
            "active"
        };
        let group = printable(it.group.as_bytes(), usize::MAX);
        [it.topic, group, url, state.to_owned()]
    });
    let rows: Vec<_> = rows.collect();
    Ok(table::write(
        &mut stdout(),
        ["TOPIC", "GROUP", "URL", "STATE"],
        &rows,
    )?)
}
