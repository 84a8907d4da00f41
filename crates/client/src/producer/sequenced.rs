//! A producer whose sequence numbers the application stores, so that batches are stored once even
//! if the process crashes.

use std::{sync::Arc, time::Duration};

use quipu_model::{
    Offset, ProducerEpoch, ProducerId, RecordBatch, Sequence,
    batch::{BatchBuilder, Compression, Record as StoredRecord, split_batches},
};
use quipu_proto::v1::{
    self, ErrorReason, FetchRequest, FetchResponse, ProduceRequest, produce_request::Payload,
};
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
/// that arrive late. Other records with a used sequence are refused.
///
/// Send one batch at a time, and the next one only after the previous one is stored. The partition
/// remembers the producer for the cluster's `producer.id.expiration.ms` after its last batch,
/// whatever the topic's retention is. The default is seven days, or one day in a partition with
/// 175,000 producers. If the application pauses for longer, a batch may be stored twice.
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
    /// producer id has sent to this partition before. Returns the offset of the first record, and
    /// never `None`.
    ///
    /// If the partition already has a batch with these sequences, the producer reads it, and
    /// compares the keys, values and headers. That needs the right to read the topic.
    ///
    /// # Errors
    /// Returns an error if `records` is empty, if a record belongs to another topic or partition,
    /// if the broker rejects the batch, or if no broker acknowledges it within two minutes.
    /// [`Error::outcome`] shows whether the batch may be stored nevertheless. Two reasons concern
    /// the sequence:
    ///
    /// - [`ErrorReason::OutOfOrderSequence`]: `first_sequence` is not the next sequence, and the
    ///   records do not repeat one of the last five batches.
    /// - [`ErrorReason::DuplicateSequence`]: one of these batches has the same sequences, but
    ///   cannot be compared, because its records are deleted or the client may not read them. An
    ///   application that knows that it has sent the same records before can go on.
    pub async fn send(
        &self,
        first_sequence: u64,
        records: &[Record<'_>],
    ) -> Result<Option<Offset>> {
        let batch = self.batch(first_sequence, records)?;
        let request = ProduceRequest {
            topic: self.topic.as_ref().to_owned(),
            partition: self.partition,
            acks: v1::Acks::All.into(),
            payload: Some(Payload::Batch(batch.bytes().clone())),
            ..ProduceRequest::default()
        };
        let sending = retry(DELIVERY_TIMEOUT, Error::is_retryable, |attempt| {
            self.try_once(&request, &batch, attempt)
        });
        sending.await.map(Some)
    }

    fn batch(&self, first_sequence: u64, records: &[Record<'_>]) -> Result<RecordBatch> {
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
        batch.build().map_err(Error::invalid)
    }

    async fn try_once(
        &self,
        request: &ProduceRequest,
        batch: &RecordBatch,
        attempt: Attempt,
    ) -> Result<Offset> {
        let (topic, partition) = (&self.topic, self.partition);
        let leader = self
            .cluster
            .await_leader(topic, partition, attempt.not_before());
        let leader = leader.await?.address;
        // Leave time for another attempt if a request is lost.
        let request_deadline = Instant::now() + self.cluster.request_timeout();
        let deadline = attempt.deadline.min(request_deadline);
        let produce = rpc::log::PRODUCE.with(request);
        let stored = match self.cluster.call_at(&leader, deadline, &produce).await {
            Err(error) if error.is(ErrorReason::DuplicateSequence) => {
                let cause = "not for one of its last five batches: continue with the next sequence";
                let error = self.used_sequence(ErrorReason::OutOfOrderSequence, batch, cause);
                return Err(error.into_indefinite());
            }
            stored => stored?,
        };
        let Some(base) = stored.base_offset.map(Offset::new) else {
            let error = Error::malformed("the broker has acknowledged a batch without an offset");
            return Err(error.into_indefinite());
        };
        if !stored.duplicate {
            return Ok(base);
        }
        // The partition recognizes a repetition only by its numbers.
        let request = FetchRequest {
            topic: request.topic.clone(),
            partition,
            offset: base.get(),
            max_bytes: 1,
            // An earlier transaction can still be open.
            isolation: v1::Isolation::ReadUncommitted.into(),
            ..FetchRequest::default()
        };
        let fetch = rpc::log::FETCH.with(&request);
        let comparison = match self.cluster.call_at(&leader, deadline, &fetch).await {
            Ok(fetched) => compare(batch, base, fetched).map_err(Error::into_indefinite)?,
            Err(error) if error.is(ErrorReason::OffsetOutOfRange) => Comparison::Deleted,
            Err(error) if error.is_forbidden() => Comparison::Forbidden,
            Err(error) => return Err(error.into_indefinite()),
        };
        let unknown = |cause| {
            self.used_sequence(ErrorReason::DuplicateSequence, batch, cause)
                .into_indefinite()
        };
        match comparison {
            Comparison::Equal => Ok(base),
            Comparison::Different => Err(self.used_sequence(
                ErrorReason::OutOfOrderSequence,
                batch,
                "for other records: send these with the next sequence",
            )),
            Comparison::Deleted => Err(unknown(
                "for records that are deleted: go on only if they were the same",
            )),
            Comparison::Forbidden => Err(unknown(
                "for records that this client may not read: allow it to read the topic, or go on only if they were the same",
            )),
        }
    }

    fn used_sequence(&self, reason: ErrorReason, batch: &RecordBatch, cause: &str) -> Error {
        let (topic, partition, id) = (&self.topic, self.partition, self.id);
        let sequence = batch.header().base_sequence;
        let message = format_args!(
            "producer {id} has already used sequence {sequence} in {topic}/{partition}, {cause}"
        );
        Error::refused(reason, message)
    }
}

/// How a batch relates to the stored one with its sequences.
enum Comparison {
    Equal,
    Different,
    /// Retention or compaction has removed records, and the others are equal.
    Deleted,
    Forbidden,
}

/// Timestamps do not count, because each attempt can have its own.
fn compare(sent: &RecordBatch, base: Offset, fetched: FetchResponse) -> Result<Comparison> {
    let first = split_batches(fetched.batches).next().transpose();
    let first = first.map_err(Error::malformed)?;
    let Some(stored) = first.filter(|it| it.header().base_offset == base) else {
        return Ok(Comparison::Deleted);
    };
    let records = |batch: &RecordBatch| {
        let all = batch.records().and_then(Iterator::collect);
        all.map_err(Error::malformed)
    };
    let (sent, stored): (Vec<_>, Vec<_>) = (records(sent)?, records(&stored)?);
    let is_sent = |it: &StoredRecord| {
        let sent = sent.get(it.offset.since(base) as usize);
        sent.is_some_and(|sent| {
            (&sent.key, &sent.value, &sent.headers) == (&it.key, &it.value, &it.headers)
        })
    };
    Ok(match stored.iter().all(is_sent) {
        false => Comparison::Different,
        true if stored.len() < sent.len() => Comparison::Deleted,
        true => Comparison::Equal,
    })
}
