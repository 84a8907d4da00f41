//! The progress of a group member, shared by the consumer and the membership task.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use quipu_model::{Baseline, Cursor, Offset, TopicId};
use quipu_proto::v1::GroupMember;
use tokio::{
    sync::{Mutex as AsyncMutex, Notify, watch},
    time::Instant,
};

use super::{
    admin::{GroupOffset, commit_offsets, fetch_offsets},
    config::TopicPartition,
    owned::{OwnedPartition, Ownership, RecordId},
};
use crate::{
    Result,
    cluster::Cluster,
    error::{Error, ErrorReason},
};

/// How long one unfinished record holds back its partition before each warning.
const UNFINISHED_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The processed and committed offsets of a member.
#[derive(Debug)]
pub(super) struct Progress {
    cluster: Arc<Cluster>,
    group: String,
    member: Mutex<GroupMember>,
    /// The address of the group's coordinator while a session is open.
    coordinator: Mutex<Option<Box<str>>>,
    partitions: Mutex<HashMap<TopicPartition, OwnedPartition>>,
    /// Partitions that may lack their last commit. The application's next commit reports them.
    lost: Mutex<HashMap<TopicPartition, OwnedPartition>>,
    /// Notified when a partition has no unfinished records any more.
    drained: Notify,
    /// The ids of the topics in the newest assignment.
    topic_ids: Mutex<HashMap<String, TopicId>>,
    /// The baselines for the commits of the partitions that have one.
    baselines: Mutex<HashMap<TopicPartition, Baseline>>,
    /// Serializes commits, so that an older offset never overwrites a newer one.
    commit_lock: AsyncMutex<()>,
    /// The start of the current poll interval, or `None` while the application waits for a record.
    not_polled_since: Mutex<Option<Instant>>,
    /// Notified when the application asks for records.
    pub(super) polled: Notify,
    /// The partitions that the coordinator has given this member, also those that are only
    /// starting. `None` while it joins.
    pub(super) granted: watch::Sender<Option<HashSet<TopicPartition>>>,
}

impl Progress {
    pub(super) fn new(cluster: Arc<Cluster>, group: String) -> Self {
        Self {
            cluster,
            group,
            member: Mutex::default(),
            coordinator: Mutex::default(),
            partitions: Mutex::default(),
            lost: Mutex::default(),
            drained: Notify::new(),
            topic_ids: Mutex::default(),
            baselines: Mutex::default(),
            commit_lock: AsyncMutex::default(),
            not_polled_since: Mutex::default(),
            polled: Notify::new(),
            granted: watch::Sender::new(None),
        }
    }

    pub(super) fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    pub(super) fn group(&self) -> &str {
        &self.group
    }

    pub(super) fn member(&self) -> GroupMember {
        self.member.lock().clone()
    }

    pub(super) fn set_member(&self, member: GroupMember) {
        *self.member.lock() = member;
    }

    pub(super) fn coordinator(&self) -> Option<Box<str>> {
        self.coordinator.lock().clone()
    }

    pub(super) fn set_coordinator(&self, address: Option<Box<str>>) {
        *self.coordinator.lock() = address;
    }

    pub(super) fn replace_topic_ids(
        &self,
        ids: HashMap<String, TopicId>,
    ) -> HashMap<String, TopicId> {
        std::mem::replace(&mut self.topic_ids.lock(), ids)
    }

    pub(super) fn topic_id(&self, topic: &str) -> Option<TopicId> {
        self.topic_ids.lock().get(topic).copied()
    }

    /// Returns whether the topic with this id was deleted, and another one has its name.
    pub(super) fn is_replaced(&self, topic: &str, id: Option<TopicId>) -> bool {
        id.zip(self.topic_id(topic))
            .is_some_and(|(id, newest)| id != newest)
    }

    pub(super) fn set_baseline(&self, partition: &TopicPartition, baseline: Baseline) {
        let mut baselines = self.baselines.lock();
        match baseline == Baseline::default() {
            true => baselines.remove(partition),
            false => baselines.insert(partition.clone(), baseline),
        };
    }

