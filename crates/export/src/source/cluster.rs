//! Reads a topic from the brokers.

use std::{ops::Range, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use quipu_client::{
    Assignment, Client, Consumer, ConsumerConfig, EndOffset, ErrorReason, Offset, OffsetReset,
    StartOffset,
};

use super::{Part, Purpose, Topic};
use crate::transient::in_time;

/// Small fetches keep the broker from sending much more than the sample.
const SAMPLE_FETCH_BYTES: u32 = 64 << 10;
/// A job encodes about 100 MB/s, so this covers a round trip of 80 ms.
const BUFFER_BYTES: usize = 8 << 20;

#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) client: Client,
    pub(super) topic: String,
    /// The longest wait for a record.
    pub(super) timeout: Option<Duration>,
}

impl Cluster {
    pub(super) async fn describe(&self) -> Result<Topic> {
        let topic = self.client.admin().describe_topic(&self.topic).await?.topic;
        let topic = topic.context("the broker did not describe the topic")?;
        Ok(Topic {
            id: topic.id,
            partitions: topic.partitions,
            lags: false,
        })
    }

    pub(super) async fn resolve_bound(
        &self,
        partition: u32,
        position: StartOffset,
    ) -> Result<Offset> {
        let (admin, topic) = (self.client.admin().allowing_stale_offsets(), &self.topic);
        Ok(admin.resolve_offset(topic, partition, position).await?)
    }

    pub(super) async fn resolve(&self, partition: u32, position: StartOffset) -> Result<Offset> {
        let (admin, topic) = (self.client.admin(), &self.topic);
        Ok(admin.resolve_offset(topic, partition, position).await?)
    }
}

pub(super) struct ClusterReader {
    cluster: Arc<Cluster>,
    partition: u32,
    consumer: Consumer,
}

impl ClusterReader {
    pub(super) async fn new(
        cluster: &Arc<Cluster>,
        partition: u32,
        range: Range<Offset>,
        purpose: Purpose,
    ) -> Result<Self> {
        let mut consumer = cluster.client.consumer(match purpose {
            Purpose::Copy => ConsumerConfig::default(),
            Purpose::Sample => ConsumerConfig {
                fetch_max_bytes: SAMPLE_FETCH_BYTES,
                offset_reset: OffsetReset::Earliest,
                ..ConsumerConfig::default()
            },
        });
        consumer.set_buffer_bytes(BUFFER_BYTES)?;
        let (start, end) = (
            StartOffset::Offset(range.start),
            EndOffset::Offset(range.end),
        );
        let assignment = Assignment::new(&cluster.topic, partition, start);
        consumer.assign([assignment.until(end)]).await?;
        Ok(Self {
            cluster: Arc::clone(cluster),
            partition,
            consumer,
        })
    }

    pub(super) async fn next(&mut self) -> Result<Option<Part>> {
        let (topic, partition) = (&self.cluster.topic, self.partition);
        let consumer = &mut self.consumer;
        let batch = in_time(consumer.next_batch(), self.cluster.timeout).await?;
        let error = match batch.transpose() {
            Err(error) if error.is(ErrorReason::OffsetOutOfRange) => error,
            batch => return Ok(batch?.map(|batch| Part::Records(batch.records))),
        };
        let from = consumer.position(topic, partition);
        consumer
            .seek(topic, partition, StartOffset::Earliest)
            .await?;
        let gap = from.zip(consumer.position(topic, partition));
        let (from, to) = gap.filter(|(from, to)| from < to).ok_or(error)?;
        Ok(Some(Part::Deleted(from..to)))
    }
}
