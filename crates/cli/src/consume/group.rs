//! `quipu consume --group`.

use std::{collections::HashMap, pin::pin, time::Duration};

use anyhow::{Result, ensure};
use futures::FutureExt;
use quipu_client::{
    Client, ClientConfig, ConsumerBatch, GroupConfig, GroupConsumer, GroupDescription, Offset,
    OffsetSpec, RecordTracker, StartOffset,
};
use quipu_model::shell_word;
use quipu_options::{ReadArgs, explain_read_error};
use tokio::time::Instant;

use super::decoding::Decoding;
use crate::{
    format::Printer,
    output::{self, Handover, Line},
    signals::Stop,
};

/// If no record arrives for this time, the command checks whether it has reached the end.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The longest time for one batch. The group could not rebalance meanwhile, and would at last
/// remove the member.
const MAX_BATCH_TIME: Duration = Duration::from_secs(10);

pub(super) async fn run(
    args: &ReadArgs,
    client: &Client,
    group: &str,
    printer: Printer,
    decoding: Decoding,
    stop: Stop,
) -> Result<()> {
    // Fail early if the coordinator is unavailable, because a member would wait for it forever.
    describe(client, group).await?;
    let ends = match args.follow {
        true => None,
        false => Some(ends(args, client).await.map_err(explain_read_error)?),
    };
    let out = Handover::new(printer, stop.clone())?;
    let mut consumer = client.group_consumer(GroupConfig {
        start: args.from,
        consumer: args.consumer_config(),
        ..GroupConfig::new(group, args.topic.as_str())
    })?;
    let read = read(
        args,
        client,
        group,
        &mut consumer,
        ends,
        (out, decoding),
        stop,
    )
    .await;
    let closed = consumer.close().await;
    read.map_err(|error| match error.downcast_ref().and_then(quipu_client::Error::loss) {
        Some(loss) => anyhow::anyhow!(
            "{loss}: continue at the next record that exists with `quipu group reset-offsets {} --topic {} --shift-by 0`, or with --skip-deleted",
            shell_word(group),
            args.topic
        ),
        None => error,
    })?;
    Ok(closed?)
}

/// Describes a group. Fails if its coordinator stays unavailable. Returns `None` after any other
/// error: either the group does not exist yet, or the group consumer will report the same error.
async fn describe(client: &Client, group: &str) -> Result<Option<GroupDescription>> {
    match client.admin().describe_group(group).await {
        Err(error) if error.is_retryable() => Err(error.into()),
        described => Ok(described.ok()),
    }
}

/// The offsets at which the partitions ended when the command started.
struct Ends {
    topic_id: String,
    offsets: HashMap<u32, Offset>,
}

async fn ends(args: &ReadArgs, client: &Client) -> Result<Ends> {
    let admin = client.admin();
    let described = admin.describe_topic(&args.topic).await?;
    let mut offsets = HashMap::new();
    for partition in (0..).take(described.partitions.len()) {
        offsets.insert(partition, args.readable_end(&admin, partition).await?);
    }
    let topic_id = described.topic.unwrap_or_default().id;
    Ok(Ends { topic_id, offsets })
}

/// Fails if another topic has taken the name, because it may never reach these ends.
async fn check_topic(client: &Client, name: &str, ends: Option<&Ends>) -> Result<()> {
    let described = client.admin().describe_topic(name).await;
    let topic = described.ok().and_then(|it| it.topic);
    ensure!(
        topic
            .zip(ends)
            .is_none_or(|(topic, ends)| topic.id == ends.topic_id),
        "topic {name} was deleted and created again while it was read: run the command again"
    );
    Ok(())
}

/// Fails if an open transaction keeps the member from the end of a partition.
async fn check_transactions(
    client: &Client,
    consumer: &GroupConsumer,
    ends: Option<&Ends>,
) -> Result<()> {
    let admin = client.admin();
    for (topic, partition) in consumer.assignment() {
        let stable = admin.list_offset(&topic, partition, OffsetSpec::LastStable);
        let stable = Some(stable.await?.offset);
        let position = consumer.position(&topic, partition);
        let end = ends.and_then(|it| it.offsets.get(&partition)).copied();
        ensure!(
            position < stable || position >= end,
            "an open transaction holds back partition {partition} of topic {topic}: see `quipu txn list`, raise --timeout, or end before it with --skip-open-transactions"
        );
    }
    Ok(())
}

/// Ends a read whose fetches keep failing. A member of a group would retry them forever.
struct Failures {
    timeout: Duration,
    retries: u64,
    since: Option<Instant>,
}

impl Failures {
    fn new(args: &ReadArgs) -> Self {
        let default = ClientConfig::new(&args.connect.broker).request_timeout;
        Self {
            timeout: args.connect.timeout.unwrap_or(default),
            retries: 0,
            since: None,
        }
    }