    pub(super) fn baseline(&self, partition: &TopicPartition) -> Baseline {
        let baseline = self.baselines.lock().get(partition).copied();
        baseline.unwrap_or_default()
    }

    /// Returns an offset as this member commits it.
    pub(super) fn group_offset(&self, topic: &str, partition: u32, offset: Offset) -> GroupOffset {
        let commit = GroupOffset::new(topic, partition, offset);
        let baseline = self.baseline(&(topic.into(), partition));
        commit.at_cursor(Cursor::with_baseline(offset, baseline))
    }

    /// Starts to track a partition.
    pub(super) fn add_partition(&self, partition: TopicPartition, ownership: Ownership) {
        let state = OwnedPartition::new(ownership);
        self.partitions.lock().insert(partition, state);
    }

    /// Stops tracking a partition that is no longer assigned.
    pub(super) fn remove_partition(&self, partition: &TopicPartition) {
        self.partitions.lock().remove(partition);
        self.drained.notify_waiters();
    }

    /// Like [`Progress::remove_partition`], for a partition whose offset may not be committed.
    pub(super) fn lose_partition(&self, partition: &TopicPartition) {
        let mut partitions = self.partitions.lock();
        self.lost.lock().extend(partitions.remove_entry(partition));
        self.drained.notify_waiters();
    }

    /// Forgets the loss of a partition, because the consumer returns its records again.
    pub(super) fn forget_loss(&self, partition: &TopicPartition, regained: Ownership) {
        let mut lost = self.lost.lock();
        if lost
            .get(partition)
            .is_some_and(|it| it.ownership.number < regained.number)
        {
            lost.remove(partition);
        }
    }

    /// Changes the state of the ownership with this number. The consumer learns late of a loss, and
    /// what it knows then must not reach the next ownership.
    pub(super) fn update(
        &self,
        partition: &TopicPartition,
        number: u64,
        change: impl FnOnce(&mut OwnedPartition),
    ) {
        let is_same = |state: &&mut OwnedPartition| state.ownership.number == number;
        if let Some(state) = self.partitions.lock().get_mut(partition).filter(is_same) {
            change(state);
        } else if let Some(state) = self.lost.lock().get_mut(partition).filter(is_same) {
            change(state);
        }
    }

    pub(super) fn finish(
        &self,
        partition: &TopicPartition,
        records: impl Iterator<Item = RecordId> + Clone,
    ) {
        if let Some(state) = self.partitions.lock().get_mut(partition) {
            records.clone().for_each(|it| state.finish(it));
            if state.first_unfinished().is_none() {
                self.drained.notify_waiters();
            }
        }
        if let Some(state) = self.lost.lock().get_mut(partition) {
            records.for_each(|it| state.finish(it));
        }
    }

    /// Waits until these partitions have no unfinished records.
    pub(super) async fn drain(&self, partitions: &[TopicPartition]) {
        for partition in partitions {
            let unfinished = || self.partitions.lock().get(partition)?.first_unfinished();
            loop {
                let drained = self.drained.notified();
                if unfinished().is_none() {
                    break;
                }
                drained.await;
            }
        }
    }

    pub(super) fn warn_of_unfinished(&self) {
        for ((topic, partition), state) in &mut *self.partitions.lock() {
            if let Some(offset) = state.take_overdue(UNFINISHED_WARNING_INTERVAL) {
                tracing::warn!(group = self.group, %topic, partition, %offset, "an unfinished record holds back the commits of its partition: pass it to `RecordTracker::finish`");
            }
        }
    }

    pub(super) fn ownership(&self, partition: &TopicPartition) -> Option<Ownership> {
        Some(self.partitions.lock().get(partition)?.ownership)
    }

