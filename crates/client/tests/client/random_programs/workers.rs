//! Workers that come and go, with slow and failing handlers.

use std::collections::BTreeSet;

use futures::{TryFutureExt, future::join_all};
use parking_lot::Mutex;
use quipu_client::{
    Failure, NewTopic, OwnedRecord, ProcessingOrder, RejectedOutput, Result, TransformConfig, Work,
    Worker, WorkerConfig, dead_letter_topic,
};

use super::*;
use crate::fake::ProduceBehavior;

const RECORDS: u32 = 36;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);

/// The input of the workers, and their handler. Each record has its number as its value.
struct Job {
    broker: Arc<Broker>,
    dice: Mutex<Dice>,
    succeeded: Mutex<BTreeSet<u32>>,
}

fn number(value: Option<&[u8]>) -> u32 {
    str::from_utf8(value.unwrap()).unwrap().parse().unwrap()
}

impl Job {
    async fn new(dice: Dice) -> Arc<Self> {
        let broker = Broker::start(PARTITIONS as usize, |_| ProduceBehavior::Normal);
        let producer = broker
            .client()
            .producer(ProducerConfig::default())
            .await
            .unwrap();
        for number in 0..RECORDS {
            let record = Record::new(TOPIC).key((number % 9).to_string());
            drop(
                producer
                    .enqueue(record.value(number.to_string()))
                    .await
                    .unwrap(),
            );
        }
        producer.close().await.unwrap();
        Arc::new(Self {
            broker,
            dice: Mutex::new(dice),
            succeeded: Mutex::default(),
        })
    }

    fn fork(&self) -> Dice {
        self.dice.lock().fork()
    }

    async fn handle(self: Arc<Self>, work: Arc<Work>) -> Result<u32, Failure> {
        let (mut dice, number) = (self.fork(), number(work.record.value.as_deref()));
        sleep(dice.millis(&[0, 1, 100, 1500])).await;
        match dice.below(20) {
            0 => std::future::pending().await,
            1 => Err(Failure::permanent(number)),
            2 | 3 => Err(Failure::transient("not yet")),
            _ => {
                self.succeeded.lock().insert(number);
                Ok(number)
            }
        }
    }

    /// Restarts some workers under faults. A last one then runs until `is_done`.
    async fn run(
        &self,
        start: impl AsyncFn(u32, Dice) -> Result<Worker>,
        is_done: impl Fn() -> bool,
    ) {
        let restart = async |index| {
            let mut dice = self.fork();
            for _ in 0..3 {
                let started = within(CALL_TIMEOUT, start(index, dice.fork())).await;
                sleep(dice.millis(&[200, 3000, 10_000])).await;
                // The worker crashes, gives up on its `close`, or waits for it.
                if let Ok(worker) = started
                    && !dice.one_in(3)
                {
                    let closing = within(CALL_TIMEOUT, worker.close());
                    let _ = timeout(dice.millis(&[20, 1 << 30]), closing).await;
                }
            }
        };
        let workers = join_all((0..=self.fork().below(3)).map(|index| restart(index + 1)));
        with_coordinator_faults(&self.broker, self.fork(), workers).await;
        self.broker.set_max_batch_bytes(2000);
        let mut last = start(1, self.fork()).await.unwrap();
        let finishing = async {
            while !is_done() {
                let ended = timeout(Duration::from_secs(5), last.wait()).await;
                assert!(ended.is_err(), "the worker has stopped: {ended:?}");
                // The transaction of a crashed worker would hold back its offsets.
                if self.fork().one_in(10) {
                    self.broker.expire_transactions();
                }
            }
        };
        timeout(Duration::from_secs(1800), finishing)
            .await
            .expect("records are missing");
        within(CALL_TIMEOUT, last.close()).await.unwrap();
    }
}

#[test]
fn worker_finishes_each_message_or_rejects_it() {
    for_each_seed(0..8, async |mut dice| {
        let job = Job::new(dice.fork()).await;
        let order = dice.pick(&[
            ProcessingOrder::Key,
            ProcessingOrder::Partition,
            ProcessingOrder::None,
        ]);
        let start = async |_: u32, mut dice: Dice| {
            let mut config = WorkerConfig::new("g", TOPIC);
            config.order = order;
            config.concurrency = dice.pick(&[1, 3, 64]);
            config.attempt_timeout = ATTEMPT_TIMEOUT;
            config.lock_duration = dice.millis(&[2000, 10_000]);
            config.drain_timeout = dice.millis(&[100, 30_000]);
            // Only a permanent failure makes a dead letter, and its cause names the record.
            config.retry_delays = vec![Duration::from_millis(200); WorkerConfig::MAX_RETRIES];
            let own = Arc::clone(&job);
            let handler = move |work: Arc<Work>| Arc::clone(&own).handle(work).map_ok(drop);
            Worker::start(&job.broker.client(), config, handler).await
        };
        let is_done = || {
            let queue = job.broker.queue();
            queue.accepted + queue.dead.len() == RECORDS as usize
        };
        job.run(start, is_done).await;
        let mut ended = job.succeeded.lock().clone();
        ended.extend(
            job.broker
                .queue()
                .dead
                .iter()
                .map(|it| it.0.parse::<u32>().unwrap()),
        );
        assert_eq!(ended, BTreeSet::from_iter(0..RECORDS));
    });
}

#[test]
fn transform_stores_one_output_or_dead_letter_for_each_input() {
    for_each_seed(0..6, async |dice| {
        let job = Job::new(dice).await;
        let topics = ["out".to_owned(), dead_letter_topic(TOPIC, "g").unwrap()];
        let admin = job.broker.client().admin();
        for topic in &topics {
            admin
                .create_topic(NewTopic::new(topic).partitions(2))
                .await
                .unwrap();
        }
        let start = async |index: u32, mut dice: Dice| {
            let mut config = TransformConfig::new("g", TOPIC, format!("id-{index}"));
            config.commit_interval = dice.millis(&[100, 2000]);
            config.commit_bytes = dice.pick(&[1, 1 << 20]);
            config.attempt_timeout = ATTEMPT_TIMEOUT;
            let own = Arc::clone(&job);
            let handler = move |work: Arc<Work>| Arc::clone(&own).handle(work).map_ok(output);
            let on_rejected = RejectedOutput::DeadLetter;
            Worker::transform_with(&job.broker.client(), config, on_rejected, handler).await
        };
        let stored = || {
            let records = topics
                .iter()
                .flat_map(|it| job.broker.committed_records(it));
            let mut numbers: Vec<_> = records.map(|it| number(it.value.as_deref())).collect();
            numbers.sort_unstable();
            numbers
        };
        job.run(start, || stored().len() >= RECORDS as usize).await;
        assert_eq!(stored(), Vec::from_iter(0..RECORDS));
    });
}

/// Some outputs exceed the lower limits of the topic.
fn output(number: u32) -> Vec<OwnedRecord> {
    let width = if number % 16 == 7 { 3000 } else { 200 };
    vec![OwnedRecord::new("out").value(format!("{number:0width$}"))]
}