    fn check(&mut self, topic: &str, retries: u64) -> Result<()> {
        let has_failed = std::mem::replace(&mut self.retries, retries) < retries;
        ensure!(
            !has_failed || self.since.get_or_insert_with(Instant::now).elapsed() < self.timeout,
            "a partition of {topic} could not be read for {:?}: check `quipu cluster status`, or raise --timeout",
            self.timeout
        );
        Ok(())
    }
}

async fn read(
    args: &ReadArgs,
    client: &Client,
    group: &str,
    consumer: &mut GroupConsumer,
    ends: Option<Ends>,
    (mut out, mut decoding): (Handover, Decoding),
    mut stop: Stop,
) -> Result<()> {
    let mut closed = pin!(output::closed());
    let mut left = args.count.unwrap_or(u64::MAX);
    let (mut failures, mut last_read) = (Failures::new(args), Instant::now());
    let tracker = consumer.tracker();
    while left > 0 && !stop.is_requested() {
        let chunk = match consumer.next_batch().now_or_never() {
            Some(chunk) => chunk,
            None => tokio::select! {
                chunk = consumer.next_batch() => chunk,
                () = tokio::time::sleep(IDLE_CHECK_INTERVAL), if ends.is_some() => {
                    check_topic(client, &args.topic, ends.as_ref()).await?;
                    if has_reached_end(client, group, consumer, ends.as_ref()).await? {
                        warn_of_unread(group, consumer.assignment().len(), ends.as_ref().map_or(0, |it| it.offsets.len()));
                        break;
                    }
                    failures.check(&args.topic, consumer.statistics().retries)?;
                    if last_read.elapsed() >= failures.timeout {
                        check_transactions(client, consumer, ends.as_ref()).await?;
                        last_read = Instant::now();
                    }
                    continue;
                }
                () = stop.requested() => break,
                () = &mut closed => break,
            },
        };
        let Some(mut chunk) = chunk.transpose()? else {
            break;
        };
        (failures.since, last_read) = (None, Instant::now());
        let count =
            usize::try_from(left).map_or(chunk.records.len(), |left| left.min(chunk.records.len()));
        chunk.records.truncate(count);
        decoding.apply(&mut chunk, count).await?;
        print(&mut out, &mut chunk, &tracker, &stop)?;
        left -= (count - chunk.records.len()) as u64;
        if let Some(next) = chunk.records.first().filter(|_| !stop.is_requested()) {
            let next = StartOffset::Offset(next.offset);
            consumer.seek(&chunk.topic, chunk.partition, next).await?;
        }
    }
    Ok(())
}

/// Finishes the records that the reader takes, and leaves the others in the batch.
fn print(
    out: &mut Handover,
    batch: &mut ConsumerBatch,
    tracker: &RecordTracker,
    stop: &Stop,
) -> Result<()> {
    let mut rest = std::mem::take(&mut batch.records).into_iter();
    let deadline = Instant::now() + MAX_BATCH_TIME;
    while rest.len() > 0 && !stop.is_requested() && Instant::now() < deadline {
        let taken = out.pass(rest.as_slice().iter().map(|record| Line {
            topic: &batch.topic,
            partition: batch.partition,
            record,
        }))?;
        batch.records.extend(rest.by_ref().take(taken));
        tracker.finish_batch(batch);
        batch.records.clear();
    }
    batch.records.extend(rest);
    Ok(())
}

fn warn_of_unread(group: &str, read: usize, partitions: usize) {
    if read < partitions {
        eprintln!(
            "warning: other members of group {group:?} have {} of {partitions} partition(s), and a member that was killed keeps its own until its session ends: see `quipu group describe {group}`",
            partitions - read
        );
    }
}

/// Returns whether this member has read its partitions up to the offsets at which they ended when
/// the command started.
async fn has_reached_end(
    client: &Client,
    group: &str,
    consumer: &GroupConsumer,
    ends: Option<&Ends>,
) -> Result<bool> {
    let Some(described) = describe(client, group).await? else {
        return Ok(false);
    };
    let id = consumer.member_id();
    let Some(member) = described.members.iter().find(|member| member.id == id) else {
        return Ok(false);
    };
    let owned: usize = member
        .owned
        .iter()
        .map(|topic| topic.partitions.len())
        .sum();
    let assigned = consumer.assignment();
    let read = |(topic, partition): &quipu_client::TopicPartition| {
        let end = ends.and_then(|ends| ends.offsets.get(partition));
        consumer.position(topic, *partition) >= end.copied()
    };
    Ok(owned == assigned.len() && assigned.iter().all(read))
}
