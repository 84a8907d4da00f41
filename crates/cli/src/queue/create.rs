//! `quipu queue create`.

use std::{io::Write, time::Duration};

use anyhow::{Result, ensure};
use clap::Args;
use quipu_client::{Change, Queue, QueueConfig, QueueName};

use super::{Target, shared};
use crate::{
    existing::{self, IfNotExists},
    terminal::stdout,
    units::parse_duration,
    values::{parse_setting, to_map},
};

/// The options of [`QueueOptions`] that are short for a setting, in the order of its fields.
pub(crate) const OPTION_SETTINGS: [(&str, &str); 7] = [
    ("from", "share.auto.offset.reset"),
    ("order", "quipu.share.order"),
    ("lock", "share.record.lock.duration.ms"),
    ("max-attempts", "share.delivery.count.limit"),
    ("backoff", "quipu.share.backoff.ms"),
    ("dead-letter-topic", "errors.deadletterqueue.topic.name"),
    ("dedup-window", "quipu.share.dedup.window.ms"),
];

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu queue create jobs
  quipu queue create orders --group billing --order key --backoff 1s,10s,5m --max-attempts 4
  quipu queue create jobs --config quipu.share.max.length=100000")]
pub(super) struct CreateArgs {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    options: QueueOptions,
    #[command(flatten)]
    existing: IfNotExists,
    #[command(flatten)]
    approve: crate::confirm::ApproveArgs,
}

#[derive(Debug, Args)]
pub(crate) struct QueueOptions {
    /// The number of partitions if the topic is created [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    partitions: Option<u32>,
    /// The first record of a new queue [default: earliest]
    #[arg(long, value_parser = ["earliest", "latest"])]
    from: Option<String>,
    /// Which messages are delivered one after another [default: none]
    #[arg(long, value_parser = ["none", "key", "partition"])]
    order: Option<String>,
    /// How long a delivered message stays locked [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    lock: Option<Duration>,
    /// The number of failures that makes a dead letter, or -1 for no limit [default: 5]
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    max_attempts: Option<i32>,
    /// The delays after failures, separated by commas. The last one repeats
    #[arg(long, value_name = "TIME", value_delimiter = ',', value_parser = parse_duration)]
    backoff: Option<Vec<Duration>>,
    /// The topic for dead letters. If it is empty, they are dropped [default: TOPIC.GROUP.dead]
    #[arg(long, value_name = "TOPIC")]
    dead_letter_topic: Option<String>,
    /// Skip messages whose id was seen within this time
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    dedup_window: Option<Duration>,
    /// A setting of the group; quipu queue describe lists them. Can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_setting)]
    config: Vec<(String, String)>,
}

impl QueueOptions {
    pub(crate) fn into_config(self) -> Result<QueueConfig> {
        let millis = |duration: Duration| duration.as_millis().to_string();
        let list = |delays: Vec<_>| delays.into_iter().map(millis).collect::<Vec<_>>().join(",");
        let mut settings = to_map(self.config);
        let values: [_; OPTION_SETTINGS.len()] = [
            self.from,
            self.order,
            self.lock.map(millis),
            self.max_attempts.map(|limit| limit.to_string()),
            self.backoff.map(list),
            self.dead_letter_topic,
            self.dedup_window.map(millis),
        ];
        for ((_, name), value) in OPTION_SETTINGS.into_iter().zip(values) {
            let replaced = value.and_then(|value| settings.insert(name.to_owned(), value));
            ensure!(
                replaced.is_none(),
                "both --config and another option set {name}: remove one of them"
            );
        }
        Ok(QueueConfig {
            partitions: self.partitions,
            settings,
            ..QueueConfig::default()
        })
    }
}

pub(super) async fn run(args: CreateArgs) -> Result<()> {
    let config = args.options.into_config()?;
    let (client, topic, group) = args.target.resolve().await?;
    let queue = Queue::with_group(&client, &topic, &group);
    if args.existing.keeps {
        match queue.describe().await {
            Ok(_) => return existing::report(&args.target),
            Err(error) if error.is_unknown_resource() => {}
            Err(error) => return Err(error.into()),
        }
    }
    let others = shared::OtherQueues::changed_by(&client, (&topic, &group), &config).await;
    let change = Change::alter_queue(QueueName { topic, group }, config.settings.clone());
    if !args
        .approve
        .guard(&client, change, queue.create(config.clone()))
        .await?
    {
        return Ok(());
    }
    // A confirmed plan has only the settings of the queue.
    queue.create(config.clone()).await?;
    others.warn();
    shared::warn_of_inherited(&queue, &config.settings).await;
    Ok(writeln!(stdout(), "{} is ready", args.target)?)
}
