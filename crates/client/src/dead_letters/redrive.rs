//! Sends the dead letters of one partition back.

use std::{collections::HashSet, sync::Arc};

use futures::future::BoxFuture;

use super::{
    DeadLetterQueue, DeadLetterReader, RedriveSummary,
    courier::{Courier, Fate, Parcel},
    handled::{Handled, Place},
    intent::Intent,
    marks::Marks,
    sqs::{SqsPartition, push_span},
};
use crate::{Error, FailureMetadata, Producer, Queue, Result, dead_letter_topic};

/// The number of dead letters after which the progress of a redrive is committed. A queue
/// recognizes the second copies of that many.
const LETTERS_PER_COMMIT: usize = 100;
/// The same for their size. They wait in memory until then.
const BYTES_PER_COMMIT: usize = 16 << 20;

pub(super) struct PartitionRedrive<'a> {
    queue: &'a DeadLetterQueue,
    courier: Courier<'a>,
    marks: Marks<'a>,
    sqs: Option<SqsPartition>,
    /// Whether the caller wants to send handled letters again.
    repeats: bool,
    /// The dead letters whose records are acknowledged.
    redriven: Handled,
    /// The dead letters in `redriven` and in `parcels`.
    sent: Intent<'a>,
    /// The letters since the last commit, and whether each has a parcel.
    places: Vec<(Place, bool)>,
    parcels: Vec<Parcel>,
    /// The topics and groups that are known to have this dead-letter topic.
    origins: HashSet<(Arc<str>, String)>,
}

impl<'a> PartitionRedrive<'a> {
    pub(super) fn new(
        sent: Intent<'a>,
        marks: Marks<'a>,
        producer: &'a Producer,
        sqs: Option<SqsPartition>,
    ) -> Self {
        Self {
            queue: sent.queue,
            courier: Courier::new(&sent.queue.client, producer),
            marks,
            sqs,
            repeats: false,
            redriven: sent.handled.clone(),
            sent,
            places: Vec::new(),
            parcels: Vec::new(),
            origins: HashSet::new(),
        }
    }

    /// Redrives the selected dead letters. After an error, the progress is committed nevertheless,
    /// so that the next redrive does not send the same records again.
    pub(super) fn run(
        mut self,
        letters: DeadLetterReader<'a>,
        summary: &'a mut RedriveSummary,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.repeats = letters.filter.include_redriven;
            let sent = self.send_all(letters, summary).await;
            let committed = self.commit_progress(summary).await;
            sent.and(committed)
        })
    }

    async fn send_all(
        &mut self,
        mut letters: DeadLetterReader<'_>,
        summary: &mut RedriveSummary,
    ) -> Result<()> {
        // A filter's queue comes from the caller, and the reader returns only its dead letters.
        let is_trusted = letters.filter.queue.is_some();
        let mut bytes = 0;
        while let Some((mut letter, place)) = letters.next().await? {
            let has_parcel = match letter.failure.take().filter(|_| !letter.value_omitted) {
                Some(failure) if is_trusted || self.is_origin(&failure).await? => {
                    self.sent.add(&place).await?;
                    let parcel = Parcel::new(&self.marks, letter, failure);
                    bytes += parcel.size();
                    self.parcels.push(parcel);
                    true
                }
                _ => {
                    self.sent.handled.leave(&place);
                    false
                }
            };
            self.places.push((place, has_parcel));
            if self.places.len() == LETTERS_PER_COMMIT || bytes >= BYTES_PER_COMMIT {
                self.commit_progress(summary).await?;
                bytes = 0;
            }
        }
        Ok(())
    }

    /// Returns whether the queue that a dead letter names has this dead-letter topic. Any producer
    /// can write those headers, so they alone must not choose the topic that a redrive writes to.
    async fn is_origin(&mut self, failure: &FailureMetadata) -> Result<bool> {
        let FailureMetadata { topic, group, .. } = failure;
        let origin = (Arc::clone(topic), group.clone());
        // Dead letters outlast their queue, and a transforming worker has no queue.
        if dead_letter_topic(topic, group).is_ok_and(|name| name == self.queue.topic)
            || self.origins.contains(&origin)
        {
            return Ok(true);
        }
        let queue = Queue::with_group(&self.queue.client, topic, group);
        match queue.dead_letter_topic().await {
            Ok(Some(name)) if name == self.queue.topic => {
                self.origins.insert(origin);
                Ok(true)
            }
            Err(error) if error.is_retryable() => Err(error),
            _ => Ok(false),
        }
    }

    /// Delivers the parcels, and commits those that have arrived. Returns the first error.
    async fn commit_progress(&mut self, summary: &mut RedriveSummary) -> Result<()> {
        let parcels = std::mem::take(&mut self.parcels);
        let mut fates = self.courier.deliver(&parcels).await.into_iter();
        let (mut acknowledged, mut spans) = (Vec::new(), Vec::new());
        let mut first_failure = Ok(());
        for (place, has_parcel) in self.places.drain(..) {
            let has_arrived = match has_parcel.then(|| fates.next()).flatten() {
                Some(Fate::Arrived) => Ok(true),
                Some(Fate::Appending(delivery)) => delivery.await.map(|_| true),
                Some(Fate::Failed(error)) => Err(error),
                Some(Fate::Skipped) | None => {
                    summary.skipped += 1;
                    Ok(false)
                }
            };
            if let Ok(true) = has_arrived {
                self.redriven.add(&place);
                push_span(&mut spans, place.span.clone());
                acknowledged.push(place);
            } else {
                self.redriven.leave(&place);
                first_failure = first_failure.and(has_arrived.map(drop));
            }
        }
        summary.sent += acknowledged.len() as u64;
        if !acknowledged.is_empty() {
            self.sent.commit(self.redriven.encode()).await?;
            if let Some(sqs) = &self.sqs {
                sqs.remove(&spans).await?;
            }
        }
        first_failure?;
        let twice = acknowledged.iter();
        match twice.filter(|it| self.sent.is_handled_by_other(it)).count() {
            twice @ 1.. if !self.repeats => Err(Error::invalid(format_args!(
                "another redrive or discard has also handled {twice} dead letters of {} that this redrive has sent: let it end, and then redrive the rest",
                self.queue.topic
            ))),
            _ => Ok(()),
        }
    }
}
