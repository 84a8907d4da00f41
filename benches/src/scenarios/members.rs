//! Measures rebalances of a group with 100 members under a steady load, while single members join
//! and leave.

use std::{
    collections::{HashSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use quipu_client::{Client, GroupConfig, GroupConsumer, Producer, ProducerConfig, Record};
use tokio::{
    sync::oneshot,
    task::JoinHandle,
    time::{Instant, MissedTickBehavior, interval, sleep},
};

use super::{Settings, milliseconds};
use crate::report::Report;

const TOPIC: &str = "shared";
const MEMBERS: usize = 100;
const PARTITIONS: u32 = 300;
/// The interval between two records of the same partition. One fifth of the partitions gets a
/// record in each tick.
const RECORD_INTERVAL: Duration = Duration::from_millis(50);
const TICKS_PER_ROUND: u32 = 5;
/// The minimum length of a measurement period, with or without a membership change.
const MEASUREMENT_DURATION: Duration = Duration::from_secs(1);
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(30);

/// Repeats 20 times: no change, one member joins, no change, one member leaves.
pub(super) async fn run(settings: &Settings, report: &mut Report) -> Result<()> {
    let mut broker = settings.broker().await?;
    broker.create_topic(TOPIC, PARTITIONS).await?;
    let client = Client::connect(broker.address()).await?;
    let producer = client.producer(ProducerConfig::default()).await?;
    let load = tokio::spawn(produce_steadily(producer));
    let mut group = Group::default();
    for _ in 0..MEMBERS {
        group.join(broker.address()).await?;
    }
    wait_until("each member has its partitions", || {
        let mut members = group.members.iter();
        members.all(|member| member.stats.lock().held == PARTITIONS as usize / MEMBERS)
    })
    .await?;
    let (mut joined, mut left) = (Vec::new(), Vec::new());
    let mut gaps = [const { Vec::new() }; 3];
    for _ in 0..settings.amount(20) {
        gaps[0].extend(group.watch().await);
        joined.push(group.one_joins(broker.address()).await?);
        gaps[1].extend(group.finish().await);
        gaps[0].extend(group.watch().await);
        left.push(group.one_leaves().await?);
        gaps[2].extend(group.finish().await);
    }
    ensure!(!load.is_finished(), "the load ended: {:?}", load.await);
    load.abort();
    report.row(
        "100 members, 300 partitions: one member joins, time until it has received a record of each of its partitions, p50 / max",
        format_p50_and_max(&mut joined),
        "",
        "goal 1,000 ms",
    );
    report.row(
        "one member leaves, time until others have received a record of each of its partitions, p50 / max",
        format_p50_and_max(&mut left),
        "",
        "goal 1,000 ms",
    );
    let [mut alone, mut joining, mut leaving] = gaps;
    let without = format_p50_and_max(&mut alone);
    for (what, gaps) in [("joins", &mut joining), ("leaves", &mut leaving)] {
        report.row(
            format!("longest time without a record for the other members in the second in which one member {what}, p50 / max of all members"),
            format_p50_and_max(gaps),
            format!("in a second without a change {without}"),
            "",
        );
    }
    Ok(())
}

/// Sends records to all partitions in turn.
async fn produce_steadily(producer: Producer) -> Result<()> {
    let mut ticks = interval(RECORD_INTERVAL / TICKS_PER_ROUND);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for turn in (0..TICKS_PER_ROUND).cycle() {
        ticks.tick().await;
        for partition in (turn..PARTITIONS).step_by(TICKS_PER_ROUND as usize) {
            let record = Record::new(TOPIC).partition(partition).value(b"x");
            drop(producer.enqueue(record).await?);
        }
    }
    Ok(())
}

/// The measurements of one member since the current period began.
struct MemberStats {
    last: Instant,
    longest: Duration,
    /// The time of the first record from each partition.
    first: Vec<(u32, Instant)>,
    /// The number of partitions that the member owns now.
    held: usize,
}

struct Member {
    stats: Arc<Mutex<MemberStats>>,
    leave: oneshot::Sender<()>,
    /// Returns the partitions that the member owned when it left.
    task: JoinHandle<Result<Vec<u32>>>,
}

/// The members of the group, oldest first.
#[derive(Default)]
struct Group {
    members: VecDeque<Member>,
    began: Option<Instant>,
}

impl Group {
    fn begin(&mut self) {
        let now = Instant::now();
        self.began = Some(now);
        for member in &self.members {
            let mut stats = member.stats.lock();
            stats.longest = Duration::ZERO;
            stats.first.clear();
        }
    }

    /// Waits until the period ends. Returns the longest time without a record for each member that
    /// joined before the period.
    async fn finish(&mut self) -> Vec<Duration> {
        if let Some(began) = self.began {
            tokio::time::sleep_until(began + MEASUREMENT_DURATION).await;
        }
        let others = self.members.iter().take(MEMBERS);
        let longest = others.map(|member| {
            let stats = member.stats.lock();
            stats.longest.max(stats.last.elapsed())
        });
        longest.collect()
    }

    async fn watch(&mut self) -> Vec<Duration> {
        self.begin();
        self.finish().await
    }

    async fn join(&mut self, address: &str) -> Result<()> {
        // Each member has its own connection, as if it were a separate process.
        let client = Client::connect(address).await?;
        self.add(&client)
    }

    fn add(&mut self, client: &Client) -> Result<()> {
        let consumer = client.group_consumer(GroupConfig::new("readers", TOPIC))?;
        let (leave, left) = oneshot::channel();
        let stats = Arc::new(Mutex::new(MemberStats {
            last: Instant::now(),
            longest: Duration::ZERO,
            first: Vec::new(),
            held: 0,
        }));
        let task = tokio::spawn(read(consumer, Arc::clone(&stats), left));
        self.members.push_back(Member { stats, leave, task });
        Ok(())
    }

    async fn one_joins(&mut self, address: &str) -> Result<Duration> {
        let client = Client::connect(address).await?;
        let share = PARTITIONS as usize / (MEMBERS + 1);
        self.begin();
        let start = Instant::now();
        self.add(&client)?;
        let newest = self.members.back().context("no member was added")?;
        wait_until("the new member has its partitions", || {
            newest.stats.lock().first.len() == share
        })
        .await?;
        let stats = newest.stats.lock();
        let last = stats.first.iter().map(|(_, at)| *at).max();
        Ok(last.context("the member has no partitions")? - start)
    }

    async fn one_leaves(&mut self) -> Result<Duration> {
        let oldest = self
            .members
            .pop_front()
            .context("the group has no members")?;
        self.begin();
        let start = Instant::now();
        ensure!(oldest.leave.send(()).is_ok(), "a member ended");
        let had: HashSet<u32> = oldest.task.await??.into_iter().collect();
        let theirs = || {
            let members = self.members.iter();
            let stats = members.flat_map(|member| member.stats.lock().first.clone());
            let theirs = stats.filter(|(partition, _)| had.contains(partition));
            theirs.collect::<Vec<_>>()
        };
        wait_until("others have its partitions", || theirs().len() == had.len()).await?;
        let last = theirs().into_iter().map(|(_, at)| at).max();
        Ok(last.context("the member had no partitions")? - start)
    }
}

async fn read(
    mut consumer: GroupConsumer,
    stats: Arc<Mutex<MemberStats>>,
    mut leave: oneshot::Receiver<()>,
) -> Result<Vec<u32>> {
    let tracker = consumer.tracker();
    loop {
        tokio::select! {
            chunk = consumer.next_batch() => {
                let chunk = chunk.context("the consumer ended")??;
                tracker.finish_batch(&chunk);
                let now = Instant::now();
                let mut stats = stats.lock();
                stats.longest = stats.longest.max(now - stats.last);
                stats.last = now;
                stats.held = consumer.assignment().len();
                if stats.first.iter().all(|(partition, _)| *partition != chunk.partition) {
                    stats.first.push((chunk.partition, now));
                }
            }
            _ = &mut leave => break,
        }
    }
    let had = consumer.assignment().into_iter();
    let had = had.map(|(_, partition)| partition).collect();
    consumer.close().await?;
    Ok(had)
}

async fn wait_until(what: &str, is: impl Fn() -> bool) -> Result<()> {
    let start = Instant::now();
    while !is() {
        ensure!(
            start.elapsed() < REBALANCE_TIMEOUT,
            "{what}: timed out after {REBALANCE_TIMEOUT:?}"
        );
        sleep(Duration::from_millis(1)).await;
    }
    Ok(())
}

/// Formats the median and the maximum: `12 / 34 ms`.
fn format_p50_and_max(times: &mut [Duration]) -> String {
    times.sort();
    let middle = times[times.len() / 2];
    let most = times[times.len() - 1];
    format!("{} / {} ms", milliseconds(middle), milliseconds(most))
}
