//! A consumer that shares partitions with the other members of its group.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{Stream, StreamExt, future::BoxFuture};
use quipu_model::{Cursor, Offset};
use tokio::{
    sync::mpsc,
    task::{JoinHandle, coop},
    time::timeout,
};

use super::{
    config::{GroupConfig, TopicPartition},
    membership::{Command, Event, MembershipManager},
    positions::{GroupPositions, PositionTracker},
    progress::Progress,
    tracker::{RecordTracker, Records},
};
use crate::{
    Consumer, ConsumerBatch, ConsumerRecord, ConsumerStatistics, Result, StartOffset,
    StatisticsHandle,
    cluster::Cluster,
    error::{Error, ErrorReason},
};

/// Half of the budget with which tokio runs a task. A task that has just been woken therefore
/// always gets a record.
const MAX_HANDLER_COST: u128 = 64;

/// A member of a consumer group. The group distributes the partitions of its topics over its
/// members.
///
/// [`GroupConsumer::recv`] returns single records, and [`GroupConsumer::next_batch`] returns whole
/// batches. A group consumer is also a [`Stream`] of records. [`GroupConsumer::partitions`] returns
/// a stream for each partition.
///
/// # Offsets
///
/// The group processes each record at least once. The offsets of processed records are committed
/// every [`GroupConfig::auto_commit_interval`], when a partition moves to another member, and by
/// [`GroupConsumer::close`]. After a crash, records since the last commit are processed again.
///
/// Only the application finishes a record: with a [tracker](GroupConsumer::tracker), with the
/// tokens of [`GroupConsumer::partitions`], or with its own [commit](GroupConsumer::commit) if
/// automatic commits are off. Neither the next read nor `close` does. With automatic commits, a
/// read without a tracker fails.
///
/// # Rebalances
///
/// When members join or leave, only the partitions that move are interrupted.
/// [`RebalanceListener`](crate::RebalanceListener) receives notifications about them.
///
/// # Errors
///
/// Lost connections and changes of the coordinator cause no errors. If a broker does not know an
/// assigned partition yet, the consumer retries until it does. An error usually belongs to one
/// partition. The consumer does not read that partition until the application calls
/// [`GroupConsumer::seek`] or the partition is assigned again. It continues with the others. If the
/// group cannot be joined, the consumer returns the error and then `None`.
///
/// # Example
///
/// ```
/// use quipu_client::GroupConfig;
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let cluster = quipu_testing::TestCluster::start(1).await?;
/// # cluster.create_topic("orders", 1).await?;
/// # let client = cluster.client();
/// # let producer = client.producer(Default::default()).await?;
/// # producer.send(quipu_client::Record::new("orders").value("2 apples")).await?;
/// # producer.send(quipu_client::Record::new("orders").value("closing time")).await?;
/// let mut orders = client.group_consumer(GroupConfig::new("billing", "orders"))?;
/// let tracker = orders.tracker();
/// while let Some(record) = orders.recv().await.transpose()? {
///     println!("billed {}", record.text()?);
///     tracker.finish(&record);
///     if record.text()? == "closing time" {
///         break;
///     }
/// }
/// // Commits the offsets, and leaves the partitions to the other members.
/// orders.close().await?;
/// # assert_eq!(client.admin().list_group_offsets("billing").await?[0].offset.get(), 2);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct GroupConsumer {
    pub(super) consumer: Consumer,
    config: Arc<GroupConfig>,
    pub(super) progress: Arc<Progress>,
    pub(super) positions: PositionTracker,
    pub(super) events: mpsc::UnboundedReceiver<Event>,
    commands: mpsc::UnboundedSender<Command>,
    membership: Option<JoinHandle<()>>,
    has_tracker: bool,
    has_asked_for_tracker: bool,
    pub(super) is_finished: bool,
    /// The partitions that came or went since [`Self::take_moved_partitions`]. It is `None` unless
    /// partitions start paused.
    moved: Option<Vec<TopicPartition>>,
}

