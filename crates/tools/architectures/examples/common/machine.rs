//! Runs a state machine over a topic, and stores its output exactly once.
//!
//! The state is never stored. It is a function of the input, so a replay of the input restores it.
//! The output and the offsets of the input are committed in one transaction.

use std::{collections::HashMap, time::Duration};

use anyhow::{Context, Result, ensure};
use quipu_client::{
    Assignment, Client, ConsumerConfig, ConsumerRecord, EndOffset, GroupConfig, GroupPositions,
    Offset, Record, StartOffset, TransactionError, TransactionalProducer,
    TransactionalProducerConfig,
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;
use tokio::time::{Instant, timeout_at};

use super::{json::decode, trace};

const COMMIT_INTERVAL: Duration = Duration::from_millis(10);
const MAX_TRANSACTION_INPUTS: usize = 1000;

/// The state of one partition.
pub(crate) trait Machine: Default {
    type Input: DeserializeOwned;

    /// Processes one input. A replay must reach the same state, so this must not use clocks,
    /// random numbers or other systems.
    fn apply(&mut self, input: Self::Input, output: &mut Output);
}

/// The effects of a machine. They take place only if their transaction commits.
#[derive(Default)]
pub(crate) struct Output {
    records: Vec<Record<'static>>,
    notes: Vec<String>,
}

impl Output {
    pub(crate) fn send(&mut self, topic: &'static str, key: impl ToString, value: impl Serialize) {
        let record = Record::new(topic).key(key.to_string());
        self.records.push(record.value(json!(value).to_string()));
    }

    /// Adds a line to the trace.
    pub(crate) fn note(&mut self, text: String) {
        self.notes.push(text);
    }
}

/// Runs one machine for each partition of `topic`. `name` is the group and the transactional id.
pub(crate) async fn run<M: Machine>(client: &Client, name: &str, topic: &str) -> Result<()> {
    // This fences the previous process, and aborts its open transaction.
    let config = TransactionalProducerConfig::default();
    let mut producer = client.transactional_producer(name, config).await?;
    let mut consumer = client.group_consumer(GroupConfig {
        auto_commit_interval: None,
        // A restarted process takes over at once, instead of after the session timeout.
        instance_id: Some(name.to_owned()),
        ..GroupConfig::new(name, topic)
    })?;
    let mut partitions: HashMap<u32, Partition<M>> = HashMap::new();
    loop {
        let mut output = Output::default();
        let mut next = consumer.recv().await;
        let due = Instant::now() + COMMIT_INTERVAL;
        for inputs in 1.. {
            let record = next.context("the consumer has left its group")??;
            let partition = partitions.entry(record.partition).or_default();
            partition.replay_until(client, &record).await?;
            partition.apply(&record, &mut output);
            if inputs == MAX_TRANSACTION_INPUTS {
                break;
            }
            match timeout_at(due, consumer.recv()).await {
                Ok(received) => next = received,
                Err(_) => break,
            }
        }
        match commit(&mut producer, output.records, consumer.positions()).await {
            Ok(()) => output.notes.iter().for_each(|note| trace(name, note)),
            Err(error) => {
                // After any other error, the process exits. A restart is always safe.
                ensure!(error.is_retryable(), error);
                producer.resolve().await?;
                consumer.rewind().await?;
            }
        }
    }
}

async fn commit(
    producer: &mut TransactionalProducer,
    records: Vec<Record<'_>>,
    positions: GroupPositions,
) -> Result<(), TransactionError> {
    let transaction = producer.begin().await?;
    for record in records {
        // The commit fails if a record has failed.
        drop(transaction.enqueue(record).await?);
    }
    transaction.send_offsets(&positions).await?;
    transaction.commit().await
}

/// A machine that has processed the records before the offset `next`.
#[derive(Default)]
struct Partition<M> {
    machine: M,
    next: u64,
}

impl<M: Machine> Partition<M> {
    /// Restores the state just before `record`. After a restart, the machine is behind that point.
    /// After an aborted transaction, it is ahead.
    async fn replay_until(&mut self, client: &Client, record: &ConsumerRecord) -> Result<()> {
        if self.next > record.offset.get() {
            *self = Self::default();
        }
        if self.next == record.offset.get() {
            return Ok(());
        }
        let start = StartOffset::Offset(Offset::new(self.next));
        let missing = Assignment::new(&record.topic, record.partition, start);
        let missing = missing.until(EndOffset::Offset(record.offset));
        let mut history = client.consumer(ConsumerConfig::default());
        history.assign([missing]).await?;
        while let Some(earlier) = history.recv().await {
            // The output of these records is already committed.
            self.apply(&earlier?, &mut Output::default());
        }
        Ok(())
    }

    fn apply(&mut self, record: &ConsumerRecord, output: &mut Output) {
        let (partition, offset) = (record.partition, record.offset.get());
        match decode(record) {
            Ok(input) => self.machine.apply(input, output),
            Err(error) => output.note(format!("skipped record {partition}/{offset}: {error}")),
        }
        self.next = offset + 1;
    }
}
