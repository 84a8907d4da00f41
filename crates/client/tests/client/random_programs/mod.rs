//! Runs random programs on the client, against a fake broker with faults, in virtual time.
//!
//! A seed fixes the settings, the calls and the faults. The jitter of the client's retries is not
//! seeded, so a failure can need several runs. `QUIPU_PROGRAMS=100..200` selects the seeds.

mod members;
mod reading;
mod sending;
mod transactions;
mod workers;

use std::{ops::Range, sync::Arc, time::Duration};

use quipu_client::{ConsumerConfig, ProducerConfig, Record};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    runtime::Builder,
    time::{sleep, timeout},
};

use crate::fake::{Broker, TOPIC};

const PARTITIONS: u32 = 3;
/// The smallest limit that the topic gets.
const MIN_BATCH_LIMIT: usize = 600;
/// The limit for a call that waits for several requests. A commit, for example, can wait for an
/// automatic one and for those of revoked partitions.
const CALL_TIMEOUT: Duration = Duration::from_secs(150);

struct Dice(StdRng);

impl Dice {
    /// Returns dice for another task, whose throws do not depend on the order of the tasks.
    fn fork(&mut self) -> Self {
        Self(StdRng::from_rng(&mut self.0))
    }

    fn below(&mut self, end: u32) -> u32 {
        self.0.random_range(0..end)
    }

    fn one_in(&mut self, count: u32) -> bool {
        self.below(count) == 0
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.0.random_range(0..choices.len())]
    }

    fn millis(&mut self, choices: &[u64]) -> Duration {
        Duration::from_millis(self.pick(choices))
    }

    fn consumer_config(&mut self) -> ConsumerConfig {
        ConsumerConfig {
            prefetch: self.pick(&[1, 2, 8]),
            retry_backoff_max: self.millis(&[1000, 4000]),
            ..ConsumerConfig::default()
        }
    }
}

fn for_each_seed(default: Range<u64>, program: impl AsyncFn(Dice)) {
    let seeds = std::env::var("QUIPU_PROGRAMS").map_or(default, |text| {
        let (first, end) = text.split_once("..").unwrap();
        first.parse().unwrap()..end.parse().unwrap()
    });
    for seed in seeds {
        println!("QUIPU_PROGRAMS={seed}..{}", seed + 1);
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build();
        runtime
            .unwrap()
            .block_on(program(Dice(StdRng::seed_from_u64(seed))));
    }
}

/// Runs `program` while the broker has faults, and repairs the broker afterwards.
async fn with_faults<T>(broker: &Broker, mut dice: Dice, program: impl Future<Output = T>) -> T {
    let faults = async {
        loop {
            sleep(dice.millis(&[3, 200, 2000, 10_000])).await;
            match dice.below(5) {
                0 => broker.fence_members(),
                1 => broker.break_lookups(dice.below(5)),
                2 => broker.set_max_batch_bytes(dice.pick(&[MIN_BATCH_LIMIT, 2000, 1 << 20])),
                _ => {
                    broker.crash();
                    sleep(dice.millis(&[0, 0, 50, 50, 3000, 3000, 20_000, 70_000])).await;
                    broker.set_down(false);
                }
            }
        }
    };
    let result = tokio::select! {
        result = program => result,
        never = faults => never,
    };
    broker.set_down(false);
    result
}

/// Like [`with_faults`], and transactions also expire, or learn late of their end.
async fn with_coordinator_faults<T>(
    broker: &Broker,
    mut dice: Dice,
    program: impl Future<Output = T>,
) -> T {
    let program = with_faults(broker, dice.fork(), program);
    let faults = async {
        loop {
            broker.delay_decisions(dice.millis(&[0, 50, 50, 1000, 40_000]));
            sleep(dice.millis(&[200, 2000])).await;
            if dice.one_in(5) {
                broker.expire_transactions();
            }
        }
    };
    let result = tokio::select! {
        result = program => result,
        never = faults => never,
    };
    broker.delay_decisions(Duration::ZERO);
    broker.break_lookups(0);
    broker.expire_transactions();
    result
}

/// Fails if a call takes longer than its settings allow.
async fn within<T>(limit: Duration, call: impl Future<Output = T>) -> T {
    timeout(limit, call)
        .await
        .expect("a call has exceeded its limit")
}

/// Adds records to each partition, and outlasts all faults.
async fn fill(broker: &Arc<Broker>, records: u32) {
    let config = ProducerConfig {
        batch_bytes: 1024,
        delivery_timeout: Duration::MAX,
        ..ProducerConfig::default()
    };
    let producer = broker.client().producer(config).await.unwrap();
    for number in 0..records * PARTITIONS {
        let record = Record::new(TOPIC)
            .partition(number % PARTITIONS)
            .value([b'x'; 100]);
        drop(producer.enqueue(record).await.unwrap());
    }
    producer.close().await.unwrap();
}
