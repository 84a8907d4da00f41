//! The consumer group of `quipu bench produce --read-along`.

use std::time::Duration;

use anyhow::{Context, Result};
use quipu_client::{Client, GroupConfig, GroupConsumer, RecordTracker, StartOffset};
use quipu_model::headers;
use quipu_storage::io::{Clock, SystemClock};
use tokio::time::{Instant, timeout};

use super::report::Latencies;

/// The header of a latency sample: the nanoseconds from the start until the record was due.
pub(super) const DUE_HEADER: &str = "bench-due";
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Reader {
    client: Client,
    group: String,
    consumer: GroupConsumer,
    tracker: RecordTracker,
}

pub(super) fn encode_due(due: Duration) -> [u8; 16] {
    due.as_nanos().to_be_bytes()
}

fn decode_due(header: &[u8]) -> Option<Duration> {
    let nanos = u128::from_be_bytes(header.try_into().ok()?);
    Some(Duration::from_nanos(nanos.try_into().ok()?))
}

impl Reader {
    /// Returns when the only member of a new group has all partitions of a topic.
    pub(super) async fn join(client: Client, topic: &str) -> Result<Self> {
        let partitions = client.admin().describe_topic(topic).await?.partitions.len();
        let group = format!("bench-{:016x}", rand::random::<u64>());
        let mut config = GroupConfig::new(&group, topic);
        // The end of a partition could be looked up after the first record.
        config.start = StartOffset::Timestamp(SystemClock::default().now());
        let mut consumer = client.group_consumer(config)?;
        let tracker = consumer.tracker();
        let joining = async {
            while consumer.assignment().len() < partitions {
                if let Ok(Some(batch)) = timeout(JOIN_POLL_INTERVAL, consumer.next_batch()).await {
                    tracker.finish_batch(&batch?);
                }
            }
            anyhow::Ok(())
        };
        timeout(IDLE_TIMEOUT, joining).await.with_context(|| {
            format!("group {group} has not received the partitions of {topic} in {IDLE_TIMEOUT:?}")
        })??;
        Ok(Self {
            client,
            group,
            consumer,
            tracker,
        })
    }

    /// Receives a number of records. Returns the latencies of the samples among them.
    pub(super) async fn read(&mut self, records: u64, started: Instant) -> Result<Latencies> {
        let (mut latencies, mut received) = (Latencies::new()?, 0);
        while received < records {
            let batch = timeout(IDLE_TIMEOUT, self.consumer.next_batch()).await;
            let batch = batch.ok().flatten().with_context(|| {
                format!("no record arrived for {IDLE_TIMEOUT:?}, after {received} of {records}")
            })??;
            let now = started.elapsed();
            for record in &batch.records {
                if let Some(due) = headers::value(&record.headers, DUE_HEADER).and_then(decode_due)
                {
                    latencies.record(now.saturating_sub(due));
                }
                received += 1;
            }
            self.tracker.finish_batch(&batch);
        }
        Ok(latencies)
    }

    /// Leaves the group and deletes it.
    pub(super) async fn close(self) -> Result<()> {
        self.consumer.close().await?;
        Ok(self.client.admin().delete_group(&self.group).await?)
    }
}
