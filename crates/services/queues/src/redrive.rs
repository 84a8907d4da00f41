//! Gives dead letters back to their queue, without a write to its topic.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use quipu_coordinator::{
    group::GroupId,
    queue::{Acquired, Redrive, Redriven},
};
use quipu_metadata::{
    BrokerError, REDRIVE_LEVEL, Reason, UPGRADE_ADVICE, internal_topic_error, queue_state_key,
};
use quipu_model::{
    LeaderEpoch, PartitionId, TimestampMs,
    batch::{BatchBuilder, Compression, Record, RecordHeader},
    headers,
};
use quipu_node::Records;
use quipu_proto::peer::v1::change_request::Change;

use crate::{
    inspect::{attributes, moved_copy},
    led::LedQueue,
    letter::Letter,
    messages::QueueName,
    operations::RedriveLetters,
    queues::Queues,
};

const MAX_LETTERS: usize = 1000;

impl Queues {
    /// Returns for the first letters whether the queue delivers them.
    pub fn redrive<'a>(
        self: &'a Arc<Self>,
        name: &'a QueueName,
        partition: PartitionId,
        letters: &'a [Letter],
    ) -> BoxFuture<'a, Result<Vec<bool>, BrokerError>> {
        Box::pin(async move {
            let topic = Arc::clone(&self.node.topic(name.topic.as_str())?.topic);
            if topic.name.is_internal() {
                return Err(internal_topic_error(&topic.name));
            }
            if !(1..=MAX_LETTERS).contains(&letters.len()) {
                let message = format!("a redrive has 1 to {MAX_LETTERS} letters: send that many");
                return Err(BrokerError::new(Reason::InvalidRequest, message));
            }
            self.use_redrive_level().await?;
            // The leader would create the state of queues for a topic that has none.
            let state = queue_state_key(topic.key(PartitionId::new(0)));
            if self.node.metadata.image().assignment(state).is_none() {
                return Err(name.unknown_error());
            }
            let records = Vec::from_iter(letters.iter().map(|it| it.record.clone()));
            let schemas = &self.appender.schemas;
            schemas.check_records(&topic, &records).await?;
            let group = &name.group;
            self.on_leader_of(&name.topic, partition, RedriveLetters { group, letters })
                .await
        })
    }

    /// Makes the cluster refuse the nodes that cannot read redriven records and ids of moves.
    pub(crate) async fn use_redrive_level(&self) -> Result<(), BrokerError> {
        if self.node.metadata.image().used_feature_level >= REDRIVE_LEVEL {
            return Ok(());
        }
        if !self.node.metadata.image().supports(REDRIVE_LEVEL) {
            let message =
                format!("a node runs a version that redrives through the topic: {UPGRADE_ADVICE}");
            return Err(BrokerError::new(Reason::UpgradeRequired, message));
        }
        let change = Change::UseFeatureLevel(REDRIVE_LEVEL);
        self.node.controller()?.change_and_wait(change, None).await
    }
}

impl LedQueue<'_> {
    pub(crate) async fn redrive(
        &self,
        group: &GroupId,
        letters: &[Letter],
    ) -> Result<Vec<bool>, BrokerError> {
        // This creates the group of a queue in an added partition.
        self.groups().await?;
        let (config, now) = (self.queues.group_config(group), self.queues.node.now());
        let redrives = letters.iter().map(|letter| {
            let record = detached(&letter.record, now);
            let attributes = attributes(&record, &config);
            let moved = moved_copy(&letter.record, false);
            Redrive {
                record,
                attributes,
                moved,
            }
        });
        let (own, redrives, end) = (group.clone(), redrives.collect(), self.high_watermark());
        let storing = self
            .queue
            .answer(move |queues, now, effects| queues.redrive(now, &own, redrives, end, effects));
        let mut accepted = Vec::new();
        for (result, letter) in storing.await??.into_iter().zip(letters) {
            let is_accepted = match result {
                Redriven::Stored => true,
                Redriven::Unfinished => self.has_original(letter).await?,
                Redriven::Occupied => false,
            };
            // The client would append the letter, and only its headers identify a second copy.
            if !is_accepted && !config.reads_headers && group.as_str() == self.topic.name.as_str() {
                match accepted.is_empty() {
                    true => return Err(unread_headers_error(group, letter)),
                    false => break,
                }
            }
            accepted.push(is_accepted);
        }
        if accepted.is_empty() {
            let message = format!(
                "the queue of group {group} takes no more dead letters in partition {} of {}: run its consumers, and redrive the rest",
                self.data.key().partition,
                self.topic.name
            );
            return Err(BrokerError::new(Reason::QueueFull, message));
        }
        Ok(accepted)
    }

    /// Returns whether the log has the message that has failed, and not one of a later topic.
    async fn has_original(&self, letter: &Letter) -> Result<bool, BrokerError> {
        let offset = letter.record.offset;
        if !(self.data.start_offset()..self.high_watermark()).contains(&offset) {
            return Ok(false);
        }
        let stored = self.queues.pages.record(None, &self.data, offset).await?;
        Ok(stored.is_some_and(|it| it.timestamp == letter.origin_timestamp))
    }
}

fn unread_headers_error(group: &GroupId, letter: &Letter) -> BrokerError {
    let message = format!(
        "group {group} has not finished another message at offset {}, and could not recognize a second copy of this dead letter: redrive it later, or set quipu.share.headers=true for the group",
        letter.record.offset
    );
    BrokerError::new(Reason::InvalidRequest, message)
}

/// Returns a copy with a new time. The parts of the original keep a whole request in memory.
fn detached(record: &Record, now: TimestampMs) -> Record {
    let copy = |bytes: &Bytes| Bytes::copy_from_slice(bytes);
    let for_consumers = record.headers.iter().filter(|it| it.key != headers::MOVED);
    let headers = for_consumers.map(|it| RecordHeader {
        key: copy(&it.key),
        value: it.value.as_ref().map(copy),
    });
    Record {
        offset: record.offset,
        timestamp: now,
        key: record.key.as_ref().map(copy),
        value: record.value.as_ref().map(copy),
        headers: headers.collect(),
    }
}

/// Returns a batch for each acquired record, as Kafka's share consumers expect.
pub(crate) fn batches_of(records: &[Record], acquired: &[Acquired]) -> Result<Bytes, BrokerError> {
    let mut batches = Vec::new();
    for record in records {
        let index = acquired.partition_point(|it| it.range.end <= record.offset);
        let run = acquired.get(index);
        if run.is_some_and(|it| it.range.contains(record.offset)) {
            let mut builder = BatchBuilder::new(Compression::None);
            record.append_to(&mut builder, record.timestamp);
            let batch = builder
                .build()?
                .stamped(record.offset, LeaderEpoch::new(-1));
            batches.extend_from_slice(batch.bytes());
        }
    }
    Ok(batches.into())
}