    /// Returns the committed offsets of these partitions, once no transaction can change them.
    pub(super) fn stable_offsets<'a>(
        &'a self,
        partitions: &'a [(&'a str, u32)],
    ) -> BoxFuture<'a, Result<Vec<GroupOffset>>> {
        Box::pin(async move {
            if partitions.is_empty() {
                return Ok(Vec::new());
            }
            fetch_offsets(
                &self.cluster,
                &self.group,
                self.coordinator(),
                partitions,
                true,
            )
            .await
        })
    }

    /// Starts to measure the poll interval after a record was returned.
    pub(super) fn on_record_returned(&self) {
        *self.not_polled_since.lock() = Some(Instant::now());
    }

    /// Resets the poll interval because the application asks for a record. Returns its length.
    pub(super) fn on_poll(&self) -> Duration {
        let since = self.not_polled_since.lock().take();
        self.polled.notify_one();
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Starts to measure the poll interval unless the measurement is already running. Returns
    /// whether the application must be woken, so that it polls again.
    pub(super) fn expect_poll(&self) -> bool {
        let mut since = self.not_polled_since.lock();
        let open = since.is_some();
        since.get_or_insert_with(Instant::now);
        !open
    }

    /// Returns the time since the application last asked for a record.
    pub(super) fn time_since_poll(&self) -> Duration {
        let since = *self.not_polled_since.lock();
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Commits the processed offsets of these partitions, or of all, unless they are already
    /// committed. Returns whether there were any.
    ///
    /// # Errors
    /// Returns an error if the coordinator rejects the commit or does not respond in time.
    pub(super) fn commit<'a>(
        &'a self,
        only: Option<&'a [TopicPartition]>,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let _guard = self.commit_lock.lock().await;
            let due: Vec<(TopicPartition, Offset)> = {
                let partitions = self.partitions.lock();
                let wanted = partitions
                    .iter()
                    .filter(|(partition, _)| only.is_none_or(|only| only.contains(partition)));
                wanted
                    .filter_map(|(partition, state)| Some((partition.clone(), state.due()?)))
                    .collect()
            };
            self.commit_locked(&due).await?;
            Ok(!due.is_empty())
        })
    }

    /// Commits for the application, which must also learn what can no longer be committed.
    pub(super) async fn commit_and_report(&self) -> Result<()> {
        let committed = self.commit(None).await;
        committed.and(self.take_loss())
    }

    /// Forgets the lost partitions, because the caller reports them.
    ///
    /// # Errors
    /// Returns an error if one of them has processed records without a commit.
    pub(super) fn take_loss(&self) -> Result<()> {
        let mut lost = self.lost.lock();
        let uncommitted = lost.extract_if(|_, state| state.has_uncommitted());
        let Some((topic, partition)) = uncommitted.map(|it| it.0).min() else {
            return Ok(());
        };
        let message = format_args!(
            "the member of group {:?} lost {topic}/{partition} before its offset was committed: the next owner repeats the records since the last commit",
            self.group
        );
        Err(Error::refused(ErrorReason::PartitionNotOwned, message).into_indefinite())
    }

    /// Commits these offsets.
    ///
    /// # Errors
    /// Returns an error if the coordinator rejects the commit or does not respond in time.
    pub(super) async fn commit_offsets(&self, offsets: &[(TopicPartition, Offset)]) -> Result<()> {
        let _guard = self.commit_lock.lock().await;
        self.commit_locked(offsets).await
    }

    async fn commit_locked(&self, offsets: &[(TopicPartition, Offset)]) -> Result<()> {
        if offsets.is_empty() {
            return Ok(());
        }
        let named = offsets
            .iter()
            .map(|((topic, partition), offset)| self.group_offset(topic, *partition, *offset));
        let named: Vec<_> = named.collect();
        let member = Some(self.member());
        let coordinator = self.coordinator();
        commit_offsets(
            &self.cluster,
            &self.group,
            coordinator,
            member,
            None,
            &named,
        )
        .await?;
        let mut partitions = self.partitions.lock();
        for (partition, offset) in offsets {
            if let Some(state) = partitions.get_mut(partition) {
                state.committed = Some(*offset);
            }
        }
        Ok(())
    }
}

/// Returns whether a commit was rejected because the partition no longer belongs to the member. The
/// new owner continues at the last committed offset.
pub(crate) fn is_membership_lost(error: &Error) -> bool {
    [
        ErrorReason::PartitionNotOwned,
        ErrorReason::MemberFenced,
        ErrorReason::UnknownMember,
    ]
    .into_iter()
    .any(|reason| error.is(reason))
}
