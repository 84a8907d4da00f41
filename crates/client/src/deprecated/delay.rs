//! Delayed records on top of [`Scheduler`].

use std::time::Duration;

use quipu_model::headers;

use crate::{
    Client, ConsumerRecord, GroupConfig, GroupConsumer, Payload, Producer, ProducerConfig, Record,
    Result, Scheduler, TimestampMs, Worker, borrow_headers, producer::now,
};

/// Clients of release 0.1 keep delayed records in the topics `TOPIC.delay.STEP`.
const STEPS: [&str; 7] = ["1s", "10s", "1m", "10m", "1h", "6h", "24h"];
/// The consumer group of their relays.
const RELAY_GROUP: &str = "quipu-delay";
/// The header with the time at which their relays move a record to the next step.
const STEP_DUE: &str = "quipu-due-ms";
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Sends records that are published later. It needs no [`DelayRelay`].
#[deprecated(note = "use `Scheduler`")]
#[derive(Debug)]
pub struct Delayed {
    scheduler: Scheduler,
    producer: Producer,
}

impl Delayed {
    /// Creates a sender for all topics.
    ///
    /// # Errors
    /// Returns the errors of [`Client::producer`].
    pub async fn new(client: &Client) -> Result<Self> {
        Ok(Self {
            scheduler: Scheduler::new(client),
            producer: client.producer(ProducerConfig::default()).await?,
        })
    }

    /// Publishes a record at the given time. If that time has passed, the record is in its topic
    /// when the call returns. The partition and the timestamp of the record are ignored.
    ///
    /// # Errors
    /// Returns the errors of [`Scheduler::send_at`] or [`Producer::send`].
    pub async fn send_at(&self, record: Record<'_>, at: TimestampMs) -> Result<()> {
        let record = Record {
            partition: None,
            timestamp: None,
            ..record
        };
        if at <= now() {
            return self.producer.send(record).await.map(drop);
        }
        self.scheduler.send_at(record, at).await
    }
}

/// Turns the records that wait in the delay topics of release 0.1 into schedules.
#[deprecated(note = "remove it when the topics `TOPIC.delay.*` are drained")]
#[derive(Clone, Copy, Debug)]
pub struct DelayRelay;

impl DelayRelay {
    /// Relays the delayed records of these topics at least once, until the worker is closed. The
    /// worker stops at a record that the cluster refuses, and leaves it in its delay topic.
    ///
    /// # Errors
    /// Returns the errors of [`Client::producer`] and [`Client::group_consumer`].
    pub async fn start(client: &Client, topics: &[&str]) -> Result<Worker> {
        let delayed = Delayed::new(client).await?;
        let delay_topics = |topic| STEPS.map(|step| format!("{topic}.delay.{step}"));
        let mut consumer = client.group_consumer(GroupConfig {
            topics: topics.iter().flat_map(delay_topics).collect(),
            auto_commit_interval: None,
            ..GroupConfig::new(RELAY_GROUP, "")
        })?;
        Ok(Worker::spawn(|closed| async move {
            let relayed = tokio::select! {
                _ = closed => Ok(()),
                relayed = relay_all(&mut consumer, &delayed) => relayed,
            };
            relayed.and(consumer.close().await)
        }))
    }
}

async fn relay_all(consumer: &mut GroupConsumer, delayed: &Delayed) -> Result<()> {
    while let Some(waiting) = consumer.recv().await {
        let waiting = waiting?;
        while let Err(error) = relay(&waiting, delayed).await {
            if !error.is_retryable() {
                return Err(error);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        if let Err(error) = consumer.commit().await {
            tracing::warn!(%error, "a delayed record may be published twice");
        }
    }
    Ok(())
}

async fn relay(waiting: &ConsumerRecord, delayed: &Delayed) -> Result<()> {
    let step = waiting.topic.rsplit_once(".delay.");
    let topic = step.map_or(&*waiting.topic, |(topic, _)| topic);
    let at = headers::parse(&waiting.headers, headers::DELIVER_AT);
    let mut own = borrow_headers(&waiting.headers);
    own.retain(|(name, _)| ![headers::DELIVER_AT, STEP_DUE].contains(name));
    let record = Record {
        key: waiting.key.as_ref().map(Payload::from),
        value: waiting.value.as_ref().map(Payload::from),
        ..Record::new(topic).headers(&own)
    };
    let at = at.map_or(TimestampMs::NONE, TimestampMs::new);
    delayed.send_at(record, at).await
}
