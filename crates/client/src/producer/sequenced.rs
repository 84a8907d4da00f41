//! A producer whose sequence numbers the application stores, so that batches are stored once even
//! if the process crashes.

use std::{sync::Arc, time::Duration};

use quipu_model::{
    Offset, ProducerEpoch, ProducerId, Sequence,
    batch::{BatchBuilder, Compression},
};
use quipu_proto::v1::{self, ErrorReason, ProduceRequest, produce_request::Payload};
use tokio::time::Instant;

use super::{Record, now};
use crate::{
    Result,
    cluster::Cluster,
    error::Error,
    retry::{Attempt, retry},
    rpc,
};

/// The maximum time for one batch, including retries.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// Sequence numbers in batches return to 0 after this many records.
const SEQUENCE_MODULUS: u64 = 1 << 31;

/// Stores each batch once in a partition, even if another process sends it again after a crash.
///
/// A [`Producer`](crate::Producer) forgets its unacknowledged batches when its process ends. With a
/// `SequencedProducer`, the application stores the producer id and the sequence of each batch
/// durably, before it sends the batch. After a restart, it sends every batch with an unknown result
/// again, with the same records and the same sequence. The partition accepts a batch only if its
/// sequence is the next one, and it stores none twice. This also covers batches of the old process
/// that arrive late.
///
/// Send one batch at a time, and the next one only after the previous one is stored. The partition
/// remembers the producer for seven days after its last batch, whatever the topic's retention is.
/// If the application pauses for longer, a batch may be stored twice.
///
/// # Example
///
/// ```
/// use quipu_client::Record;
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let cluster = quipu_testing::TestCluster::start(1).await?;
/// # cluster.create_topic("orders", 1).await?;
/// # let client = cluster.client();
/// let id = client.new_producer_id().await?;
/// let batch = [Record::new("orders").value("2 apples")];
/// let offset = client.sequenced_producer("orders", 0, id).send(0, &batch).await?;
/// // After a crash, the next process sends the batch again. The partition keeps one copy.
/// let again = client.sequenced_producer("orders", 0, id).send(0, &batch).await?;
/// assert_eq!(again, offset);
/// # assert_eq!(cluster.records("orders").await?.len(), 1);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct SequencedProducer {
    cluster: Arc<Cluster>,
    topic: Box<str>,
    partition: u32,
    id: ProducerId,
}

impl SequencedProducer {
    pub(crate) fn new(cluster: Arc<Cluster>, topic: &str, partition: u32, id: ProducerId) -> Self {
        Self {
            cluster,
            topic: topic.into(),
            partition,
            id,
        }
    }

    /// Sends records as one batch, and retries until it is on disk on a majority of the partition's
    /// replicas.
    ///
    /// `first_sequence` is the sequence of the first record: the number of records that this
    /// producer id has sent to this partition before. Returns the offset of the first record, or
    /// `None` if the broker detected a duplicate and no longer knows its offset.
    ///
    /// # Errors
    /// Returns an error if `records` is empty, if a record belongs to another topic or partition,
    /// if the broker rejects the batch, or if no broker acknowledges it within two minutes. The
    /// reason is [`ErrorReason::OutOfOrderSequence`] if `first_sequence` is not the next sequence.
    /// [`Error::outcome`] shows whether the batch may be stored nevertheless.
    pub async fn send(
        &self,
        first_sequence: u64,
        records: &[Record<'_>],
    ) -> Result<Option<Offset>> {
        let request = ProduceRequest {
            topic: self.topic.as_ref().to_owned(),
            partition: self.partition,
            acks: v1::Acks::All.into(),
            payload: Some(Payload::Batch(self.batch(first_sequence, records)?)),
            ..ProduceRequest::default()
        };
        retry(DELIVERY_TIMEOUT, Error::is_retryable, |attempt| {
            self.try_once(&request, attempt)
        })
        .await
    }

    fn batch(&self, first_sequence: u64, records: &[Record<'_>]) -> Result<bytes::Bytes> {
        let mut batch = BatchBuilder::new(Compression::None);
        for record in records {
            if *record.topic != *self.topic || record.partition.is_some_and(|p| p != self.partition)
            {
                return Err(Error::invalid(format_args!(
                    "a record is not for {}/{}, the only partition of this producer",
                    self.topic, self.partition
                )));
            }
            let timestamp = record.timestamp.unwrap_or_else(now);
            record.append_to(&mut batch, timestamp);
        }
        // The result fits in 31 bits, the range of sequence numbers.
        let sequence = Sequence::new((first_sequence % SEQUENCE_MODULUS) as i32);
        batch.set_producer(self.id, ProducerEpoch::new(0), sequence);
        let built = batch.build().map_err(Error::invalid)?;
        Ok(built.into_bytes())
    }

    async fn try_once(&self, request: &ProduceRequest, attempt: Attempt) -> Result<Option<Offset>> {
        let (topic, partition) = (&self.topic, self.partition);
        let leader = self
            .cluster
            .await_leader(topic, partition, attempt.not_before());
        let leader = leader.await?.address;
        let produce = rpc::log::PRODUCE.with(request);
        // Leave time for another attempt if the request is lost.
        let request_deadline = Instant::now() + self.cluster.request_timeout();
        let deadline = attempt.deadline.min(request_deadline);
        match self.cluster.call_at(&leader, deadline, &produce).await {
            Ok(stored) => Ok(stored.base_offset.map(Offset::new)),
            Err(error) if error.is(ErrorReason::DuplicateSequence) => Ok(None),
            Err(error) => Err(error),
        }
    }
}