impl GroupConsumer {
    pub(crate) fn start(cluster: Arc<Cluster>, config: GroupConfig) -> Result<Self> {
        config.check()?;
        let progress = Progress::new(Arc::clone(&cluster), config.group.clone());
        let progress = Arc::new(progress);
        let (event_sender, events) = mpsc::unbounded_channel();
        let (commands, command_receiver) = mpsc::unbounded_channel();
        let consumer = Consumer::for_group_member(
            Arc::clone(&cluster),
            &config.group,
            config.consumer.clone(),
        );
        let config = Arc::new(config);
        tokio::spawn(warn_missing_topics(
            Arc::clone(&cluster),
            config.group.clone(),
            config.topics.clone(),
        ));
        let membership = MembershipManager::new(
            Arc::clone(&config),
            Arc::clone(&progress),
            event_sender,
            command_receiver,
        );
        Ok(Self {
            consumer,
            config,
            positions: PositionTracker::new(Arc::clone(&progress)),
            progress,
            events,
            commands,
            membership: Some(tokio::spawn(membership.run())),
            has_tracker: false,
            has_asked_for_tracker: false,
            is_finished: false,
            moved: None,
        })
    }

    /// Returns the handle that marks records as finished. Take it before the first read. No commit
    /// then passes a record before [`RecordTracker::finish`].
    ///
    /// [`GroupConsumer::commit_offset`] and [`GroupConsumer::positions`] ignore the tracker.
    #[must_use = "nothing is committed until the tracker finishes records"]
    pub fn tracker(&mut self) -> RecordTracker {
        self.has_tracker = true;
        let progress = Arc::clone(&self.progress);
        RecordTracker { progress }
    }

    /// Limits the memory for the records that this member fetches ahead, like
    /// [`Consumer::set_buffer_bytes`].
    ///
    /// # Errors
    /// Returns an error if `bytes` is less than 1 MiB.
    pub fn set_buffer_bytes(&mut self, bytes: usize) -> Result<()> {
        self.consumer.set_buffer_bytes(bytes)
    }

    /// Returns the partitions that are currently assigned to this member.
    pub fn assignment(&self) -> Vec<TopicPartition> {
        self.consumer.positions().map(|(name, _)| name).collect()
    }

    /// Returns the current id of this member in the group.
    pub fn member_id(&self) -> String {
        self.progress.member().id
    }

    /// Returns the offset of the next record that the consumer returns from a partition, or `None`
    /// if the partition is not assigned.
    pub fn position(&self, topic: &str, partition: u32) -> Option<Offset> {
        self.consumer.position(topic, partition)
    }

    /// Returns the position in the form in which to store it outside of the cluster, or `None` if
    /// the partition is not assigned. See [`Consumer::cursor`].
    pub fn cursor(&self, topic: &str, partition: u32) -> Option<Cursor> {
        self.consumer.cursor(topic, partition)
    }

