//! `quipu queue receive` and `claim`.

use std::{collections::VecDeque, time::Duration};

use anyhow::Result;
use clap::{Args, ValueEnum};
use futures::{FutureExt, StreamExt, TryStreamExt, stream::FuturesUnordered};
use quipu_client::{Message, Offset, Receiver, ReceiverConfig, SettleFuture, StoredRecord};
use tokio::time::sleep;

use super::Target;
use crate::{
    format::{Format, Printer},
    output::{self, Handover, Line},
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
        let mut held = Held::new(args.format, args.action, stop.clone())?;
        let received = receive(&args, &mut receiver, &mut held, first_wait, stop).await;
        let settled = held.release().await;
        receiver.close().await?;
        settled.and(received)
    })
    .await
}

async fn receive(
    args: &ReceiveArgs,
    receiver: &mut Receiver,
    held: &mut Held,
    mut wait: Duration,
    mut stop: Stop,
) -> Result<()> {
    let mut closed = std::pin::pin!(output::closed());
    let mut left = args.count.unwrap_or(usize::MAX);
    while left > 0 {
        tokio::select! {
            biased;
            () = stop.requested() => break,
            () = &mut closed => break,
            Some(settled) = held.settling.next() => settled?,
            message = receiver.recv() => {
                held.add(message?);
                while held.unprinted.len() < left.min(held.out.step_size())
                    && let Some(message) = receiver.recv().now_or_never()
                {
                    held.add(message?);
                }
                (left, wait) = (left - held.unprinted.len(), args.wait);
                held.print()?;
            }
            // A settlement can release further messages.
            () = sleep(wait), if !args.follow && held.settling.is_empty() => break,
        }
    }
    Ok(())
}

pub(super) async fn claim(args: ClaimArgs) -> Result<()> {
    let queue = args.target.open().await?;
    let message = queue
        .claim(args.partition, Offset::new(args.offset))
        .await?;
    finish_on_signal(|stop| async move {
        let mut held = Held::new(args.format, args.action, stop)?;
        held.add(message);
        let printed = held.print();
        held.release().await.and(printed)
    })
    .await
}

/// The messages that the command has received, until they are settled.
struct Held {
    out: Handover,
    action: Action,
    unprinted: VecDeque<Unprinted>,
    settling: FuturesUnordered<SettleFuture>,
}

struct Unprinted {
    message: Message,
    record: StoredRecord,
}

impl Held {
    fn new(format: Format, action: Action, stop: Stop) -> Result<Self> {
        let printer = Printer {
            topics: false,
            format,
            timestamps: false,
        };
        Ok(Self {
            out: Handover::new(printer, stop)?,
            action,
            unprinted: VecDeque::new(),
            settling: FuturesUnordered::new(),
        })
    }

    fn add(&mut self, mut message: Message) {
        let received = &mut message.record;
        let record = StoredRecord {
            offset: received.offset,
            timestamp: received.timestamp,
            key: received.key.take(),
            value: received.value.take(),
            headers: std::mem::take(&mut received.headers),
        };
        self.unprinted.push_back(Unprinted { message, record });
    }

    /// Prints the messages, and starts to settle those that the reader takes.
    fn print(&mut self) -> Result<()> {
        while !self.unprinted.is_empty() {
            let taken = self.out.pass(self.unprinted.iter().map(|it| Line {
                topic: &it.message.record.topic,
                partition: it.message.record.partition,
                record: &it.record,
            }))?;
            if taken == 0 {
                break;
            }
            for Unprinted { message, .. } in self.unprinted.drain(..taken) {
                self.settling.push(match self.action {
                    Action::Accept => message.accept(),
                    Action::Retry => message.retry(None, "retried on the command line"),
                    Action::Reject => message.reject("rejected on the command line"),
                    Action::Requeue => message.requeue(),
                });
            }
        }
        Ok(())
    }

    /// Requeues what the reader has not taken, and waits for all settlements.
    async fn release(mut self) -> Result<()> {
        let unprinted = self.unprinted.into_iter();
        self.settling
            .extend(unprinted.map(|it| it.message.requeue()));
        Ok(self.settling.try_collect().await?)
    }
}
