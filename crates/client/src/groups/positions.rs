//! The positions of a group member as a part of transactions.
//!
//! A transaction may commit only if the member has owned its input without interruption. Otherwise,
//! the next owner has started at the old offsets and produces the same output.

use std::{collections::HashMap, sync::Arc};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use quipu_model::Offset;
use quipu_proto::v1::TransactionalProducer;

use super::{
    admin::commit_offsets,
    config::TopicPartition,
    owned::{OwnedPartition, Ownership},
    progress::Progress,
};
use crate::{
    Consumer, Result, StartOffset,
    error::{Error, ErrorReason},
};

/// The positions of a group member in its partitions.
/// [`GroupConsumer::positions`](crate::GroupConsumer::positions) returns them.
#[derive(Clone, Debug)]
#[must_use = "pass the positions to `Transaction::send_offsets`"]
pub struct GroupPositions {
    tracker: PositionTracker,
    auto_commit: bool,
}

impl GroupPositions {
    /// Adds the positions to the current transaction of a producer.
    pub(crate) async fn send(&self, producer: TransactionalProducer) -> Result<()> {
        let PositionTracker {
            progress,
            partitions,
            ..
        } = &self.tracker;
        let (cluster, group) = (progress.cluster(), progress.group());
        if self.auto_commit {
            return Err(Error::invalid(format_args!(
                "the consumer of group {group:?} commits offsets outside of transactions: set its auto_commit_interval to None"
            )));
        }
        self.tracker.check_ownership()?;
        if partitions.is_empty() {
            return Ok(());
        }
        let offsets = partitions.iter().map(|((topic, partition), tracked)| {
            progress.group_offset(topic, *partition, tracked.captured)
        });
        let offsets: Vec<_> = offsets.collect();
        let (coordinator, member) = (progress.coordinator(), Some(progress.member()));
        commit_offsets(
            cluster,
            group,
            coordinator,
            member,
            Some(producer),
            &offsets,
        )
        .await?;
        for tracked in partitions.values() {
            *tracked.sent.lock() = tracked.captured;
        }
        // The member may have restarted a partition without the coordinator's knowledge. From now
        // on, every start waits for the pending offsets.
        self.tracker.check_ownership()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tracker.partitions.is_empty()
    }
}

#[derive(Clone, Debug)]
pub(super) struct PositionTracker {
    progress: Arc<Progress>,
    partitions: HashMap<TopicPartition, TrackedPartition>,
    /// A partition that the member lost after it had read beyond the sent position.
    interrupted: Option<TopicPartition>,
}

#[derive(Clone, Debug)]
struct TrackedPartition {
    ownership: Ownership,
    /// The position at the last capture or rewind.
    captured: Offset,
    /// The last position that a transaction has received. All captures share it.
    sent: Arc<Mutex<Offset>>,
}

impl PositionTracker {
    pub(super) fn new(progress: Arc<Progress>) -> Self {
        Self {
            progress,
            partitions: HashMap::new(),
            interrupted: None,
        }
    }

    pub(super) fn add(&mut self, partition: TopicPartition, ownership: Ownership) {
        let tracked = TrackedPartition {
            ownership,
            captured: ownership.start,
            sent: Arc::new(Mutex::new(ownership.start)),
        };
        self.partitions.insert(partition, tracked);
    }

    pub(super) fn remove(&mut self, partition: &TopicPartition, consumer: &Consumer) {
        if let Some(tracked) = self.partitions.remove(partition)
            && consumer.position(&partition.0, partition.1) != Some(*tracked.sent.lock())
        {
            self.interrupted = Some(partition.clone());
        }
    }

    pub(super) fn ownerships(&self) -> impl Iterator<Item = (&TopicPartition, Ownership)> {
        self.partitions
            .iter()
            .map(|(name, it)| (name, it.ownership))
    }

    /// Changes the progress in a partition, in the ownership that the consumer knows.
    pub(super) fn update(
        &self,
        partition: &TopicPartition,
        change: impl FnOnce(&mut OwnedPartition),
    ) {
        if let Some(tracked) = self.partitions.get(partition) {
            self.progress
                .update(partition, tracked.ownership.number, change);
        }
    }

    pub(super) fn has_moved(&self, consumer: &Consumer) -> bool {
        self.interrupted.is_some()
            || consumer.positions().any(|(partition, position)| {
                self.partitions
                    .get(&partition)
                    .is_some_and(|tracked| tracked.captured != position)
            })
    }

    pub(super) fn capture(&mut self, consumer: &Consumer, auto_commit: bool) -> GroupPositions {
        for (partition, position) in consumer.positions() {
            if let Some(tracked) = self.partitions.get_mut(&partition) {
                tracked.captured = position;
            }
        }
        GroupPositions {
            tracker: self.clone(),
            auto_commit,
        }
    }

    pub(super) fn rewind<'a>(
        &'a mut self,
        consumer: &'a mut Consumer,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let names: Vec<_> = self.partitions.keys().map(|it| (&*it.0, it.1)).collect();
            let committed = self.progress.stable_offsets(&names).await?.into_iter();
            let committed: HashMap<TopicPartition, Offset> = committed
                .map(|it| ((it.topic.into(), it.partition), it.offset))
                .collect();
            for (partition, tracked) in &mut self.partitions {
                let offset = *committed.get(partition).unwrap_or(&tracked.ownership.start);
                consumer
                    .seek(&partition.0, partition.1, StartOffset::Offset(offset))
                    .await?;
                self.progress
                    .update(partition, tracked.ownership.number, |it| {
                        it.seek(offset);
                        it.advance(offset);
                    });
                tracked.captured = offset;
                *tracked.sent.lock() = offset;
            }
            self.interrupted = None;
            Ok(())
        })
    }

    fn check_ownership(&self) -> Result<()> {
        let lost = self.partitions.iter().find_map(|(partition, tracked)| {
            (self.progress.ownership(partition) != Some(tracked.ownership)).then_some(partition)
        });
        let Some((topic, partition)) = self.interrupted.as_ref().or(lost) else {
            return Ok(());
        };
        let message = format_args!(
            "the member of group {:?} lost {topic}/{partition} during the transaction: rewind the consumer and read again",
            self.progress.group()
        );
        Err(Error::refused(ErrorReason::PartitionNotOwned, message))
    }
}
