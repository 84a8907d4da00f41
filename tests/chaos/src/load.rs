//! Producers and consumers that keep running during all faults and record the responses that they
//! receive.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use quipu_client::{
    Admin, Assignment, Client, ClientConfig, Consumer, ConsumerConfig, EndOffset, NewTopic, Offset,
    Outcome, Producer, ProducerConfig, Record, StartOffset, partition_for_key,
};
use quipu_model::headers;
use tokio::{
    runtime::{Handle, Runtime},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    gap_timer::GapTimers,
    history::{History, RecordId},
};

pub(crate) const TOPIC: &str = "chaos";

/// The interval at which each producer sends records.
const SEND_INTERVAL: Duration = Duration::from_millis(10);
/// The number of keys of each producer. It is large enough to reach every partition.
const KEYS: u32 = 97;
/// The maximum number of unacknowledged records of a producer in one partition. The limit is per
/// partition, so an unavailable partition does not block the others.
const MAX_UNACKNOWLEDGED: u32 = 2000;
/// The maximum number of records in a random range that a consumer reads.
const MAX_RANGE_RECORDS: u64 = 2000;
/// The maximum time without progress of a reader.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum time until the delivery time of a record.
const MAX_DELAY_MS: i64 = 5000;

/// Returns the time in milliseconds since the Unix epoch.
pub(crate) fn now_ms() -> i64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64
}

/// The amount of load and its target.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) partitions: u32,
    pub(crate) replication_factor: u32,
    pub(crate) producers: u16,
    /// The number of records per second of each producer.
    pub(crate) rate: u32,
    /// The minimum size of a value in bytes.
    pub(crate) value_bytes: usize,
    /// Whether a tenth of the records have a delivery time.
    pub(crate) delays: bool,
    /// Whether consumers read during the whole run.
    pub(crate) consume: bool,
    /// Lists of the nodes' addresses. Each client uses a list that starts with a different node.
    pub(crate) addresses: Vec<String>,
    /// Whether clients use the default timeouts. Otherwise, they detect an unresponsive node after
    /// about a second.
    pub(crate) default_timeouts: bool,
}

impl Plan {
    fn client(&self, number: usize) -> ClientConfig {
        let mut config = ClientConfig::new(&self.addresses[number % self.addresses.len()]);
        if !self.default_timeouts {
            config.connect_timeout = Duration::from_secs(1);
            config.request_timeout = Duration::from_secs(5);
            config.keep_alive_interval = Duration::from_secs(1);
        }
        config
    }
}

/// The state that all producers and consumers share.
#[derive(Debug)]
pub(crate) struct Shared {
    plan: Plan,
    history: Mutex<History>,
    gap_timers: Mutex<GapTimers>,
    /// The errors of consumers and producers, with their number of occurrences.
    notes: Mutex<HashMap<String, u64>>,
    producing: AtomicBool,
    consuming: AtomicBool,
}

impl Shared {
    pub(crate) fn note(&self, note: String) {
        *self.notes.lock().entry(note).or_default() += 1;
    }

    /// Returns the configuration of a client.
    pub(crate) fn client(&self, number: usize) -> ClientConfig {
        self.plan.client(number)
    }

    /// Records a value that was read by a consumer that checks the order of offsets itself.
    pub(crate) fn read(&self, partition: u32, offset: u64, value: &[u8]) {
        let mut history = self.history.lock();
        history.read(partition, offset, offset, value);
    }
}

/// The producers and consumers, on their own runtime.
#[derive(Debug)]
pub(crate) struct Load {
    runtime: Runtime,
    shared: Arc<Shared>,
    admin: Admin,
    client: Client,
    producers: JoinSet<Result<()>>,
    consumers: JoinSet<()>,
}

impl Load {
    /// Creates the topic and starts the producers and consumers.
    ///
    /// # Errors
    /// Returns an error if the cluster rejects a request.
    pub(crate) fn start(plan: Plan) -> Result<Self> {
        let runtime = Runtime::new()?;
        let client = runtime.block_on(Client::connect(plan.client(0)))?;
        let admin = client.admin();
        // A broker whose clock is wrong by more than the retention time must not delete records.
        let topic = NewTopic {
            replication_factor: Some(plan.replication_factor),
            ..NewTopic::new(TOPIC)
                .partitions(plan.partitions)
                .config("retention.ms", "1800000")
                .config("segment.ms", "1000")
        };
        runtime.block_on(create(&admin, topic))?;
        let shared = Arc::new(Shared {
            history: Mutex::new(History::new(plan.partitions, plan.producers)),
            gap_timers: Mutex::new(GapTimers::new(plan.producers, plan.partitions)),
            notes: Mutex::default(),
            producing: AtomicBool::new(true),
            consuming: AtomicBool::new(true),
            plan,
        });
        let mut load = Self {
            runtime,
            shared,
            admin,
            client,
            producers: JoinSet::new(),
            consumers: JoinSet::new(),
        };
        load.spawn()?;
        Ok(load)
    }

