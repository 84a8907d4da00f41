//! Simulates three queues that read the same messages, and share a tiny budget of memory.
//!
//! The real coordinator stores their state in a replicated partition, and dead letters go to a
//! second one. The messages are fictitious. The simulator also replaces the broker's code that
//! reads messages and forwards dead letters.

mod coordinator;
mod forwarder;
pub(crate) mod history;
mod member;

use std::time::Duration;

use quipu_coordinator::queue::{SettleAction, Settlement};
use quipu_model::{Offset, PartitionId, PartitionKey, TopicId};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

pub(crate) use self::coordinator::{Coordinator, MAX_FAILURES};
use self::{
    coordinator::{Client, DEDUP_WINDOW},
    history::{Message, Queue},
    member::Member,
};
use crate::{
    cluster::Cluster,
    invariants::{self, Check, violated},
    rng::Rng,
    trace::note,
};

pub(crate) const STATE_PARTITION: PartitionKey = PartitionKey {
    topic: TopicId::from_bytes([10; 16]),
    partition: PartitionId::new(200),
};
const DEAD_LETTER_PARTITION: PartitionKey = PartitionKey {
    topic: TopicId::from_bytes([11; 16]),
    partition: PartitionId::new(201),
};
pub(crate) const PARTITIONS: [PartitionKey; 2] = [STATE_PARTITION, DEAD_LETTER_PARTITION];

const MEMBERS_PER_QUEUE: usize = 3;
/// The second forwarder acts like a deposed leader whose batch is still in transit.
const FORWARDERS_PER_QUEUE: usize = 2;
const KEYS: u64 = 200;
/// Their attributes exceed each budget.
const BURST_MESSAGES: usize = 1500;
/// The maximum time without a finished message after the faults have ended.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum error of a clock that is too small for other nodes to correct.
const MAX_SKEW_MS: u64 = 5000;

/// The running clients of the queues.
pub(crate) struct QueueLoad {
    client: Client,
    /// Holds the first message of the plain queue until all others are finished.
    holder: Member,
    /// The tasks that end with the faults.
    sources: JoinSet<()>,
    consumers: JoinSet<()>,
}

impl QueueLoad {
    /// Creates the queues and starts their clients.
    pub(crate) async fn start(cluster: &Cluster, seed: u64) -> Self {
        let mut rng = Rng::stream(seed, 80_000);
        let mut client = || Client {
            cluster: cluster.clone(),
            rng: Rng::new(rng.next()),
        };
        let (mut sources, mut consumers) = (JoinSet::new(), JoinSet::new());
        sources.spawn(produce(client()));
        sources.spawn(step_clocks(client()));
        let mut holder = Member::new(client(), Queue::Plain);
        cluster.invariants.note(holder.hold_first().await);
        consumers.spawn(take_snapshots(client()));
        for queue in Queue::ALL {
            for _ in 0..MEMBERS_PER_QUEUE {
                consumers.spawn(Member::new(client(), queue).run());
            }
            for _ in 0..FORWARDERS_PER_QUEUE {
                consumers.spawn(forwarder::run(client(), queue));
            }
        }
        Self {
            client: client(),
            holder,
            sources,
            consumers,
        }
    }

    /// Waits until the queues are empty, and checks their history.
    pub(crate) async fn finish(mut self) -> Check {
        let cluster = self.client.cluster.clone();
        self.sources.shutdown().await;
        // A retry is stored with a time of day. If the leader's clock was ahead, the message
        // returns only when the cluster reaches that time.
        let latest = cluster.queue_history.lock().times.iter().max().copied();
        let skew = latest.map(|latest| latest.since(cluster.true_time()));
        for node in &cluster.nodes {
            cluster.set_clock_skew(*node, skew.unwrap_or_default().as_millis() as i64);
        }
        self.drain(Queue::Ordered, 0, "kept").await?;
        self.drain(Queue::Urgent, 0, "kept").await?;
        self.drain(Queue::Plain, 1, "independent").await?;
        let accept = Settlement {
            receipt: quipu_coordinator::queue::Receipt {
                partition: quipu_model::PartitionId::default(),
                offset: Offset::ZERO,
                delivery: 1,
                stamp: None,
            },
            action: SettleAction::Accept,
        };
        self.holder.settle(vec![accept]).await;
        self.drain(Queue::Plain, 0, "kept").await?;
        self.consumers.shutdown().await;
        let letters = forwarder::read_letters(&cluster).await;
        let letters = letters.or_else(|error| violated("dead", format!("{error:#}")))?;
        let history = cluster.queue_history.lock();
        let start = cluster
            .leader(STATE_PARTITION)
            .map(|(_, state)| state.start_offset());
        note!(
            cluster.trace,
            "queues: {} messages, {} events, {} dead letters, the state starts at {start:?}",
            history.messages.len(),
            history.events.len(),
            letters.len()
        );
        invariants::queues::check(&history, &letters)?;
        if start == Some(Offset::ZERO) {
            return violated("bounded", "no snapshot has shortened the state".to_owned());
        }
        Ok(())
    }

