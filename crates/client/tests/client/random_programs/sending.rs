//! Programs that send records, and drop or cancel much of what they start.

use std::collections::BTreeSet;

use quipu_client::{
    Acks, Compression, DeliveryFuture, ErrorReason, Outcome, Producer, RecordMetadata, Result,
    TimestampMs,
};

use super::*;
use crate::fake::ProduceBehavior;

#[test]
fn each_record_is_stored_or_reported_as_failed() {
    for_each_seed(0..24, async |mut dice| {
        let mut script = dice.fork();
        let broker = Broker::start(PARTITIONS as usize, move |_| behavior(&mut script));
        let mut program = Program {
            broker: Arc::clone(&broker),
            config: config(&mut dice),
            dice: dice.fork(),
            sizes: Vec::new(),
            unreported: BTreeSet::new(),
            held: Vec::new(),
            results: Vec::new(),
        };
        with_faults(&broker, dice, program.run()).await;
        broker.append_late_requests();
        program.check_results();
    });
}

pub(super) fn behavior(dice: &mut Dice) -> ProduceBehavior {
    match dice.below(60) {
        0 => ProduceBehavior::DisconnectBeforeAppend,
        1 => ProduceBehavior::DisconnectAfterAppend,
        2 => ProduceBehavior::AppendWithoutResponse,
        3 => ProduceBehavior::AppendLate,
        4 => ProduceBehavior::Refused(ErrorReason::NotLeader, true),
        5 => ProduceBehavior::Refused(ErrorReason::InvalidBatch, false),
        6 => ProduceBehavior::Throttled(dice.millis(&[10, 1000])),
        7..10 => ProduceBehavior::Delayed(dice.millis(&[10, 1000])),
        _ => ProduceBehavior::Normal,
    }
}

fn config(dice: &mut Dice) -> ProducerConfig {
    let batch_bytes = dice.pick(&[1024, 4096, 1 << 20]);
    ProducerConfig {
        acks: dice.pick(&[Acks::All, Acks::Leader]),
        compression: dice.pick(&[Compression::None, Compression::None, Compression::Lz4]),
        linger: dice.millis(&[0, 5, 1000]),
        batch_bytes,
        buffer_bytes: batch_bytes * dice.pick(&[1, 4, 64]),
        max_in_flight: dice.pick(&[1, 2, 5]),
        idempotent: !dice.one_in(4),
        delivery_timeout: dice.millis(&[2000, 15_000, 120_000]),
        request_timeout: dice.millis(&[500, 5000]),
        ..ProducerConfig::default()
    }
}

/// A record has its number as its timestamp.
struct Program {
    broker: Arc<Broker>,
    config: ProducerConfig,
    dice: Dice,
    sizes: Vec<usize>,
    /// The records for which the next flush speaks.
    unreported: BTreeSet<usize>,
    held: Vec<(usize, DeliveryFuture)>,
    results: Vec<(usize, Result<RecordMetadata>)>,
}

impl Program {
    /// A call can wait for the topic, and then for the records in the buffer.
    fn limit(&self) -> Duration {
        2 * self.config.delivery_timeout + Duration::from_secs(1)
    }

    async fn run(&mut self) {
        let client = self.broker.client();
        for _restart in 0..2 {
            let Ok(producer) = within(self.limit(), client.producer(self.config.clone())).await
            else {
                continue;
            };
            for _ in 0..120 {
                // Some steps are cancelled.
                let patience = self.dice.millis(&[0, 20, 1 << 30, 1 << 30]);
                let _ = timeout(patience, within(self.limit(), self.step(&producer))).await;
            }
            self.on_flushed(within(self.limit(), producer.close()).await);
            for (number, delivery) in self.held.drain(..) {
                self.results
                    .push((number, within(Duration::ZERO, delivery).await));
            }
            assert_eq!(producer.statistics().buffered_bytes, 0);
        }
    }

    async fn step(&mut self, producer: &Producer) {
        match self.dice.below(30) {
            0 => self.on_flushed(producer.flush().await),
            1 => sleep(self.dice.millis(&[10, 3000])).await,
            2 => {
                if let Some((number, delivery)) = self.held.pop() {
                    self.results.push((number, delivery.await));
                    self.unreported.remove(&number);
                }
            }
            3..10 => drop(self.held.pop()),
            _ => self.enqueue(producer).await,
        }
    }

    async fn enqueue(&mut self, producer: &Producer) {
        let size = match self.dice.one_in(50) {
            true => 3000,
            false => self.dice.pick(&[0, 100, 400]),
        };
        let number = self.sizes.len();
        self.sizes.push(size);
        let record = Record::new(TOPIC)
            .value(vec![b'x'; size])
            .timestamp(TimestampMs::new(number as i64));
        let record = match self.dice.one_in(2) {
            true => record.key(number.to_string()),
            false => record,
        };
        // A record that is refused here, or whose call is cancelled, has no result.
        if let Ok(delivery) = producer.enqueue(record).await {
            self.unreported.insert(number);
            self.held.push((number, delivery));
        }
    }

    /// Returns the numbers of the records in each partition.
    fn stored(&self) -> Vec<Vec<usize>> {
        let numbers = |partition| {
            let records = self.broker.records(TOPIC, partition).into_iter();
            records.map(|it| it.timestamp.get() as usize).collect()
        };
        (0..PARTITIONS).map(numbers).collect()
    }

    fn on_flushed(&mut self, result: Result<()>) {
        let stored = self.stored().concat();
        for number in std::mem::take(&mut self.unreported) {
            assert!(
                result.is_err() || stored.contains(&number),
                "record {number} was lost in silence"
            );
        }
    }

    fn check_results(&self) {
        let stored = self.stored();
        let all = stored.concat();
        let mut last_acknowledged = [None; PARTITIONS as usize];
        let mut results: Vec<_> = self.results.iter().collect();
        results.sort_by_key(|it| it.0);
        for (number, result) in results {
            match result {
                Ok(sent) => {
                    let partition = sent.partition as usize;
                    let at = stored[partition].iter().position(|it| it == number);
                    assert!(at.is_some(), "acknowledged record {number} is missing");
                    if let Some(offset) = sent.offset {
                        assert_eq!(stored[partition][offset.get() as usize], *number);
                    }
                    let before = std::mem::replace(&mut last_acknowledged[partition], at);
                    assert!(
                        before < at || !self.config.idempotent,
                        "record {number} has overtaken another"
                    );
                }
                Err(error) => {
                    let is_wrong = match error.outcome() {
                        Outcome::Definite if all.contains(number) => true,
                        _ => {
                            error.is(ErrorReason::BatchTooLarge)
                                && self.sizes[*number] < MIN_BATCH_LIMIT
                        }
                    };
                    assert!(!is_wrong, "record {number} has a wrong error: {error}");
                }
            }
        }
        if self.config.idempotent {
            assert_eq!(
                BTreeSet::from_iter(&all).len(),
                all.len(),
                "duplicates: {stored:?}"
            );
        }
    }
}
