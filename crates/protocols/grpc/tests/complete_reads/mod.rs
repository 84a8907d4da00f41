//! A read returns each acknowledged record of its range, or fails.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod losses;
mod progress;
mod ranges;

use std::time::Duration;

use futures::TryStreamExt;
use quipu_client::{
    Assignment, Client, ClientConfig, ConsumerConfig, EndOffset, NewTopic, OffsetReset, Producer,
    ProducerConfig, Record, Result, StartOffset, TimestampMs,
};

use crate::support::Node;

const TOPIC: &str = "t";
const PATIENCE: Duration = Duration::from_secs(60);

/// A node with the topic [`TOPIC`], which has one partition.
struct Setup {
    node: Node,
    client: Client,
    producer: Producer,
}

impl Setup {
    async fn new(settings: &[(&str, &str)]) -> Self {
        let node = Node::start_with(|config| {
            config.retention_interval = Duration::from_millis(100);
            config.store.compaction_bytes_per_second = u64::MAX;
        });
        let setup = Self::connect(node.await).await;
        let topic = NewTopic::new(TOPIC).partitions(1);
        let topic = (settings.iter()).fold(topic, |topic, it| topic.config(it.0, it.1));
        setup.client.admin().create_topic(topic).await.unwrap();
        setup
    }

    async fn connect(node: Node) -> Self {
        let config = ClientConfig::new(&node.grpc_address().to_string());
        let client = Client::connect(config).await.unwrap();
        let producer = client.producer(ProducerConfig::default()).await.unwrap();
        Self {
            node,
            client,
            producer,
        }
    }

    async fn restart(self) -> Self {
        Self::connect(self.node.restart().await).await
    }

    /// Writes one record for each timestamp, in batches of `batch` records.
    async fn write_times(&self, times: &[i64], batch: usize) {
        for some in times.chunks(batch) {
            for time in some {
                let record = Record::new(TOPIC).partition(0).value(vec![b'x'; 100]);
                let record = record.timestamp(TimestampMs::new(*time));
                drop(self.producer.enqueue(record).await.unwrap());
            }
            self.producer.flush().await.unwrap();
        }
    }

    /// Returns the timestamps of a range.
    async fn read(
        &self,
        config: ConsumerConfig,
        from: StartOffset,
        to: EndOffset,
    ) -> Result<Vec<i64>> {
        let mut consumer = self.client.consumer(config);
        let range = Assignment::new(TOPIC, 0, from).until(to);
        consumer.assign([range]).await?;
        consumer.map_ok(|it| it.timestamp.get()).try_collect().await
    }
}

fn skipping() -> ConsumerConfig {
    ConsumerConfig {
        offset_reset: OffsetReset::Earliest,
        ..ConsumerConfig::default()
    }
}

fn since(time: i64) -> StartOffset {
    StartOffset::Timestamp(TimestampMs::new(time))
}

fn before(time: i64) -> EndOffset {
    EndOffset::Timestamp(TimestampMs::new(time))
}
