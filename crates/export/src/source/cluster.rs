//! Reads a topic from the brokers.

use std::{ops::Range, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use quipu_client::{
    Admin, Assignment, Client, Consumer, ConsumerConfig, Cursor, EndOffset, Offset, OffsetReset,
    StartOffset,
};
use quipu_options::CompletenessArgs;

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
    pub(super) completeness: CompletenessArgs,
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

    fn admin(&self) -> Admin {
        match self.completeness.allow_stale {
            true => self.client.admin().allowing_stale_offsets(),
            false => self.client.admin(),
        }
    }

    pub(super) async fn resolve(&self, partition: u32, position: StartOffset) -> Result<Cursor> {
        Ok(self
            .admin()
            .resolve_cursor(&self.topic, partition, position)
            .await?)
    }

    pub(super) async fn high_watermark(&self, partition: u32) -> Result<Offset> {
        Ok(self
            .admin()
            .partition_end(&self.topic, partition)
            .await?
            .offset)
    }

    pub(super) async fn loss_since(
        &self,
        partition: u32,
        from: StartOffset,
    ) -> Result<Option<String>> {
        let (admin, config) = (self.client.admin(), self.completeness.consumer_config());
        match admin
            .start_cursor(&self.topic, partition, from, &config)
            .await
        {
            Ok(_) => Ok(None),
            Err(error) => Ok(Some(error.loss().map(str::to_owned).ok_or(error)?)),
        }
    }

    pub(super) async fn end(
        &self,
        partition: u32,
        end: EndOffset,
        config: &ConsumerConfig,
    ) -> Result<Offset> {
        let admin = self.client.admin();
        let end = admin
            .end_offset(&self.topic, partition, end, config)
            .await?;
        end.context("an export needs an end")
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
        let (mut config, mut start) = (ConsumerConfig::default(), Cursor::at(range.start));
        match purpose {
            Purpose::Copy(baseline) => start.baseline = baseline,
            Purpose::Sample => {
                config.fetch_max_bytes = SAMPLE_FETCH_BYTES;
                config.offset_reset = OffsetReset::Earliest;
            }
        }
        let mut consumer = cluster.client.consumer(config);
        consumer.set_buffer_bytes(BUFFER_BYTES)?;
        let (start, end) = (StartOffset::Cursor(start), EndOffset::Offset(range.end));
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
            Ok(batch) => return Ok(batch.map(|batch| Part::Records(batch.records))),
            Err(error) => error,
        };
        let loss = error.loss().map(str::to_owned).ok_or(error)?;
        let mut next = consumer.cursor(topic, partition).unwrap_or_default();
        let first = self
            .cluster
            .resolve(partition, StartOffset::Earliest)
            .await?;
        if next.offset >= first.offset {
            return Ok(Some(Part::Lost(loss)));
        }
        let part = Part::Deleted(std::mem::replace(&mut next.offset, first.offset)..first.offset);
        consumer
            .seek(topic, partition, StartOffset::Cursor(next))
            .await?;
        Ok(Some(part))
    }
}
