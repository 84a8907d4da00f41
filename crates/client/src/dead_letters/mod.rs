//! Reading, redriving and discarding of dead letters.

mod courier;
mod discard;
mod failure_metadata;
mod handled;
mod intent;
mod marks;
mod pages;
mod plan;
mod progress;
mod redrive;
mod sqs;
mod stored;
mod topic_name;
mod turn;

use bytes::Bytes;
use futures::future::BoxFuture;
use quipu_model::{
    Baseline, Cursor, LetterClass, Offset, RedrivenOffsets, TimestampMs,
    batch::{Record as StoredRecord, RecordHeader},
    headers,
};

pub(crate) use self::{courier::ensure_topic, topic_name::redrive_topic};
pub use self::{
    failure_metadata::FailureMetadata, progress::DeadLetterProgress, topic_name::dead_letter_topic,
};
use self::{
    handled::Place, intent::Intent, marks::Marks, progress::SharedProgress,
    redrive::PartitionRedrive, sqs::SqsPartition, stored::Stored,
};
use crate::{
    Assignment, Client, ConsumerConfig, EndOffset, OffsetSpec, ProducerConfig, QueueName, Result,
    StartOffset,
    error::{Error, ErrorReason},
};

/// A record from a dead-letter topic: the consumers of a queue could not process it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetter {
    /// The partition of the dead-letter topic.
    pub partition: u32,
    /// The offset in the dead-letter topic.
    pub offset: Offset,
    /// The time at which the record was added to the dead-letter topic.
    pub timestamp: TimestampMs,
    /// The origin of the record and the reason of the failure, or `None` if no queue wrote it.
    pub failure: Option<FailureMetadata>,
    /// The key of the record.
    pub key: Option<Bytes>,
    /// The value of the record.
    pub value: Option<Bytes>,
    /// The headers of the original record.
    pub headers: Vec<RecordHeader>,
    /// Whether the value and headers are missing, because they were too large or the queue does not
    /// copy them. They are available in the original topic, as long as it retains them.
    pub value_omitted: bool,
    /// Whether the dead letter was already redriven or discarded.
    pub redriven: bool,
}

/// Selects dead letters. All conditions must match. The default selects those that were not
/// redriven.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeadLetterFilter {
    /// No dead letters of other queues. Several queues can share a dead-letter topic.
    pub queue: Option<QueueName>,
    /// Only this partition.
    pub partition: Option<u32>,
    /// Only offsets from this one on.
    pub from: Option<Offset>,
    /// Only offsets before this one.
    pub to: Option<Offset>,
    /// Only records with this key.
    pub key: Option<Bytes>,
    /// Also dead letters that were already redriven or discarded.
    pub include_redriven: bool,
}

impl DeadLetterFilter {
    fn matches(&self, letter: &DeadLetter) -> bool {
        let origin = self.queue.as_ref().zip(letter.failure.as_ref());
        origin.is_none_or(|(queue, from)| *queue.topic == *from.topic && queue.group == from.group)
            && (self.key.is_none() || self.key == letter.key)
            && (self.include_redriven || !letter.redriven)
    }
}

/// The result of [`DeadLetterQueue::redrive`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RedriveSummary {
    /// The number of redriven dead letters.
    pub sent: u64,
    /// The number of dead letters that cannot be redriven, because their value was omitted, no
    /// queue with this dead-letter topic wrote them, or their queue or topic was deleted since.
    pub skipped: u64,
}

/// A dead-letter topic. [`Queue::dead_letter_topic`](crate::Queue::dead_letter_topic) returns its
/// name.
///
/// Neither redriving nor discarding deletes dead letters. The offsets of the handled ones are
/// stored as the committed offsets of the group `<topic>.redrive`. A long list continues in the
/// groups `<topic>.redrive.<number>`. If the topic is an SQS queue, the letters also leave
/// that queue, and those that have left it count as handled.
///
/// # Example
///
/// ```
/// use quipu_client::{DeadLetterFilter, dead_letter_topic};
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let cluster = quipu_testing::TestCluster::start(1).await?;
/// # let client = cluster.client();
/// # let jobs = client.queue("jobs");
/// # jobs.create(Default::default()).await?;
/// # jobs.send(quipu_client::NewMessage::new("resize 1.png")).await?;
/// # let mut receiver = jobs.receiver(Default::default()).await?;
/// # receiver.recv().await?.reject("no such file").await?;
/// # while cluster.records("jobs.jobs.dead").await.map_or(true, |it| it.is_empty()) {
/// #     tokio::time::sleep(std::time::Duration::from_millis(20)).await;
/// # }
/// let letters = client.dead_letter_queue(dead_letter_topic("jobs", "jobs")?);
/// let summary = letters.redrive(&DeadLetterFilter::default()).await?;
/// assert_eq!(summary.sent, 1);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct DeadLetterQueue {
    client: Client,
    topic: String,
    progress: SharedProgress,
}

