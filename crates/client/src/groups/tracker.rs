//! The handle with which an application says which records it has finished.

use std::{iter, sync::Arc};

use super::{config::TopicPartition, owned::RecordId, progress::Progress};
use crate::{ConsumerBatch, ConsumerRecord, Result};

/// What the consumer returns: a record or a batch.
pub(super) trait Records {
    fn ids(&self) -> impl Iterator<Item = RecordId> + Clone;
}

impl Records for ConsumerRecord {
    fn ids(&self) -> impl Iterator<Item = RecordId> + Clone {
        iter::once((self.offset, self.timestamp))
    }
}

impl Records for ConsumerBatch {
    fn ids(&self) -> impl Iterator<Item = RecordId> + Clone {
        self.records.iter().map(|it| (it.offset, it.timestamp))
    }
}

/// Marks the records of a [`GroupConsumer`](crate::GroupConsumer) as finished, in any order and
/// from any task. [`GroupConsumer::tracker`](crate::GroupConsumer::tracker) returns it, and it is
/// cheap to clone.
///
/// The consumer commits each partition only up to its first unfinished record. The next owner
/// starts there, and also repeats the finished records behind it.
///
/// - Finish each record that must not come again, also one that the application skips. The consumer
///   logs a warning for each minute in which one record holds back its partition.
/// - A partition that moves to another member waits for its unfinished records: for 30 s, or for
///   half of the [`rebalance_timeout`](crate::GroupConfig::rebalance_timeout) if that is less.
/// - [`GroupConsumer::close`](crate::GroupConsumer::close) does not wait. Await the handlers first.
#[derive(Clone, Debug)]
pub struct RecordTracker {
    pub(super) progress: Arc<Progress>,
}

impl RecordTracker {
    /// Marks a record as finished. This sends no request. It has no effect if the record is already
    /// finished, or if its partition has moved to another member.
    ///
    /// The topic, the partition, the offset and the timestamp identify the record.
    pub fn finish(&self, record: &ConsumerRecord) {
        let partition = (Arc::clone(&record.topic), record.partition);
        self.progress.finish(&partition, record.ids());
    }

    /// Marks the records of a batch as finished, like [`RecordTracker::finish`].
    pub fn finish_batch(&self, batch: &ConsumerBatch) {
        let partition = (Arc::clone(&batch.topic), batch.partition);
        self.progress.finish(&partition, batch.ids());
    }

    /// Returns a token that finishes the record later. Unlike the record, it keeps no fetched
    /// message in memory.
    pub fn token(&self, record: &ConsumerRecord) -> RecordToken {
        RecordToken {
            progress: Arc::clone(&self.progress),
            partition: (Arc::clone(&record.topic), record.partition),
            record: (record.offset, record.timestamp),
        }
    }

    /// Commits what is finished without a gap. A consumer with automatic commits needs no such
    /// call. Others can make it in a [`RebalanceListener`](crate::RebalanceListener).
    ///
    /// # Errors
    /// Returns the errors of [`GroupConsumer::commit`](crate::GroupConsumer::commit).
    pub async fn commit(&self) -> Result<()> {
        self.progress.commit_and_report().await
    }
}

/// Finishes one record, like [`RecordTracker::finish`]. Dropping it leaves the record unfinished.
#[derive(Debug)]
#[must_use = "no commit passes the record until its token is finished"]
pub struct RecordToken {
    progress: Arc<Progress>,
    partition: TopicPartition,
    record: RecordId,
}

impl RecordToken {
    /// Marks the record as finished. This sends no request.
    pub fn finish(self) {
        self.progress
            .finish(&self.partition, iter::once(self.record));
    }
}