    fn spawn(&mut self) -> Result<()> {
        let handle = self.runtime.handle().clone();
        for number in 0..self.shared.plan.producers {
            let shared = Arc::clone(&self.shared);
            let config = shared.plan.client(number.into());
            let producer = handle.block_on(async {
                let client = Client::connect(config).await?;
                client.producer(producer_config(number)).await
            })?;
            self.producers
                .spawn_on(produce(shared, producer, number), &handle);
        }
        if self.shared.plan.consume {
            let (follower, ranges) = (Arc::clone(&self.shared), Arc::clone(&self.shared));
            self.consumers.spawn_on(follow(follower), &handle);
            self.consumers.spawn_on(read_ranges(ranges), &handle);
        }
        Ok(())
    }

    pub(crate) fn runtime(&self) -> Handle {
        self.runtime.handle().clone()
    }

    pub(crate) fn client(&self) -> Client {
        self.client.clone()
    }

    pub(crate) fn shared(&self) -> Arc<Shared> {
        Arc::clone(&self.shared)
    }

    pub(crate) fn history<T>(&self, access: impl FnOnce(&mut History) -> T) -> T {
        access(&mut self.shared.history.lock())
    }

    /// Returns the known end offsets of the topic's partitions.
    pub(crate) fn ends(&self) -> Vec<u64> {
        let history = self.shared.history.lock();
        (0..self.shared.plan.partitions)
            .map(|partition| history.known(partition))
            .collect()
    }

    pub(crate) fn gap_timers<T>(&self, access: impl FnOnce(&mut GapTimers) -> T) -> T {
        access(&mut self.shared.gap_timers.lock())
    }

    /// Returns the errors of consumers and producers, with their number of occurrences.
    pub(crate) fn notes(&self) -> Vec<(String, u64)> {
        let notes = self.shared.notes.lock();
        notes
            .iter()
            .map(|(note, times)| (note.clone(), *times))
            .collect()
    }

    /// Runs an admin request with a timeout of five seconds.
    ///
    /// # Errors
    /// Returns the error of the request, or an error if it times out.
    pub(crate) fn call_admin<T, F>(&self, call: impl FnOnce(Admin) -> F) -> Result<T>
    where
        F: Future<Output = quipu_client::Result<T>>,
    {
        let call = call(self.admin.clone());
        let bounded = async { timeout(Duration::from_secs(5), call).await };
        let answer = self.runtime.block_on(bounded);
        Ok(answer.context("no response within 5 s")??)
    }

    /// Starts a task with an admin client on the runtime of the load.
    pub(crate) fn spawn_admin(
        &self,
        work: impl FnOnce(Admin) -> AdminTask,
    ) -> tokio::task::JoinHandle<u32> {
        self.runtime.spawn(work(self.admin.clone()))
    }

    /// Fetches a group's committed offsets repeatedly until `take` returns `false`. Passes them as
    /// (partition, offset) pairs.
    pub(crate) fn watch_group_offsets(
        &self,
        group: String,
        every: Duration,
        mut take: impl FnMut(&[(u32, u64)]) -> bool + Send + 'static,
    ) {
        let (admin, shared) = (self.admin.clone(), Arc::clone(&self.shared));
        self.runtime.spawn(async move {
            loop {
                match admin.list_group_offsets(&group).await {
                    Ok(offsets) => {
                        let offsets = offsets.iter().map(|o| (o.partition, o.offset.get()));
                        if !take(&offsets.collect::<Vec<_>>()) {
                            return;
                        }
                    }
                    Err(error) => shared.note(format!("fetching a group's offsets: {error:#}")),
                }
                sleep(every).await;
            }
        });
    }

    /// Waits for a task.
    ///
    /// # Errors
    /// Returns an error if the task panicked.
    pub(crate) fn wait_for(&self, work: tokio::task::JoinHandle<u32>) -> Result<u32> {
        Ok(self.runtime.block_on(work)?)
    }