    /// Like [`Consumer::caught_up`], once the member has joined. It covers the partitions that the
    /// group has given this member by then.
    pub fn caught_up(&self) -> BoxFuture<'static, Result<()>> {
        self.consumer
            .caught_up_with(self.progress.granted.subscribe())
    }

    /// Returns the counters of this member, and its lag in each assigned partition. This sends no
    /// request.
    pub fn statistics(&self) -> ConsumerStatistics {
        self.consumer.statistics()
    }

    /// Returns a handle with which other tasks read [`GroupConsumer::statistics`], also during
    /// [`GroupConsumer::partitions`]. See [`Consumer::statistics_handle`].
    pub fn statistics_handle(&self) -> StatisticsHandle<ConsumerStatistics> {
        self.consumer.statistics_handle()
    }

    /// Makes each later assignment wait for [`Self::resume`].
    pub(crate) fn start_partitions_paused(&mut self) {
        self.moved = Some(Vec::new());
    }

    /// Returns the partitions that were assigned, removed or both since the last call.
    pub(crate) fn take_moved_partitions(&mut self) -> Vec<TopicPartition> {
        self.moved.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Commits the offsets of all returned records, including the last one. A partition with a mark
    /// of [`GroupConsumer::mark_processed`] commits that mark instead. No commit passes a record
    /// for which a [tracker](Self::tracker) waits.
    ///
    /// # Errors
    /// Returns an error if the coordinator does not respond in time or rejects the commit, for
    /// example because a partition has moved to another member. Also returns an error, once, if the
    /// member has lost a partition with processed records that were not committed.
    pub async fn commit(&mut self) -> Result<()> {
        self.progress.commit_and_report().await
    }

    /// Commits an offset for one partition. `next` is the offset of the next record to process.
    ///
    /// # Errors
    /// Returns the errors of [`GroupConsumer::commit`].
    pub async fn commit_offset(&self, topic: &str, partition: u32, next: Offset) -> Result<()> {
        let offset = ((topic.into(), partition), next);
        if self
            .progress
            .is_replaced(topic, self.consumer.topic_id(topic, partition))
        {
            let message = format_args!(
                "topic {topic} was deleted and created again, so its offset was not committed"
            );
            return Err(Error::refused(ErrorReason::PartitionNotOwned, message));
        }
        self.progress.commit_offsets(&[offset]).await
    }

    /// Marks only the records of a partition before `next` as processed. The next commit includes
    /// them.
    ///
    /// From then on, only further marks advance this partition, until [`GroupConsumer::seek`],
    /// [`GroupConsumer::rewind`] or its next assignment. In a partition without a mark,
    /// [`GroupConsumer::commit`] includes all returned records. To prevent that, mark the offset of
    /// its first record. Marks do not replace the tracker that automatic commits need.
    pub fn mark_processed(&mut self, topic: &str, partition: u32, next: Offset) {
        self.positions
            .update(&(topic.into(), partition), |it| it.mark(next));
    }

    /// Stops returning records of a partition until [`GroupConsumer::resume`], or until the
    /// partition moves to another member.
    ///
    /// # Errors
    /// Returns an error if the partition is not assigned to this member.
    pub fn pause(&mut self, topic: &str, partition: u32) -> Result<()> {
        match self.position(topic, partition) {
            Some(_) => self.consumer.pause(topic, partition),
            None => Err(self.not_assigned(topic, partition)),
        }
    }

    /// Continues to return records of a paused partition. This has no effect on a partition that
    /// has moved to another member, because each assignment starts without a pause.
    ///
    /// # Errors
    /// Returns an error if the member does not subscribe to the topic.
    pub fn resume(&mut self, topic: &str, partition: u32) -> Result<()> {
        let (topics, pattern) = (&self.config.topics, &self.config.pattern);
        match self.position(topic, partition) {
            Some(_) => self.consumer.resume(topic, partition),
            None if pattern.is_some() || topics.iter().any(|it| it == topic) => Ok(()),
            None => Err(self.not_assigned(topic, partition)),
        }
    }

    /// Changes the position in a partition. Records from there on do not count as processed until
    /// they come again. A later position is committed with the next processed record.
    ///
    /// While the member joins or the partition starts, this waits for the assignment. To choose the
    /// start of each assignment, use
    /// [`RebalanceListener::choose_start`](crate::RebalanceListener::choose_start).
    ///
    /// # Errors
    /// Returns an error if the group has not given the partition to this member, or if its leader
    /// does not respond.
    pub async fn seek(&mut self, topic: &str, partition: u32, start: StartOffset) -> Result<()> {
        let time = self.progress.cluster().request_timeout();
        let assigned = timeout(time, self.await_assignment(topic, partition)).await;
        assigned.unwrap_or_else(|_| Err(self.not_assigned(topic, partition)))?;
        self.consumer.seek(topic, partition, start).await?;
        if let Some(cursor) = self.cursor(topic, partition) {
            let partition = (topic.into(), partition);
            self.progress.set_baseline(&partition, cursor.baseline);
            self.positions
                .update(&partition, |it| it.seek(cursor.offset));
        }
        Ok(())
    }

    /// Returns the next record. Returns `None` after the group could not be joined.
    ///
    /// # Errors
    /// With automatic commits and no [tracker](Self::tracker), the first call returns an error, and
    /// later ones return `None`.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is cancelled, no record is lost.
    pub async fn recv(&mut self) -> Option<Result<ConsumerRecord>> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }

    /// Returns the records of the next batch, and is otherwise like [`GroupConsumer::recv`].
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is cancelled, no record is lost.
    pub async fn next_batch(&mut self) -> Option<Result<ConsumerBatch>> {
        poll_fn(|cx| self.poll_with(cx, Consumer::poll_next_batch)).await
    }

    /// Returns the positions after all returned records, for
    /// [`Transaction::send_offsets`](crate::Transaction::send_offsets).
    ///
    /// If that transaction does not commit, call [`GroupConsumer::rewind`] before reading on.
    pub fn positions(&mut self) -> GroupPositions {
        let auto_commit = self.config.auto_commit_interval.is_some();
        self.positions.capture(&self.consumer, auto_commit)
    }

    /// Returns whether a position has changed since [`GroupConsumer::positions`].
    pub(crate) fn has_moved(&self) -> bool {
        self.positions.has_moved(&self.consumer)
    }

    /// Returns to the committed offsets, in order to read the input of a failed transaction again.
    /// A partition without a committed offset returns to where this member started.
    ///
    /// This waits for transactions with pending offsets. It is therefore also correct after a
    /// commit with an unknown outcome.
    ///
    /// # Errors
    /// Returns an error if the offsets are not available within the request timeout. Call it again
    /// before reading on.
    pub async fn rewind(&mut self) -> Result<()> {
        self.positions.rewind(&mut self.consumer).await
    }

    /// Leaves the group. Before that, commits the finished records, unless
    /// [`GroupConfig::auto_commit_interval`] is `None`.
    ///
    /// With an [`instance_id`](GroupConfig::instance_id), the member keeps its partitions for the
    /// session timeout.
    ///
    /// # Errors
    /// Returns an error if the offsets could not be committed. The member has left the group
    /// nevertheless, and records since the last commit are processed again.
    pub async fn close(mut self) -> Result<()> {
        let stored = match self.config.auto_commit_interval {
            Some(_) => self.commit().await,
            None => Ok(()),
        };
        // If this fails, the membership has already ended.
        let _ = self.commands.send(Command::Close);
        if let Some(membership) = self.membership.take() {
            let _ = membership.await;
        }
        stored
    }

    async fn await_assignment(&mut self, topic: &str, partition: u32) -> Result<()> {
        let (name, mut granted) = ((topic.into(), partition), self.progress.granted.subscribe());
        while self.position(topic, partition).is_none() {
            let is_elsewhere =
                granted.wait_for(|it| it.as_ref().is_some_and(|it| !it.contains(&name)));
            let event = tokio::select! {
                event = self.events.recv(), if !self.is_finished => event,
                _ = is_elsewhere => return Err(self.not_assigned(topic, partition)),
            };
            self.apply_event(event).map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    fn not_assigned(&self, topic: &str, partition: u32) -> Error {
        Error::invalid(format_args!(
            "group {:?} has not assigned {topic}/{partition} to this member: use the partitions of `assignment`, or choose the start in a `RebalanceListener`",
            self.progress.group()
        ))
    }

    fn tracker_missing(&self) -> Error {
        Error::invalid(format_args!(
            "the consumer of group {:?} commits automatically, but cannot know which records are finished: add `let tracker = consumer.tracker();` before the first read, and `tracker.finish(&record);` after the work on each record, or set `auto_commit_interval` to `None` and call `commit`",
            self.progress.group()
        ))
    }

    fn on_returned(&mut self, records: &impl Records) {
        if let Some((partition, next)) = self.consumer.last_read() {
            self.positions
                .update(&partition, |it| match self.has_tracker {
                    true => it.begin(records.ids(), next),
                    // Only a commit of the application can store this.
                    false => it.advance(next),
                });
        }
        self.progress.on_record_returned();
    }

    /// Applies the events of the membership, and then reads from the assigned partitions.
    fn poll_with<T: Records>(
        &mut self,
        cx: &mut Context<'_>,
        read: impl FnOnce(&mut Consumer, &mut Context<'_>) -> Poll<Option<Result<T>>>,
    ) -> Poll<Option<Result<T>>> {
        if !self.has_tracker && self.config.auto_commit_interval.is_some() {
            // An application that only logs errors must not spin.
            let is_first = !std::mem::replace(&mut self.has_asked_for_tracker, true);
            return Poll::Ready(is_first.then(|| Err(self.tracker_missing())));
        }
        charge_for_handler(self.progress.on_poll(), cx);
        while !self.is_finished
            && let Poll::Ready(event) = self.events.poll_recv(cx)
        {
            if let Some(error) = self.apply_event(event) {
                return Poll::Ready(Some(Err(error)));
            }
        }
        if self.is_finished {
            return Poll::Ready(None);
        }
        let polled = read(&mut self.consumer, cx);
        self.consumer.drain_skipped(|partition, skipped| {
            self.positions.update(&partition, |it| it.skip(skipped))
        });
        match &polled {
            Poll::Ready(Some(Ok(records))) => {
                self.on_returned(records);
                polled
            }
            // There are no partitions, or all are at their end. An event wakes the task.
            Poll::Ready(None) => Poll::Pending,
            _ => polled,
        }
    }

    /// Handles an event of the membership. If it returns an error, that is the last item of the
    /// stream.
    pub(super) fn apply_event(&mut self, event: Option<Event>) -> Option<Error> {
        match event {
            Some(Event::Assigned(assigned)) => {
                for (partition, ownership) in assigned {
                    self.progress.forget_loss(&partition, ownership);
                    self.positions.add(partition.clone(), ownership);
                    let start = Cursor {
                        topic_id: ownership.topic_id,
                        ..Cursor::with_baseline(ownership.start, self.progress.baseline(&partition))
                    };
                    self.consumer
                        .add(partition.clone(), start, ownership.is_oldest);
                    if let Some(moved) = &mut self.moved {
                        // This cannot fail, because the partition was just added.
                        let _ = self.consumer.pause(&partition.0, partition.1);
                        moved.push(partition);
                    }
                }
            }
            Some(Event::Revoked(partitions)) => {
                self.remove(&partitions);
                // If this fails, the membership has already ended.
                let _ = self.commands.send(Command::Released(partitions));
            }
            Some(Event::Lost(partitions)) => self.remove(&partitions),
            Some(Event::Failed(error)) => {
                self.is_finished = true;
                return Some(error);
            }
            None => self.is_finished = true,
        }
        None
    }

    fn remove(&mut self, partitions: &[TopicPartition]) {
        for partition in partitions {
            self.positions.remove(partition, &self.consumer);
            self.consumer.remove(&partition.0, partition.1);
        }
        if let Some(moved) = &mut self.moved {
            moved.extend_from_slice(partitions);
        }
    }
}

/// Uses up one unit of the task's budget for each millisecond between two records. A slow handler
/// that never awaits would otherwise keep the heartbeats from its thread for 128 records.
fn charge_for_handler(time: Duration, cx: &mut Context<'_>) {
    for _ in 0..time.as_millis().min(MAX_HANDLER_COST) {
        let Poll::Ready(budget) = coop::poll_proceed(cx) else {
            return;
        };
        budget.made_progress();
    }
}

/// Logs a warning for each missing topic. It may be created later, but its name may also be
/// misspelled.
async fn warn_missing_topics(cluster: Arc<Cluster>, group: String, topics: Vec<String>) {
    for topic in topics {
        if let Err(error) = cluster.describe_topic(&topic).await
            && error.is(ErrorReason::UnknownTopic)
        {
            tracing::warn!(
                group,
                topic,
                "the topic does not exist: the group reads it once it is created"
            );
        }
    }
}

impl Stream for GroupConsumer {
    type Item = Result<ConsumerRecord>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_with(cx, Consumer::poll_next_unpin)
    }
}
