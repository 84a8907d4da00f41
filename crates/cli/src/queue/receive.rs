//! `quipu queue receive` and `claim`.

use std::{
    io::{self, Write, stdout},
    time::Duration,
};

use anyhow::Result;
use clap::{Args, ValueEnum};
use futures::{StreamExt, TryStreamExt, stream::FuturesUnordered};
use quipu_client::{
    ConsumerRecord, Message, Offset, Receiver, ReceiverConfig, SettleFuture, StoredRecord,
};
use tokio::time::sleep;

use super::Target;
use crate::{
    format::{Format, Printer},
    output,
    signals::{Stop, finish_on_signal},
    units::parse_timeout,
};

const MAX_PREFETCH: usize = 256;
const LOCK_DURATION: Duration = Duration::from_secs(30);
/// The minimum time to wait for the first message of a queue that is not empty.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu queue receive jobs
  quipu queue receive jobs --follow --format json
  quipu queue receive jobs --count 1 --action requeue")]
pub(super) struct ReceiveArgs {
    #[command(flatten)]
    target: Target,
    /// Stop after N messages
    #[arg(long, short = 'n', value_name = "N")]
    count: Option<usize>,
    /// Stop if no message arrives for this time
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_timeout)]
    wait: Duration,
    /// Keep waiting for new messages
    #[arg(long, short, conflicts_with = "wait")]
    follow: bool,
    /// What happens to each printed message. Requires --count, because messages can return
    #[arg(long, value_enum, default_value = "accept", requires = "count")]
    action: Action,
    /// How messages are printed
    #[arg(long, value_enum, default_value = "text")]
    format: Format,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu queue claim jobs --partition 0 --offset 7
  quipu queue claim jobs --partition 0 --offset 7 --action reject")]
pub(super) struct ClaimArgs {
    #[command(flatten)]
    target: Target,
    /// The partition of the message
    #[arg(long, value_name = "P")]
    partition: u32,
    /// The offset of the message
    #[arg(long)]
    offset: u64,
    /// What happens to the printed message
    #[arg(long, value_enum, default_value = "requeue")]
    action: Action,
    /// How the message is printed
    #[arg(long, value_enum, default_value = "text")]
    format: Format,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Action {
    /// Finish the message
    Accept,
    /// Count a failure, and deliver the message again after the queue's backoff
    Retry,
    /// Make the message a dead letter
    Reject,
    /// Return the message at once, without counting a failure
    Requeue,
}

pub(super) async fn run(args: ReceiveArgs) -> Result<()> {
    let queue = args.target.open().await?;
    let first_wait = match queue.describe().await?.length.unwrap_or_default().waiting {
        0 => args.wait,
        _ => args.wait.max(FIRST_MESSAGE_TIMEOUT),
    };
    // Locks are extended because the reader of the output may be slow.
    let config = ReceiverConfig {
        prefetch: args.count.unwrap_or(MAX_PREFETCH).clamp(1, MAX_PREFETCH),
        lock_duration: Some(LOCK_DURATION),
        extend_locks: true,
        ..ReceiverConfig::default()
    };
    let mut receiver = queue.receiver(config).await?;
    finish_on_signal(|stop| async move {
        let received = receive(&args, &mut receiver, first_wait, stop).await;
        receiver.close().await?;
        received
    })
    .await
}

async fn receive(
    args: &ReceiveArgs,
    receiver: &mut Receiver,
    mut wait: Duration,
    mut stop: Stop,
) -> Result<()> {
    let mut settling = FuturesUnordered::<SettleFuture>::new();
    let mut closed = std::pin::pin!(output::closed());
    let mut left = args.count.unwrap_or(usize::MAX);
    while left > 0 {
        tokio::select! {
            biased;
            () = stop.requested() => break,
            () = &mut closed => break,
            Some(settled) = settling.next() => settled?,
            message = receiver.recv() => {
                settling.push(print_and_settle(message?, args.format, args.action).await?);
                (left, wait) = (left - 1, args.wait);
            }
            // A settlement can release further messages.
            () = sleep(wait), if !args.follow && settling.is_empty() => break,
        }
    }
    Ok(settling.try_collect().await?)
}

pub(super) async fn claim(args: ClaimArgs) -> Result<()> {
    let queue = args.target.open().await?;
    let message = queue
        .claim(args.partition, Offset::new(args.offset))
        .await?;
    let settling = print_and_settle(message, args.format, args.action).await?;
    Ok(settling.await?)
}

/// Starts to settle a message after it is printed. Requeues it if it cannot be printed.
async fn print_and_settle(
    message: Message,
    format: Format,
    action: Action,
) -> Result<SettleFuture> {
    if let Err(error) = print(message.record.clone(), format) {
        message.requeue().await?;
        return Err(error.into());
    }
    Ok(match action {
        Action::Accept => message.accept(),
        Action::Retry => message.retry(None, "retried on the command line"),
        Action::Reject => message.reject("rejected on the command line"),
        Action::Requeue => message.requeue(),
    })
}

fn print(record: ConsumerRecord, format: Format) -> io::Result<()> {
    let stored = StoredRecord {
        offset: record.offset,
        timestamp: record.timestamp,
        key: record.key,
        value: record.value,
        headers: record.headers,
    };
    let mut line = Vec::new();
    let printer = Printer {
        topics: false,
        format,
        timestamps: false,
    };
    printer.write(&mut line, &record.topic, record.partition, &stored)?;
    stdout().write_all(&line)?;
    stdout().flush()
}