impl DeadLetterQueue {
    /// Opens the dead-letter topic with this name.
    pub fn new(client: &Client, topic: impl Into<String>) -> Self {
        Self {
            client: client.clone(),
            topic: topic.into(),
            progress: SharedProgress::default(),
        }
    }

    /// Returns the progress of the redrive or the discard that this value or one of its clones has
    /// begun last.
    pub fn progress(&self) -> DeadLetterProgress {
        self.progress.with(|it| *it)
    }

    /// Reads the selected dead letters up to the current end of the topic, partition by partition
    /// and in order. Stops early if `visit` returns `false`.
    ///
    /// # Errors
    /// Returns an error if the topic or partition does not exist, or if it cannot be read.
    pub async fn read(
        &self,
        filter: &DeadLetterFilter,
        mut visit: impl FnMut(DeadLetter) -> bool,
    ) -> Result<()> {
        for (partition, stored) in self.partitions(filter).await? {
            let sqs = match SqsPartition::find(&self.client, &self.topic, partition).await {
                Err(error) if error.is_forbidden() => None,
                found => found?,
            };
            let mut letters = self
                .open(filter, partition, &stored.offsets, sqs.as_ref())
                .await?;
            while let Some((letter, _)) = letters.next().await? {
                if !visit(letter) {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Sends the selected dead letters back to the queue or the transforming worker that has failed
    /// on them. No other reader of its topic gets them.
    ///
    /// The records keep their partitions and offsets. They get a new timestamp, and the header
    /// `quipu-redriven`, which identifies the dead letter. A queue holds them in memory, so a large
    /// redrive waits for its consumers.
    ///
    /// Unless the filter names a queue, a dead letter is sent only if its queue has this
    /// dead-letter topic. If the topic does not have its default name, this check needs
    /// `DescribeConfigs` on the queue's group.
    ///
    /// An interrupted redrive can be repeated. The letters that have arrived before are then
    /// counted as sent, but not delivered again.
    ///
    /// # Errors
    /// Returns an error if the dead-letter topic cannot be read or an original topic cannot be
    /// written, or if another program handles the same letters meanwhile. Dead letters whose
    /// records were acknowledged before the error stay redriven.
    pub async fn redrive(&self, filter: &DeadLetterFilter) -> Result<RedriveSummary> {
        let producer = self.client.producer(ProducerConfig::default()).await?;
        let mut summary = RedriveSummary::default();
        let described = self.client.admin().describe_topic(&self.topic).await?;
        let topic_id = described.topic.unwrap_or_default().id;
        for partition in self.begin(filter).await? {
            let marks = Marks::new(&self.topic, &topic_id, partition, filter);
            let redriving = async {
                let stored = self.load_partition(partition).await?;
                let sqs = self.writable_sqs(partition).await?;
                let mut letters = self
                    .open(filter, partition, &stored.offsets, sqs.as_ref())
                    .await?;
                let sent = Intent::new(self, &mut letters, stored);
                PartitionRedrive::new(sent, marks, &producer, sqs)
                    .run(letters, &mut summary)
                    .await
            };
            self.in_turn(partition, redriving).await?;
        }
        producer.close().await?;
        Ok(summary)
    }

    /// Discards the selected dead letters, and returns their number. They are then treated like
    /// redriven ones: they are not counted, listed or sent back.
    ///
    /// # Errors
    /// Returns an error if the dead-letter topic cannot be read. Each partition changes completely
    /// or not at all.
    pub async fn discard(&self, filter: &DeadLetterFilter) -> Result<u64> {
        let mut count = 0;
        for partition in self.begin(filter).await? {
            let discarding = discard::discard(self, filter, partition);
            count += self.in_turn(partition, discarding).await?;
        }
        Ok(count)
    }

    /// Returns whether the topic is an SQS queue whose deletions this client sees.
    ///
    /// # Errors
    /// Returns an error if the client may not describe that queue, or if it is unavailable.
    pub async fn follows_sqs_queue(&self) -> Result<bool> {
        let found = SqsPartition::find(&self.client, &self.topic, 0).await?;
        Ok(found.is_some())
    }

    /// Returns `None` if the topic is no SQS queue. Fails if the client may not change that queue,
    /// whose consumers would otherwise still receive the handled letters.
    async fn writable_sqs(&self, partition: u32) -> Result<Option<SqsPartition>> {
        let checked = match SqsPartition::find(&self.client, &self.topic, partition).await {
            Ok(Some(sqs)) => sqs.remove(&[]).await.map(|_| Some(sqs)),
            found => found,
        };
        checked.map_err(|error| match error.is_forbidden() {
            true => error.with_remedy(format_args!(
                "{} is also an SQS queue, so handling its dead letters needs Read on the group with that name",
                self.topic
            )),
            false => error,
        })
    }

    /// Like [`Self::partitions`], and resets the progress.
    async fn begin(&self, filter: &DeadLetterFilter) -> Result<Vec<u32>> {
        let (admin, partitions) = (self.client.admin(), self.partitions(filter).await?);
        let mut progress = DeadLetterProgress::default();
        for (partition, handled) in &partitions {
            let latest = Box::pin(admin.partition_end(&self.topic, *partition)).await?;
            let first = filter
                .from
                .unwrap_or_default()
                .max(Offset::new(handled.offsets.next()));
            let end = filter.to.map_or(latest.offset, |to| to.min(latest.offset));
            progress.total += latest.gaps.count(first, end);
        }
        self.progress.with(|it| *it = progress);
        Ok(partitions.into_iter().map(|it| it.0).collect())
    }

    /// Returns the selected partitions, each with its redriven offsets.
    fn partitions<'a>(
        &'a self,
        filter: &'a DeadLetterFilter,
    ) -> BoxFuture<'a, Result<Vec<(u32, Stored)>>> {
        Box::pin(async move {
            let admin = self.client.admin();
            let known = admin.describe_topic(&self.topic).await?.partitions.len();
            if let Some(partition) = filter.partition
                && partition as usize >= known
            {
                return Err(Error::invalid(format_args!(
                    "{} has no partition {partition}: its partitions are 0 to {}",
                    self.topic,
                    known.saturating_sub(1)
                )));
            }
            let mut partitions = Vec::new();
            let meant = (0..)
                .take(known)
                .filter(|partition| filter.partition.is_none_or(|only| only == *partition));
            for partition in meant {
                partitions.push((partition, self.load_partition(partition).await?));
            }
            Ok(partitions)
        })
    }

    fn open<'a: 'b, 'b>(
        &'b self,
        filter: &'a DeadLetterFilter,
        partition: u32,
        redriven_offsets: &'b RedrivenOffsets,
        sqs: Option<&SqsPartition>,
    ) -> BoxFuture<'b, Result<DeadLetterReader<'a>>> {
        let mut redriven_offsets = redriven_offsets.clone();
        for range in sqs.into_iter().flat_map(|it| &it.finished) {
            redriven_offsets.insert(range.first_offset..range.end_offset);
        }
        Box::pin(async move {
            let admin = self.client.admin();
            let first = match filter.include_redriven {
                true => {
                    let earliest = admin.list_offset(&self.topic, partition, OffsetSpec::Earliest);
                    earliest.await?.offset
                }
                false => Offset::new(redriven_offsets.next()),
            };
            let start = filter.from.map_or(first, |from| from.max(first));
            let mut consumer = self.client.consumer(ConsumerConfig::default());
            // Like a queue, the letters pass the gap of a forced recovery.
            let from = StartOffset::Cursor(Cursor::with_baseline(start, Baseline::ANY));
            let rest = Assignment::new(&self.topic, partition, from).until(EndOffset::Latest);
            match consumer.assign([rest]).await {
                // No letter follows an offset after the end.
                Err(error) if error.is(ErrorReason::OffsetOutOfRange) => {}
                assigned => assigned?,
            }
            Ok(DeadLetterReader {
                consumer,
                filter,
                partition,
                redriven_offsets,
                records: Vec::new().into_iter(),
                span_start: start.get(),
                progress: None,
            })
        })
    }
}

/// Reads the selected dead letters of a partition.
struct DeadLetterReader<'a> {
    consumer: crate::Consumer,
    filter: &'a DeadLetterFilter,
    partition: u32,
    /// The redriven offsets when the reader was opened.
    redriven_offsets: RedrivenOffsets,
    records: std::vec::IntoIter<StoredRecord>,
    /// The offset after the last record that was read and is not redriven.
    span_start: u64,
    progress: Option<SharedProgress>,
}

