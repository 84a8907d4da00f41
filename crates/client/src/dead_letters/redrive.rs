//! Sends the dead letters of one partition back to their original topics.

use std::{collections::HashSet, sync::Arc};

use futures::future::{BoxFuture, OptionFuture};
use quipu_model::headers;

use super::{
    DeadLetter, DeadLetterQueue, DeadLetterReader, RedriveSummary,
    handled::{Handled, Place},
    intent::Intent,
    sqs::{SqsPartition, push_span},
};
use crate::{
    DeliveryFuture, Error, FailureMetadata, Payload, Producer, Queue, Record, Result,
    borrow_headers, dead_letter_topic,
};

/// The number of dead letters after which the progress of a redrive is committed.
const LETTERS_PER_COMMIT: usize = 1000;

pub(super) struct PartitionRedrive<'a> {
    queue: &'a DeadLetterQueue,
    producer: &'a Producer,
    sqs: Option<SqsPartition>,
    /// Whether the caller wants to send handled letters again.
    repeats: bool,
    /// The dead letters whose records are acknowledged.
    redriven: Handled,
    /// The dead letters in `redriven` and in `unacknowledged`.
    sent: Intent<'a>,
    /// A letter that was skipped has no delivery.
    unacknowledged: Vec<(Place, Option<DeliveryFuture>)>,
    /// The topics and groups that are known to have this dead-letter topic.
    origins: HashSet<(Arc<str>, String)>,
}

impl<'a> PartitionRedrive<'a> {
    pub(super) fn new(sent: Intent<'a>, producer: &'a Producer, sqs: Option<SqsPartition>) -> Self {
        Self {
            queue: sent.queue,
            producer,
            sqs,
            repeats: false,
            redriven: sent.handled.clone(),
            sent,
            unacknowledged: Vec::new(),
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
            let committed = self.commit_progress().await;
            sent?;
            summary.sent += committed?;
            Ok(())
        })
    }

    async fn send_all(
        &mut self,
        mut letters: DeadLetterReader<'_>,
        summary: &mut RedriveSummary,
    ) -> Result<()> {
        // A filter's queue comes from the caller, and the reader returns only its dead letters.
        let is_trusted = letters.filter.queue.is_some();
        while let Some((letter, place)) = letters.next().await? {
            let delivery = match letter.failure.as_ref().filter(|_| !letter.value_omitted) {
                Some(failure) if is_trusted || self.is_origin(failure).await? => {
                    self.sent.add(&place).await?;
                    Some(self.resend(&letter, failure).await?)
                }
                _ => {
                    summary.skipped += 1;
                    self.sent.handled.leave(&place);
                    None
                }
            };
            self.unacknowledged.push((place, delivery));
            if self.unacknowledged.len() == LETTERS_PER_COMMIT {
                summary.sent += self.commit_progress().await?;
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

    async fn resend(
        &self,
        letter: &DeadLetter,
        failure: &FailureMetadata,
    ) -> Result<DeliveryFuture> {
        let from = format!(
            "{}/{}/{}",
            self.queue.topic, letter.partition, letter.offset
        );
        let marks = [
            (headers::REDRIVEN, from.as_str()),
            (headers::REDRIVEN_FOR, &failure.group),
            (headers::REDRIVEN_TO, &failure.topic),
        ];
        let mut headers = borrow_headers(&letter.headers);
        for (name, value) in marks {
            headers.retain(|(other, _)| *other != name);
            headers.push((name, Some(value.as_bytes())));
        }
        let record = Record {
            key: letter.key.as_ref().map(Payload::from),
            value: letter.value.as_ref().map(Payload::from),
            ..Record::new(&failure.topic)
                .partition(failure.partition)
                .headers(&headers)
        };
        self.producer.enqueue(record).await
    }

    /// Waits until each sent record is acknowledged or has failed, and commits the acknowledged
    /// ones. Returns their number, or the first error.
    async fn commit_progress(&mut self) -> Result<u64> {
        let (mut acknowledged, mut spans) = (Vec::new(), Vec::new());
        let mut first_failure = Ok(());
        for (place, delivery) in self.unacknowledged.drain(..) {
            match OptionFuture::from(delivery).await {
                Some(Ok(_)) => {
                    self.redriven.add(&place);
                    push_span(&mut spans, place.span.clone());
                    acknowledged.push(place);
                }
                failed => {
                    self.redriven.leave(&place);
                    first_failure = first_failure.and(failed.transpose().map(drop));
                }
            }
        }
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
            _ => Ok(acknowledged.len() as u64),
        }
    }
}
