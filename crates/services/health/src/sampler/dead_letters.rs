//! Counts the dead letters that were not redriven, on the leaders of the dead-letter topics.
//!
//! Several queues can share a dead-letter topic, so the count uses the headers of the letters. Each
//! letter is read once, and again after a redrive or a deletion in its partition.

use std::{collections::BTreeMap, time::Duration};

use quipu_coordinator::queue::OffsetRange;
use quipu_metadata::{MetadataImage, Role};
use quipu_model::{
    Isolation, Offset, PartitionKey, RedrivenOffsets, TopicName,
    batch::{Record, split_batches},
    headers,
};
use quipu_node::{LogEnds, read_visible};
use quipu_queues::QueueName;
use quipu_replication::Partition;
use tokio::time::{Instant, timeout_at};

use super::{Sampler, redrives};

/// The time after which a measurement reads no more letters. The next measurement continues.
const READ_TIMEOUT: Duration = Duration::from_millis(100);
const READ_BYTES: usize = 256 << 10;
/// The maximum number of queues in one partition. Clients can write letters with any headers.
const MAX_QUEUES: usize = 1000;

/// The counts of the partitions that this node leads.
#[derive(Debug, Default)]
pub(super) struct DeadLetterCounts(BTreeMap<PartitionKey, PartitionCounts>);

#[derive(Debug, Default)]
struct PartitionCounts {
    /// The offsets that do not count, because their letters were redriven or deleted.
    skipped: RedrivenOffsets,
    /// The first offset that was not read yet.
    next: Offset,
    by_queue: BTreeMap<QueueName, u64>,
    /// The counts from before the last redrive, until the new ones are complete.
    earlier: Option<BTreeMap<QueueName, u64>>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Count {
    pub(super) letters: u64,
    /// Whether the number is an earlier one, or lacks letters that are not read yet.
    pub(super) is_partial: bool,
}

impl DeadLetterCounts {
    /// Returns the number of dead letters of each queue in each partition.
    pub(super) async fn update(&mut self, sampler: &Sampler) -> Vec<(QueueName, Count)> {
        let image = sampler.node.metadata.image();
        let led = led_partitions(sampler, &image);
        let mut topics: Vec<_> = led.iter().map(|(topic, _)| topic.clone()).collect();
        topics.dedup();
        let redrives = redrives::read(sampler, topics).await;
        let (mut known, mut all) = (std::mem::take(&mut self.0), Vec::new());
        let deadline = Instant::now() + READ_TIMEOUT;
        for (topic, partition) in led {
            let key = partition.key();
            let mut counts = known.remove(&key).unwrap_or_default();
            let (end, mut is_partial) = (partition.last_stable_offset(), true);
            // Without a response of the coordinator, the previous count remains.
            if let Some(redrive) = redrives.get(topic.as_str())
                && let Some(deleted) = deleted_by_sqs(sampler, &image, key).await
            {
                let redriven = redrive.get(&key.partition.get());
                let mut handled = redriven.cloned().unwrap_or_default();
                for range in deleted {
                    handled.insert(range.first.get()..range.end.get());
                }
                counts.skip(handled, partition.start_offset());
                while Instant::now() < deadline
                    && let Ok(Some(())) = timeout_at(deadline, counts.read(&partition)).await
                {
                    tokio::task::yield_now().await;
                }
                is_partial = counts.next < end;
            }
            counts.earlier.take_if(|_| !is_partial);
            let current = counts.earlier.as_ref().unwrap_or(&counts.by_queue).iter();
            let current = current.filter(|(queue, _)| writes_to(&image, queue, &topic));
            all.extend(current.map(|(queue, &letters)| {
                (
                    queue.clone(),
                    Count {
                        letters,
                        is_partial,
                    },
                )
            }));
            self.0.insert(key, counts);
        }
        all
    }
}

/// Returns the letters that have left their topic's SQS queue, or `None` if it does not answer.
async fn deleted_by_sqs(
    sampler: &Sampler,
    image: &MetadataImage,
    key: PartitionKey,
) -> Option<Vec<OffsetRange>> {
    let topic = image.topic_by_id(key.topic)?;
    if !image.owner_of(topic).is(Role::SqsQueue) {
        return Some(Vec::new());
    }
    let (group, queue) = (image.namesake(topic)?, sampler.queues.partition(key)?);
    let listing = queue.prepare(move |queues, _, _| queues.finished(&group).unwrap_or_default());
    timeout_at(Instant::now() + READ_TIMEOUT, listing)
        .await
        .ok()?
        .ok()
}

/// Returns the partitions of dead-letter topics that this node leads and that contain records.
fn led_partitions(sampler: &Sampler, image: &MetadataImage) -> Vec<(TopicName, Partition)> {
    let configured = image
        .group_configs
        .dead_letter_topics(|id| Some(&image.topic_by_id(id)?.name));
    let mut led = Vec::new();
    for entry in sampler.node.table.snapshot().values() {
        let name = &entry.topic.name;
        // The metadata does not list the topics of share groups, so it lacks their default names.
        if configured.contains(name) || name.as_str().ends_with(".dead") {
            let filled = entry.led().filter(|it| it.start_offset() < it.end_offset());
            led.extend(filled.map(|partition| (name.clone(), partition.clone())));
        }
    }
    led
}

/// Returns whether a queue exists and has this dead-letter topic.
fn writes_to(image: &MetadataImage, queue: &QueueName, target: &TopicName) -> bool {
    let (configs, QueueName { topic, group }) = (&image.group_configs, queue);
    let exists = image
        .topic(topic)
        .is_some_and(|it| configs.may_read(it.id, group));
    let configured = configs.config(group).dead_letter_topic(topic, group);
    exists && configured.is_ok_and(|name| name.as_ref() == Some(target))
}

impl PartitionCounts {
    /// Begins to count again if other letters are redriven or deleted than before.
    fn skip(&mut self, mut redriven: RedrivenOffsets, log_start: Offset) {
        redriven.advance_to(log_start.get());
        if redriven != self.skipped {
            let counts = std::mem::take(&mut self.by_queue);
            *self = Self {
                earlier: self
                    .earlier
                    .take()
                    .or(Some(counts).filter(|it| !it.is_empty())),
                next: Offset::new(redriven.next()),
                skipped: redriven,
                by_queue: BTreeMap::new(),
            };
        }
    }

    /// Counts the next batches. Returns `None` if there are none, or if they cannot be read.
    async fn read(&mut self, partition: &Partition) -> Option<()> {
        let (from, ends) = (self.next, LogEnds::of(partition));
        let reading = read_visible(partition, from, READ_BYTES, Isolation::ReadCommitted, ends);
        let visible = reading.await.ok()?;
        let batches = split_batches(visible.bytes).map_while(Result::ok);
        let records = batches.filter_map(|batch| batch.records().ok());
        for letter in records.flat_map(|records| records.map_while(Result::ok)) {
            if letter.offset >= from && !self.skipped.has(&letter) {
                self.count(&letter);
            }
        }
        self.next = visible.next_offset;
        (self.next > from).then_some(())
    }

    fn count(&mut self, letter: &Record) {
        let text = |name| headers::text(&letter.headers, name);
        if let (Some(topic), Some(group)) = (text(headers::ORIGIN_TOPIC), text(headers::GROUP))
            && let Ok(queue) = QueueName::new(topic, group)
            && (self.by_queue.len() < MAX_QUEUES || self.by_queue.contains_key(&queue))
        {
            *self.by_queue.entry(queue).or_default() += 1;
        }
    }
}
