//! Counts the dead letters that were not redriven, on the leaders of the dead-letter topics.
//!
//! Several queues can share a dead-letter topic, so the count uses the headers of the letters. Each
//! letter is read once, and again after a redrive or a deletion near it.

use std::{cell::LazyCell, collections::BTreeMap, time::Duration};

use quipu_coordinator::queue::OffsetRange;
use quipu_metadata::{MetadataImage, Role};
use quipu_model::{Isolation, Offset, PartitionKey, TopicName, batch::split_batches};
use quipu_node::{LogEnds, read_visible};
use quipu_queues::QueueName;
use quipu_replication::Partition;
use tokio::time::{Instant, timeout_at};

use super::{
    Sampler,
    gaps::dead_letter_sources,
    letter_counts::{LetterCounts, Uncounted},
    redrives,
};

/// The time after which a measurement reads no more letters. The next measurement continues.
const READ_TIMEOUT: Duration = Duration::from_millis(100);
const READ_BYTES: usize = 256 << 10;

/// The counts of the partitions that this node leads.
#[derive(Debug, Default)]
pub(super) struct DeadLetterCounts(BTreeMap<PartitionKey, LetterCounts>);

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
        let sources = LazyCell::new(|| dead_letter_sources(&image));
        for (topic, partition) in led {
            let key = partition.key();
            let mut counts = known.remove(&key).unwrap_or_default();
            let (end, mut is_partial) = (partition.last_stable_offset().get(), true);
            // Without a response of the coordinator, the previous count remains.
            if let Some(redrive) = redrives.get(topic.as_str())
                && let Some(deleted) = deleted_by_sqs(sampler, &image, key).await
            {
                let redriven = redrive.get(&key.partition.get());
                let mut handled = redriven.cloned().unwrap_or_default();
                for range in deleted {
                    handled.insert(range.first.get()..range.end.get());
                }
                handled.advance_to(partition.start_offset().get());
                counts.skip(handled);
                while Instant::now() < deadline
                    && let Some(next) = counts.uncounted(end)
                    && let Ok(Some(())) =
                        timeout_at(deadline, read(&mut counts, next, &partition)).await
                {
                    tokio::task::yield_now().await;
                }
                is_partial = counts.uncounted(end).is_some();
            }
            let mut current = counts.by_queue();
            current.retain(|queue, _| writes_to(&image, queue, &topic));
            if is_partial {
                // The unread letters can belong to any of the topic's queues.
                for source in sources.iter().filter(|it| it.target == topic) {
                    current.entry(&source.queue).or_default();
                }
            }
            let count = |letters| Count {
                letters,
                is_partial,
            };
            all.extend(
                current
                    .into_iter()
                    .map(|(queue, it)| (queue.clone(), count(it))),
            );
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

/// Counts the next batches. Returns `None` if they cannot be read.
async fn read(counts: &mut LetterCounts, next: Uncounted, partition: &Partition) -> Option<()> {
    let (from, ends) = (Offset::new(next.first_needed), LogEnds::of(partition));
    let reading = read_visible(partition, from, READ_BYTES, Isolation::ReadCommitted, ends);
    let visible = reading.await.ok().filter(|it| it.next_offset > from)?;
    let offsets = next.offsets.start..next.offsets.end.min(visible.next_offset.get());
    let batches = split_batches(visible.bytes).map_while(Result::ok);
    let records = batches.filter_map(|batch| batch.records().ok());
    let letters = records.flat_map(|records| records.map_while(Result::ok));
    counts.add(offsets, letters, ends.last_stable_offset.get());
    Some(())
}
