//! The Rust copiers. Each runs in its own process, reports the stages of its transactions on
//! standard output, and exits at a fatal error. `java/Copier.java` repeats the constants.

use std::{env, sync::Arc, time::Duration};

use anyhow::{Context, Result, bail};
use futures::{FutureExt, future::join_all};
use quipu_client::{
    Client, ConsumerRecord, GroupConfig, GroupConsumer, OutputRecord, Record, Transaction,
    TransactionError, TransactionalProducerConfig, TransformConfig, Work, Worker,
};
use tokio::{runtime::Builder, time::sleep};

use super::{OUTPUT, OUTPUT_PARTITIONS, history::UNNAMED};
use crate::load::TOPIC;

/// The environment variable that makes this program a copier.
pub(crate) const IS_COPIER: &str = "QUIPU_CHAOS_COPIER";
/// The group whose copiers use [`Worker::transform`].
pub(super) const WORKER_GROUP: &str = "worker";
/// A transaction survives the failover of a node, but not a long fault of its copier.
pub(super) const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(4);
/// A copier aborts one of this many transactions on purpose.
pub(super) const TRANSACTIONS_PER_ABORT: u32 = 8;
/// The time for which a written transaction stays open.
pub(super) const OPEN_DURATION: Duration = Duration::from_millis(150);
/// The partitions of a failed copier move while its offsets are still pending.
const SESSION_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs the copier that the command line describes.
///
/// # Errors
/// Returns the fatal error.
pub(crate) fn run() -> Result<()> {
    let [_, brokers, group, id, process] = &env::args().collect::<Vec<_>>()[..] else {
        bail!("a copier needs the brokers, a group, a transactional id and a unique name");
    };
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let ended = runtime.block_on(async {
        let client = Client::connect(brokers.as_str()).await?;
        match group.as_str() {
            WORKER_GROUP => transform(&client, id).await,
            _ => copy(&client, group, id, process).await,
        }
    });
    ended.inspect_err(|error| println!("exits after {error}"))
}

/// Returns the partition and the value of an input's copy.
fn output(input: &ConsumerRecord, group: &str, transaction: &str) -> (u32, String) {
    let (partition, offset) = (input.partition, input.offset.get());
    let value = format!("{group} {partition} {offset} {transaction}");
    ((partition + offset as u32) % OUTPUT_PARTITIONS, value)
}

async fn transform(client: &Client, id: &str) -> Result<()> {
    let mut config = TransformConfig::new(WORKER_GROUP, TOPIC, id);
    config.group.session_timeout = SESSION_TIMEOUT;
    config.producer.transaction_timeout = TRANSACTION_TIMEOUT;
    config.commit_interval = OPEN_DURATION;
    let handler = |work: Arc<Work>| async move {
        let (partition, value) = output(&work.record, WORKER_GROUP, UNNAMED);
        Ok(vec![
            OutputRecord::new(OUTPUT).partition(partition).value(value),
        ])
    };
    let mut worker = Worker::transform(client, config, handler).await?;
    Ok(worker.wait().await?)
}

async fn copy(client: &Client, group: &str, id: &str, process: &str) -> Result<()> {
    let config = TransactionalProducerConfig {
        transaction_timeout: TRANSACTION_TIMEOUT,
        ..TransactionalProducerConfig::default()
    };
    let mut producer = client.transactional_producer(id, config).await?;
    let mut consumer = client.group_consumer(GroupConfig {
        auto_commit_interval: None,
        session_timeout: SESSION_TIMEOUT,
        ..GroupConfig::new(group, TOPIC)
    })?;
    let mut must_rewind = false;
    for number in 1.. {
        let transaction = producer.begin().await?;
        if must_rewind {
            consumer.rewind().await?;
        }
        let attempt = Attempt {
            group,
            name: format!("{process}.{number}"),
            inputs: receive(&mut consumer).await?,
            commits: number % TRANSACTIONS_PER_ABORT != 0,
        };
        let ended = attempt.run(transaction, &mut consumer).await;
        must_rewind = ended.is_err() || !attempt.commits;
        match ended {
            Ok(()) => {}
            Err(TransactionError::Aborted(error)) => {
                println!("aborts after {:?}", error.kind());
                attempt.report("aborted");
            }
            Err(TransactionError::Unknown(error)) => {
                println!("has no outcome after {:?}", error.kind())
            }
            Err(TransactionError::Fenced(error)) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Waits for a record, and returns it with all others that have arrived.
async fn receive(consumer: &mut GroupConsumer) -> Result<Vec<ConsumerRecord>> {
    let mut inputs = vec![consumer.recv().await.context("the consumer has ended")??];
    while let Some(input) = consumer.recv().now_or_never().flatten() {
        inputs.push(input?);
    }
    Ok(inputs)
}

/// The plan for one transaction.
struct Attempt<'a> {
    group: &'a str,
    name: String,
    inputs: Vec<ConsumerRecord>,
    commits: bool,
}

impl Attempt<'_> {
    fn report(&self, stage: &str) {
        println!("{stage} {} {}", self.name, self.inputs.len());
    }

    async fn run(
        &self,
        transaction: Transaction<'_>,
        consumer: &mut GroupConsumer,
    ) -> Result<(), TransactionError> {
        let mut deliveries = Vec::new();
        for input in &self.inputs {
            let (partition, value) = output(input, self.group, &self.name);
            let record = Record::new(OUTPUT).partition(partition).value(value);
            deliveries.push(transaction.enqueue(record).await?);
        }
        transaction.send_offsets(&consumer.positions()).await?;
        // If a delivery has failed, the commit must fail too.
        join_all(deliveries).await;
        self.report("open");
        sleep(OPEN_DURATION).await;
        if self.commits {
            self.report("committing");
            transaction.commit().await?;
            self.report("committed");
        } else {
            transaction.abort().await?;
            self.report("aborted");
        }
        Ok(())
    }
}