    /// Stops the producers and waits until every record is acknowledged or has failed.
    ///
    /// # Errors
    /// Returns an error if this takes longer than the maximum delivery time.
    pub(crate) fn drain(&mut self) -> Result<()> {
        self.shared.producing.store(false, Ordering::Relaxed);
        let producers = &mut self.producers;
        let all = async {
            while let Some(ended) = producers.join_next().await {
                ended??;
            }
            anyhow::Ok(())
        };
        let bounded = async { timeout(Duration::from_secs(180), all).await };
        let drained = self.runtime.block_on(bounded);
        drained.context("stuck: the producers did not finish within 180 s")?
    }

    /// Stops the consumers.
    pub(crate) fn stop_consuming(&mut self) {
        self.shared.consuming.store(false, Ordering::Relaxed);
        self.runtime.block_on(self.consumers.shutdown());
    }

    /// Reads the whole topic from its leaders and checks it. Returns the number of records.
    ///
    /// # Errors
    /// Returns an error if the topic can't be read.
    pub(crate) fn check(&self, reading: &str) -> Result<u64> {
        let mut history = self.shared.history.lock();
        let mut check = history.check(reading);
        let mut count = 0;
        for partition in 0..self.shared.plan.partitions {
            self.runtime.block_on(async {
                let mut consumer = self.client.consumer(ConsumerConfig::default());
                let whole = Assignment::new(TOPIC, partition, StartOffset::Earliest)
                    .until(EndOffset::Latest);
                consumer.assign([whole]).await?;
                loop {
                    let chunk = timeout(READ_TIMEOUT, consumer.next_batch()).await;
                    let chunk = chunk.with_context(|| format!("stuck: reading {partition}"))?;
                    let Some(chunk) = chunk else {
                        return anyhow::Ok(());
                    };
                    for record in chunk?.records {
                        count += 1;
                        let value = record.value.unwrap_or_default();
                        check.record(partition, record.offset.get(), &value);
                    }
                }
            })?;
        }
        check.finish();
        Ok(count)
    }
}

/// Creates the topic. Retries because a cluster that has just started may reject the request.
pub(crate) async fn create(admin: &Admin, topic: NewTopic) -> Result<()> {
    let deadline = Instant::now() + READ_TIMEOUT;
    loop {
        match admin.create_topic(topic.clone()).await {
            Err(error) if error.is_retryable() && Instant::now() < deadline => {
                println!("creating the topic: {error}");
                sleep(Duration::from_millis(500)).await;
            }
            created => return Ok(created.map(drop)?),
        }
    }
}

/// A task that runs next to the load. It returns the number of its rejected requests.
pub(crate) type AdminTask = futures::future::BoxFuture<'static, u32>;

/// Returns the configuration of a producer. Half of the producers have a short delivery timeout,
/// because records that time out must not be duplicated or reordered either.
fn producer_config(number: u16) -> ProducerConfig {
    let mut config = ProducerConfig::default();
    if number % 2 == 1 {
        config.delivery_timeout = Duration::from_secs(8);
    }
    config
}

async fn produce(shared: Arc<Shared>, producer: Producer, number: u16) -> Result<()> {
    let plan = &shared.plan;
    let open: Vec<_> = (0..plan.partitions)
        .map(|_| Arc::new(AtomicU32::new(0)))
        .collect();
    let mut ticks = tokio::time::interval(SEND_INTERVAL);
    let mut sent = 0;
    let began = Instant::now();
    while shared.producing.load(Ordering::Relaxed) {
        ticks.tick().await;
        let due = (began.elapsed().as_secs_f64() * f64::from(plan.rate)) as u64;
        // After a delay of this task, limit the number of records that are sent at once.
        let now = (due.saturating_sub(sent)).min(u64::from(plan.rate / 10).max(1));
        for turn in 0..now {
            let key = format!("{number}-{}", (sent + turn) % u64::from(KEYS));
            let partition = partition_for_key(key.as_bytes(), plan.partitions);
            let open = &open[partition as usize];
            if open.load(Ordering::Relaxed) < MAX_UNACKNOWLEDGED {
                send(&shared, &producer, number, key.as_bytes(), open).await;
            }
        }
        sent = due;
    }
    // All failures are already recorded.
    let _ = producer.close().await;
    // Separate tasks pass the results from the producer to the history.
    let all_recorded = async {
        while open.iter().any(|open| open.load(Ordering::Acquire) > 0) {
            sleep(SEND_INTERVAL).await;
        }
    };
    timeout(Duration::from_secs(10), all_recorded)
        .await
        .context("a delivery did not complete although its producer is closed")
}

