//! Members of a group that come and go, with slow, failing and concurrent handlers.

use std::collections::HashMap;

use futures::future::join_all;
use parking_lot::Mutex;
use quipu_client::{
    ConsumerRecord, GroupConfig, GroupConsumer, RebalanceListener, StartOffset, TopicPartition,
};
use tokio::{task::JoinSet, time::Instant};

use super::*;
use crate::fake::ProduceBehavior;

#[test]
fn no_commit_passes_unfinished_work() {
    for_each_seed(0..12, async |mut dice| {
        let broker = Broker::start(PARTITIONS as usize, |_| ProduceBehavior::Normal);
        fill(&broker, 10).await;
        let group = Arc::new(Group {
            broker: Arc::clone(&broker),
            start: dice.pick(&[StartOffset::Earliest, StartOffset::Latest]),
            first_due: Mutex::default(),
            finished: Mutex::default(),
        });
        let members: Vec<_> = (0..=dice.below(3))
            .map(|_| group.run_member(dice.fork()))
            .collect();
        let input = async {
            for _ in 0..8 {
                sleep(Duration::from_secs(5)).await;
                fill(&broker, 4).await;
            }
        };
        with_faults(&broker, dice, async {
            tokio::join!(join_all(members), input)
        })
        .await;
        group.finish_the_rest().await;
        group.check();
    });
}

struct Group {
    broker: Arc<Broker>,
    start: StartOffset,
    /// The offset from which the group must process each partition.
    first_due: Mutex<HashMap<u32, u64>>,
    /// When each record was first finished.
    finished: Mutex<HashMap<(u32, u64), Instant>>,
}

impl RebalanceListener for Group {
    fn on_partitions_assigned(&self, partitions: &[TopicPartition]) {
        for (_, partition) in partitions {
            let first = || match self.start {
                StartOffset::Latest => self.end(*partition),
                _ => 0,
            };
            self.first_due
                .lock()
                .entry(*partition)
                .or_insert_with(first);
        }
    }
}

impl Group {
    fn end(&self, partition: u32) -> u64 {
        self.broker.records(TOPIC, partition).len() as u64
    }

    fn config(self: &Arc<Self>) -> GroupConfig {
        GroupConfig {
            start: self.start,
            listener: Some(Arc::clone(self) as _),
            ..GroupConfig::new("g", TOPIC)
        }
    }

    async fn run_member(self: &Arc<Self>, mut dice: Dice) {
        for _restart in 0..3 {
            let program = dice.below(4);
            let config = GroupConfig {
                // Only the programs with a tracker can commit automatically.
                auto_commit_interval: Some(dice.millis(&[100, 1000, 20_000]))
                    .filter(|_| program >= 2 && !dice.one_in(4)),
                max_poll_interval: dice.millis(&[3000, 300_000]),
                rebalance_timeout: dice.millis(&[2000, 300_000]),
                consumer: dice.consumer_config(),
                ..self.config()
            };
            let mut consumer = self.broker.client().group_consumer(config).unwrap();
            let until = Instant::now() + dice.millis(&[500, 8000, 25_000]);
            match program {
                0 => self.one_by_one(&mut consumer, until, dice.fork()).await,
                1 => self.with_marks(&mut consumer, until, dice.fork()).await,
                _ => self.concurrently(&mut consumer, until, dice.fork()).await,
            }
            // The member crashes, gives up on its `close`, or waits for it.
            if !dice.one_in(3) {
                let _ = timeout(
                    dice.millis(&[0, 1 << 30]),
                    within(CALL_TIMEOUT, consumer.close()),
                )
                .await;
            }
            sleep(dice.millis(&[0, 6000])).await;
        }
    }

    /// Has no tracker, and returns to each record that has failed.
    async fn one_by_one(&self, consumer: &mut GroupConsumer, until: Instant, mut dice: Dice) {
        while Instant::now() < until {
            if let Ok(record) = timeout(dice.millis(&[0, 2000]), consumer.recv()).await {
                let record = record.unwrap().unwrap();
                if !self.handle(&record, dice.fork()).await {
                    let again = StartOffset::Offset(record.offset);
                    consumer.seek(TOPIC, record.partition, again).await.unwrap();
                }
            }
            maybe_commit(consumer, &mut dice).await;
        }
    }