impl DeadLetterReader<'_> {
    /// Returns a dead letter with its place.
    async fn next(&mut self) -> Result<Option<(DeadLetter, Place)>> {
        loop {
            for record in self.records.by_ref() {
                if self.filter.to.is_some_and(|to| record.offset >= to) {
                    return Ok(None);
                }
                let redriven = self.redriven_offsets.has(&record);
                let class = LetterClass::of(&record, self.filter.key.is_some());
                let span = self.span_start..record.offset.get() + 1;
                if !redriven {
                    self.span_start = span.end;
                }
                let letter = letter(self.partition, record, redriven);
                if self.filter.matches(&letter) {
                    return Ok(Some((letter, Place { span, class })));
                }
            }
            match self.consumer.next_batch().await {
                Some(chunk) => self.records = chunk?.records.into_iter(),
                None => return Ok(None),
            }
            if let Some(progress) = &self.progress {
                progress.with(|it| it.read += self.records.len() as u64);
            }
        }
    }
}

fn letter(partition: u32, record: StoredRecord, redriven: bool) -> DeadLetter {
    let mut headers = record.headers;
    let value_omitted = headers::value(&headers, headers::VALUE_OMITTED).is_some();
    let failure = FailureMetadata::parse(&headers);
    headers.retain(|header| !headers::is_failure_metadata(header.key_str()));
    DeadLetter {
        partition,
        offset: record.offset,
        timestamp: record.timestamp,
        failure,
        key: record.key,
        value: record.value,
        headers,
        value_omitted,
        redriven,
    }
}