async fn send(
    shared: &Arc<Shared>,
    producer: &Producer,
    number: u16,
    key: &[u8],
    open: &Arc<AtomicU32>,
) {
    let sent = shared.history.lock().send(number);
    let value = sent.value(shared.plan.value_bytes);
    let is_delayed = shared.plan.delays && rand::random_ratio(1, 10);
    let time = is_delayed.then(|| (now_ms() + rand::random_range(0..MAX_DELAY_MS)).to_string());
    let header = time
        .as_ref()
        .map(|time| (headers::DELIVER_AT, Some(time.as_bytes())));
    let record = Record::new(TOPIC)
        .key(key)
        .value(&value)
        .headers(header.as_slice());
    match producer.enqueue(record).await {
        Ok(delivery) => {
            open.fetch_add(1, Ordering::Relaxed);
            let (shared, open) = (Arc::clone(shared), Arc::clone(open));
            tokio::spawn(async move {
                record_outcome(&shared, sent, delivery.await);
                open.fetch_sub(1, Ordering::Release);
            });
        }
        Err(error) => record_outcome(shared, sent, Err(error)),
    }
}

fn record_outcome(
    shared: &Shared,
    sent: RecordId,
    outcome: quipu_client::Result<quipu_client::RecordMetadata>,
) {
    match outcome {
        Ok(stored) => {
            let offset = stored.offset.map(Offset::get);
            shared
                .history
                .lock()
                .acknowledged(stored.partition, offset, sent);
            shared
                .gap_timers
                .lock()
                .record_activity(sent.producer, stored.partition);
        }
        Err(error) => {
            let definite = error.outcome() == Outcome::Definite;
            shared.history.lock().failed(sent, definite);
            shared.note(format!(
                "not acknowledged: {:?}, {:?}",
                error.kind(),
                error.outcome()
            ));
        }
    }
}

/// Reads every partition from the start and continues with new records.
async fn follow(shared: Arc<Shared>) {
    let mut next = vec![0; shared.plan.partitions as usize];
    while shared.consuming.load(Ordering::Relaxed) {
        if let Err(error) = follow_from(&shared, &mut next).await {
            shared.note(format!("a following consumer failed: {error:#}"));
            sleep(Duration::from_millis(200)).await;
        }
    }
}

async fn follow_from(shared: &Shared, next: &mut [u64]) -> Result<()> {
    let client = Client::connect(shared.plan.client(1)).await?;
    let mut consumer = client.consumer(ConsumerConfig::default());
    let all = (0..).zip(next.iter().copied());
    let all = all.map(|(partition, next)| {
        Assignment::new(TOPIC, partition, StartOffset::Offset(Offset::new(next)))
    });
    let all: Vec<_> = all.collect();
    consumer.assign(all).await?;
    read(shared, &mut consumer, next).await
}

async fn read(shared: &Shared, consumer: &mut Consumer, next: &mut [u64]) -> Result<()> {
    while let Some(chunk) = consumer.next_batch().await {
        let chunk = chunk?;
        let next = &mut next[chunk.partition as usize];
        let mut history = shared.history.lock();
        for record in chunk.records {
            let offset = record.offset.get();
            let value = record.value.unwrap_or_default();
            history.read(chunk.partition, *next, offset, &value);
            *next = offset + 1;
        }
    }
    Ok(())
}

/// Repeatedly reads random ranges of known records. Every later leader must return the same
/// records.
async fn read_ranges(shared: Arc<Shared>) {
    while shared.consuming.load(Ordering::Relaxed) {
        sleep(Duration::from_millis(250)).await;
        match timeout(READ_TIMEOUT, read_range(&shared)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => shared.note(format!("a range consumer failed: {error:#}")),
            Err(_) => shared.note(format!(
                "a range consumer received nothing for {READ_TIMEOUT:?}"
            )),
        }
    }
}

async fn read_range(shared: &Shared) -> Result<()> {
    let partition = rand::random_range(0..shared.plan.partitions);
    let known = shared.history.lock().known(partition);
    if known == 0 {
        return Ok(());
    }
    let from = rand::random_range(0..known);
    let to = known.min(from + MAX_RANGE_RECORDS);
    let client = Client::connect(shared.plan.client(2)).await?;
    let mut consumer = client.consumer(ConsumerConfig::default());
    let start = StartOffset::Offset(Offset::new(from));
    let range = Assignment::new(TOPIC, partition, start).until(EndOffset::Offset(Offset::new(to)));
    consumer.assign([range]).await?;
    let mut next = vec![from; shared.plan.partitions as usize];
    read(shared, &mut consumer, &mut next).await?;
    let reached = next[partition as usize];
    ensure!(
        reached >= to,
        "it ended at {reached} instead of reading {from} to {to}"
    );
    Ok(())
}