    /// Collects records of all partitions before it handles them, and stops at a failure.
    async fn with_marks(&self, consumer: &mut GroupConsumer, until: Instant, mut dice: Dice) {
        let mut collected: Vec<ConsumerRecord> = Vec::new();
        while Instant::now() < until {
            if let Ok(record) = timeout(dice.millis(&[0, 2000]), consumer.recv()).await {
                let record = record.unwrap().unwrap();
                let first = collected.iter().find(|it| it.partition == record.partition);
                consumer.mark_processed(TOPIC, record.partition, first.unwrap_or(&record).offset);
                collected.push(record);
            }
            if dice.one_in(10) {
                for record in collected.drain(..) {
                    if !self.handle(&record, dice.fork()).await {
                        return;
                    }
                    consumer.mark_processed(TOPIC, record.partition, record.offset.plus(1));
                }
            }
            maybe_commit(consumer, &mut dice).await;
        }
    }

    /// Leaves failed records unfinished, and cancels the running handlers at its end.
    async fn concurrently(
        self: &Arc<Self>,
        consumer: &mut GroupConsumer,
        until: Instant,
        mut dice: Dice,
    ) {
        let (tracker, mut handlers) = (consumer.tracker(), JoinSet::new());
        while Instant::now() < until {
            let is_batch = dice.one_in(2);
            let records = timeout(dice.millis(&[0, 2000]), async {
                match is_batch {
                    true => consumer
                        .next_batch()
                        .await
                        .unwrap()
                        .unwrap()
                        .into_records()
                        .collect(),
                    false => vec![consumer.recv().await.unwrap().unwrap()],
                }
            });
            for record in records.await.unwrap_or_default() {
                let (group, tracker, dice) = (Arc::clone(self), tracker.clone(), dice.fork());
                handlers.spawn(async move {
                    if group.handle(&record, dice).await {
                        tracker.finish(&record);
                    }
                });
            }
            maybe_commit(consumer, &mut dice).await;
        }
    }

    /// Returns whether the handler has succeeded.
    async fn handle(&self, record: &ConsumerRecord, mut dice: Dice) -> bool {
        let time = match dice.one_in(12) {
            true => dice.millis(&[2000, 6000]),
            false => dice.millis(&[0, 1, 100]),
        };
        sleep(time).await;
        let succeeds = !dice.one_in(15);
        if succeeds {
            self.finish(record);
        }
        succeeds
    }

    fn finish(&self, record: &ConsumerRecord) {
        let id = (record.partition, record.offset.get());
        self.finished.lock().entry(id).or_insert_with(Instant::now);
    }

    async fn finish_the_rest(self: &Arc<Self>) {
        let mut consumer = self.broker.client().group_consumer(self.config()).unwrap();
        let tracker = consumer.tracker();
        // The sessions of crashed members end within this time.
        while let Ok(record) = timeout(Duration::from_secs(25), consumer.recv()).await {
            let record = record.unwrap().unwrap();
            self.finish(&record);
            tracker.finish(&record);
        }
        consumer.close().await.unwrap();
    }

    fn check(&self) {
        let (commits, finished) = (self.broker.commits(), self.finished.lock());
        for &(at, partition, next) in &commits {
            for offset in self.first_due.lock()[&partition]..next {
                assert!(
                    finished
                        .get(&(partition, offset))
                        .is_some_and(|it| *it <= at),
                    "partition {partition} committed {next} before {offset} was finished"
                );
            }
        }
        for partition in 0..PARTITIONS {
            let last = commits.iter().rfind(|it| it.1 == partition);
            assert_eq!(last.map(|it| it.2), Some(self.end(partition)));
        }
    }
}

/// A commit may fail or be cancelled.
async fn maybe_commit(consumer: &mut GroupConsumer, dice: &mut Dice) {
    if dice.one_in(6) {
        let _ = timeout(
            dice.millis(&[0, 1 << 30]),
            within(CALL_TIMEOUT, consumer.commit()),
        )
        .await;
    }
}
