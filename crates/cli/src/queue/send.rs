//! `quipu queue send`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use quipu_client::{NewMessage, ProducerConfig, Queue, TimestampMs};
use quipu_model::TopicConfig;

use crate::{
    connect::ConnectArgs,
    produce::{input::InputArgs, lines::warn_of_empty_lines},
    units::parse_duration,
    values::{parse_pair, parse_timestamp},
};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  echo 'resize 1.png' | quipu queue send jobs
  echo 'remind ada' | quipu queue send jobs --delay 2h --priority 9 --id reminder-7")]
pub(super) struct SendArgs {
    /// The topic. Each of its queues receives the messages
    topic: String,
    /// The key of every message
    #[arg(long)]
    key: Option<String>,
    /// Add a header to every message. Can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_pair)]
    header: Vec<(String, String)>,
    /// Deliver the messages after this time, such as 90s or 7d
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    delay: Option<Duration>,
    /// Deliver the messages at this time, such as 2027-01-01T09:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_timestamp, conflicts_with = "delay")]
    at: Option<TimestampMs>,
    /// Messages that are not delivered within this time become dead letters
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    expire_after: Option<Duration>,
    /// 0 to 9. Higher priorities are delivered first
    #[arg(long, value_name = "N", default_value_t = 0)]
    priority: u8,
    /// The id for deduplication. The input must be one line
    #[arg(long)]
    id: Option<String>,
    #[command(flatten)]
    input: InputArgs,
    #[command(flatten)]
    connect: ConnectArgs,
}

impl SendArgs {
    fn message(&self, line: &[u8]) -> NewMessage {
        let mut message = NewMessage::new(line.to_vec()).priority(self.priority);
        if let Some(key) = &self.key {
            message = message.key(key.clone());
        }
        if let Some(id) = &self.id {
            message = message.id(id.clone());
        }
        if let Some(delay) = self.delay {
            message = message.delay(delay);
        }
        if let Some(time) = self.at {
            message = message.deliver_at(time);
        }
        if let Some(duration) = self.expire_after {
            message = message.expire_after(duration);
        }
        for (name, value) in &self.header {
            message = message.header(name, value.clone());
        }
        message
    }
}

pub(super) async fn run(mut args: SendArgs) -> Result<()> {
    let input = args.input.open()?;
    let client = args.connect.connect().await?;
    args.topic = client.operations().resolve_topic(&args.topic).await?;
    client.admin().describe_topic(&args.topic).await?;
    let mut config = ProducerConfig::default();
    config.delivery_timeout = args.connect.timeout.unwrap_or(config.delivery_timeout);
    let queue = Queue::new(&client, &args.topic).with_producer(client.producer(config).await?);
    if args.input.is_typed() {
        eprintln!("Type one message on each line. Ctrl-D ends the input.");
    }
    let mut blocks = input.read_blocks(TopicConfig::MAX_MESSAGE_BYTES_LIMIT as usize);
    let mut sent = 0;
    let mut empty_lines = 0;
    while let Some(block) = blocks.recv().await {
        let block = block?;
        ensure!(
            args.id.is_none() || sent + args.input.lines(&block).count() <= 1,
            "the queue would skip further lines with the same --id: send one line at a time"
        );
        let mut deliveries = Vec::new();
        for line in args.input.lines(&block) {
            empty_lines += u64::from(line.is_empty());
            deliveries.push(queue.enqueue(args.message(line)).await?);
        }
        for delivery in deliveries {
            sent += 1;
            delivery
                .await
                .with_context(|| format!("line {sent} was not acknowledged"))?;
        }
    }
    warn_of_empty_lines(empty_lines);
    eprintln!("sent: {sent}");
    Ok(())
}
