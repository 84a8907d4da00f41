//! Ends the messages of an SQS queue with their retention period. The log keeps them for longer,
//! because it deletes whole segments.

use futures::future::BoxFuture;
use quipu_coordinator::group::GroupId;
use quipu_metadata::{Author, BrokerError, MetadataImage, Topic};
use quipu_model::{Offset, TimestampMs, batch::Record, headers};
use quipu_proto::peer::v1::{AlterGroup, change_request::Change};
use quipu_storage::io::Clock;

use crate::{led::LedQueue, queues::Queues};

/// The label with the time before which messages had expired at the last change of the period. A
/// queue finishes an old message only when it meets it, so a longer period would bring some back.
const EXPIRED_LABEL: &str = "quipu.label.sqs.ExpiredBeforeMs";
/// The settings of a topic that can lengthen the period.
const PERIOD_SETTINGS: [&str; 2] = ["retention.ms", "cleanup.policy"];
/// The setting of the cluster that gives the period to topics without one.
const DEFAULT_PERIOD: &str = "log.retention.ms";

/// A producer of another protocol chooses its timestamps, so they prove no age.
fn is_older(record: &Record, cutoff: TimestampMs) -> bool {
    record.timestamp < cutoff && headers::value(&record.headers, headers::SQS_ID).is_some()
}

/// Returns the timestamp of the oldest message that a group may deliver, if it has that limit.
/// `now` gives the time that a majority confirms.
fn cutoff(
    image: &MetadataImage,
    topic: &Topic,
    group: &GroupId,
    now: impl FnOnce() -> Option<TimestampMs>,
) -> Option<TimestampMs> {
    let (configs, topic) = (&image.group_configs, &topic.config);
    let config = configs.config(group);
    if !config.is_sqs_queue || !config.queue.scans || config.retains_unfinished {
        return None;
    }
    let period_ms = topic.retention_ms.filter(|_| topic.cleanup.delete);
    let of_period = period_ms.and_then(|it| Some(now()?.get().saturating_sub_unsigned(it)));
    let label = configs.setting(group, EXPIRED_LABEL);
    let expired: Option<i64> = label.and_then(|it| it.parse().ok());
    of_period.max(expired).map(TimestampMs::new)
}

impl Queues {
    /// Makes the expiry of messages final, before some settings of their topic change.
    ///
    /// # Errors
    /// Returns an error if the cluster metadata cannot be changed now.
    pub fn keep_expired<'a>(
        &'a self,
        topic: &'a str,
        changes: impl Fn(&str) -> bool,
        author: Author<'a>,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        let changes_period = PERIOD_SETTINGS.into_iter().any(changes);
        Box::pin(async move {
            let is_named = |it: &Topic| it.name.as_str() == topic;
            match changes_period {
                true => self.store_cutoffs(&is_named, author).await,
                false => Ok(()),
            }
        })
    }

    /// Like [`Self::keep_expired`], before some settings of the cluster change.
    ///
    /// # Errors
    /// Returns an error if the cluster metadata cannot be changed now.
    pub fn keep_expired_by_default<'a>(
        &'a self,
        changes: impl Fn(&str) -> bool,
        author: Author<'a>,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        let changes_period = changes(DEFAULT_PERIOD);
        Box::pin(async move {
            let has_default = |it: &Topic| !it.settings.contains_key("retention.ms");
            match changes_period {
                true => self.store_cutoffs(&has_default, author).await,
                false => Ok(()),
            }
        })
    }

    async fn store_cutoffs(
        &self,
        select: &(dyn Fn(&Topic) -> bool + Sync),
        author: Author<'_>,
    ) -> Result<(), BrokerError> {
        // A time from after the answer could belong to a longer period than the known one.
        let (now, controller) = (self.node.clock.confirmed(), self.node.controller()?);
        controller.catch_up().await?;
        let image = self.node.metadata.image();
        let change_of = |topic: &Topic| {
            let group = GroupId::new(topic.name.as_str()).ok();
            let group = group.filter(|it| image.group_configs.is_queue(topic.id, it))?;
            let cutoff = cutoff(&image, topic, &group, || now)?;
            Some(Change::AlterGroup(AlterGroup {
                group: group.to_string(),
                set: [(EXPIRED_LABEL.to_owned(), cutoff.get().to_string())].into(),
                reset: Vec::new(),
            }))
        };
        let selected = image.topics().filter(|it| select(it));
        for change in Vec::from_iter(selected.filter_map(|it| change_of(it))) {
            controller.change_and_wait(change, author).await?;
        }
        Ok(())
    }
}

impl LedQueue<'_> {
    fn retention_cutoff(&self, group: &GroupId) -> Option<TimestampMs> {
        let node = &self.queues.node;
        cutoff(&node.metadata.image(), &self.topic, group, || {
            node.clock.confirmed()
        })
    }

    /// Returns whether some of a group's next records are too old. It then finishes them, and all
    /// others that are known to be as old.
    pub(crate) async fn finish_outlived(
        &self,
        group: &GroupId,
        records: &[Record],
    ) -> Result<bool, BrokerError> {
        let Some(cutoff) = self.retention_cutoff(group) else {
            return Ok(false);
        };
        let outlived = records.iter().filter(|it| is_older(it, cutoff));
        let singles = Vec::from_iter(outlived.map(|it| it.offset));
        if singles.is_empty() {
            return Ok(false);
        }
        let end = Box::pin(self.outlived_end(group, cutoff)).await?;
        let group = group.clone();
        let purging = self.queue.call(move |queues, now, effects| {
            queues.purge_outlived(now, &group, end, &singles, effects)
        });
        purging.await??;
        Ok(true)
    }

    /// Like [`Self::finish_outlived`], for a group that no member may have asked.
    pub(crate) async fn finish_outlived_head(&self, group: &GroupId) -> Result<(), BrokerError> {
        if self.retention_cutoff(group).is_none() {
            return Ok(());
        }
        let (own, end) = (group.clone(), self.readable_end(group));
        let asking = self
            .queue
            .prepare(move |queues, _, _| queues.head(&own, end, 1));
        let head = asking.await?.unwrap_or_default();
        if !head.is_empty() {
            let read = self.read(group, &head, 0).await?;
            self.finish_outlived(group, &read.records).await?;
        }
        Ok(())
    }

    /// Returns an offset before which the log has only records that were stored before a time.
    async fn outlived_end(
        &self,
        group: &GroupId,
        cutoff: TimestampMs,
    ) -> Result<Offset, BrokerError> {
        let readable = self.readable_end(group);
        let fresh = self.data.offset_for_timestamp(cutoff).await?;
        let end = fresh.map_or(readable, |it| it.offset.min(readable));
        if end <= self.data.start_offset() {
            return Ok(Offset::ZERO);
        }
        let last = Offset::new(end.get() - 1);
        let record = self.queues.pages.record(None, &self.data, last).await?;
        Ok(match record.is_some_and(|it| is_older(&it, cutoff)) {
            true => end,
            false => Offset::ZERO,
        })
    }
}