    /// Waits until at most `left` messages of a queue are unfinished.
    async fn drain(&mut self, queue: Queue, left: u64, invariant: &'static str) -> Check {
        let end = self.client.cluster.queue_history.lock().end();
        let (mut lag, mut progressed_at) = (u64::MAX, Instant::now());
        while lag > left {
            sleep(POLL_INTERVAL).await;
            let view = self
                .client
                .call(queue, |event| event.queues.describe(event.group))
                .await;
            match view.as_ref().map(|view| view.lag(end)) {
                Some(now) if now < lag => (lag, progressed_at) = (now, Instant::now()),
                _ if progressed_at.elapsed() < PROGRESS_TIMEOUT => {}
                _ => {
                    return violated(
                        invariant,
                        format!("{queue:?} is stuck before {end}: {view:?}"),
                    );
                }
            }
        }
        Ok(())
    }
}

async fn produce(Client { cluster, mut rng }: Client) {
    let mut next_burst = Instant::now() + rng.millis(2000..20_000);
    loop {
        sleep(rng.millis(0..40)).await;
        if cluster.stays_idle(&mut rng) {
            continue;
        }
        let (now, mut history) = (cluster.true_time(), cluster.queue_history.lock());
        if history.full_at.is_some_and(|it| history.end() >= it) {
            continue;
        }
        let is_burst = Instant::now() >= next_burst;
        if is_burst {
            next_burst = Instant::now() + rng.millis(60_000..180_000);
        }
        for number in 0..if is_burst { BURST_MESSAGES } else { 1 } {
            let end = history.end();
            let recent = history
                .messages
                .iter()
                .zip(0..end.get() as usize)
                .rev()
                .take(20);
            let mut originals = recent.filter(|(it, offset)| {
                it.id == Some(Offset::new(*offset as u64))
                    && now.since(it.timestamp) < DEDUP_WINDOW / 2
            });
            let repeated = originals
                .next_back()
                .and_then(|it| it.0.id)
                .filter(|_| rng.per_mille(50));
            let message = Message {
                key: rng.within(0..KEYS),
                priority: rng.within(0..3) as u8,
                timestamp: now,
                // The ids of a whole burst would not fit, and a broker would refuse it.
                id: repeated.or((number == 0).then_some(end)),
                deliver_at: rng.per_mille(100).then(|| now.plus(rng.millis(0..20_000))),
                earlier_times: history.times.len(),
            };
            history.messages.push(message);
        }
    }
}

async fn step_clocks(Client { cluster, mut rng }: Client) {
    loop {
        sleep(rng.millis(500..6000)).await;
        let node = match cluster.leader(STATE_PARTITION) {
            Some((leader, _)) if rng.per_mille(700) => leader,
            _ => *rng.pick(&cluster.nodes),
        };
        let skew_ms = rng.within(0..2 * MAX_SKEW_MS) as i64 - MAX_SKEW_MS as i64;
        note!(cluster.trace, "FAULT clock of node {node}: {skew_ms:+} ms");
        cluster.set_clock_skew(node, skew_ms);
    }
}

/// Frees memory, and begins snapshots much more often than the coordinator requests them.
async fn take_snapshots(mut client: Client) {
    loop {
        let beginning = client.call(Queue::Plain, |event| {
            let end = event.history.end();
            event.queues.free_memory(event.now, |_| end, event.effects);
            event.queues.begin_snapshot(event.state_end);
            Ok(())
        });
        beginning.await;
        sleep(client.rng.millis(200..10_000)).await;
    }
}
