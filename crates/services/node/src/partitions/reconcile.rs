//! Starts and stops replicas so that they match the assignments in the metadata image.

use std::{collections::HashSet, fmt, sync::Arc, time::Duration};

use futures::{StreamExt, stream};
use quipu_metadata::{Assignment, BrokerError, METADATA_KEY, Metadata, Reason};
use quipu_model::{Backoff, NodeId, Offset, PartitionKey, Term, TopicId};
use quipu_replication::{Partition, Replicator, StartMode, blocking, stored_voter_sets};
use quipu_storage::Stores;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{PartitionTable, RemovedReplica, RunningReplica, TopicPartitions};

/// Starts and stops the replicas of this node when the image changes.
#[derive(Debug)]
pub struct Reconciler {
    pub node: NodeId,
    pub stores: Stores,
    pub replicator: Replicator,
    pub table: Arc<PartitionTable>,
    pub metadata: Arc<Metadata>,
    /// Cancelled when the node stops.
    pub stop: CancellationToken,
    /// The metadata offset up to which the replicas match the image.
    pub reconciled: watch::Sender<Offset>,
    /// Whether the image contains everything that was committed before this node started. An older
    /// image may be wrong in two ways. It may assign a partition to other nodes although a later
    /// record assigns it to this node again, so no files are removed. And it may assign a partition
    /// to this node although a later record removes it, so no replica starts without files.
    pub caught_up: watch::Sender<bool>,
    /// Notified of each replica that starts.
    pub replica_listener: Arc<dyn ReplicaListener>,
}

/// Receives notifications about running replicas.
pub trait ReplicaListener: fmt::Debug + Send + Sync + 'static {
    /// Called when a replica has started. It runs until `running.stopped` is cancelled.
    fn started(&self, running: &RunningReplica);
}

impl Reconciler {
    /// The maximum number of replicas that start concurrently: enough to fill the WAL's group
    /// commits, and few enough to limit memory use.
    const MAX_CONCURRENT_STARTS: usize = 64;
    const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
    const START_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

    /// Adds the running metadata partition to the table.
    pub fn insert_metadata_partition(&self, partition: Partition) {
        self.table.follow(&self.metadata);
        for entry in self.table.snapshot().values() {
            if entry.topic.id == METADATA_KEY.topic {
                entry.started(METADATA_KEY.partition, Ok(self.running(partition.clone())));
            }
        }
    }

    /// Starts and stops replicas to match the newest image.
    pub async fn reconcile(&self) {
        let upto = *self.metadata.applied().borrow();
        // Later, the table has each partition on the disk, and reports its deletion.
        let is_starting = !*self.caught_up.borrow();
        let deleted = is_starting.then(|| self.metadata.deleted_topics());
        let replaced = self.table.follow(&self.metadata);
        for entry in replaced.altered {
            for running in entry.running() {
                running.partition.set_config(entry.topic.config.clone());
            }
            for (assignment, running) in entry.assigned() {
                follow_assignment(&running.partition, assignment);
                running.partition.stir();
            }
        }
        // The leader of a quiesced group waits for its followers before it stops.
        stream::iter(replaced.removed)
            .for_each_concurrent(Self::MAX_CONCURRENT_STARTS, |removed| self.remove(removed))
            .await;
        if let Some(deleted) = deleted {
            self.remove_deleted(&deleted).await;
        }
        self.start_missing().await;
        self.reconciled.send_replace(upto);
    }

    /// Reconciles after each change of the image, until the node stops. Retries replicas that did
    /// not start, with increasing delays, because a full disk may have space later.
    pub async fn follow(self: Arc<Self>) {
        let mut applied = self.metadata.applied();
        let mut caught_up = self.caught_up.subscribe();
        let mut failures = 1;
        // The image may have changed before this task started.
        applied.mark_changed();
        loop {
            let failed = *self.caught_up.borrow() && !self.table.starting().is_empty();
            if !failed {
                failures = 1;
            }
            let backoff = Self::START_BACKOFF.after(failures);
            tokio::select! {
                () = self.stop.cancelled() => return self.replicator.ring_all_jobs(),
                changed = applied.changed() => if changed.is_err() { return },
                // `self` owns the sender, so this cannot fail.
                _ = caught_up.changed() => {}
                () = tokio::time::sleep(backoff), if failed => failures += 1,
            }
            self.reconcile().await;
        }
    }

    /// Removes files of deleted topics that remained after a crash.
    async fn remove_deleted(&self, deleted: &HashSet<TopicId>) {
        let topics = self.table.snapshot();
        for key in self.stores.partitions() {
            if deleted.contains(&key.topic) && topics.get(key.topic).is_none() {
                self.remove_files(key).await;
            }
        }
    }

    /// Returns the partitions on disk that belong to no topic. Returns none until the image is
    /// complete, because after a crash it may lack the newest topics at first.
    fn orphans(&self) -> Vec<PartitionKey> {
        if !*self.caught_up.borrow() {
            return Vec::new();
        }
        let image = self.metadata.image();
        let mut orphans = self.stores.partitions();
        orphans.retain(|key| image.topic_by_id(key.topic).is_none());
        orphans
    }

    /// Called when the image is up to date. Removes the files of partitions that were reassigned to
    /// other nodes while this node was down.
    pub async fn caught_up(&self) {
        self.caught_up.send_replace(true);
        for key in self.stores.partitions() {
            if self.metadata.image().is_assigned_elsewhere(key, self.node) {
                self.remove_files(key).await;
            }
        }
        for key in self.orphans() {
            tracing::warn!(topic_id = %key.topic, partition = %key.partition, "a partition on disk belongs to no topic: it is kept, but not served");
        }
    }

    async fn start_missing(&self) {
        let starting = self.table.starting();
        let may_begin = *self.caught_up.borrow();
        let may_start = |key: &PartitionKey| may_begin || self.stores.partition(*key).is_some();
        let mut missing: Vec<_> = starting
            .iter()
            .flat_map(|entry| entry.unstarted().map(move |key| (entry, key)))
            .filter(|(_, key)| may_start(key))
            .collect();
        // Consumer groups need the internal topic first. The order is the same on all nodes, so
        // that the replicas of a new partition start at about the same time.
        missing.sort_by_key(|(entry, key)| (!entry.topic.name.is_internal(), *key));
        if missing.is_empty() {
            return;
        }
        self.create_logs(&missing).await;
        stream::iter(missing)
            .for_each_concurrent(Self::MAX_CONCURRENT_STARTS, |(entry, key)| async move {
                let result = self.start(entry, key).await;
                if let Err(error) = &result {
                    tracing::error!(topic = %entry.topic.name, partition = %key.partition, %error, "could not start a partition");
                }
                entry.started(key.partition, result);
            })
            .await;
    }

    /// Creates the logs of a topic's partitions together, so that one sync covers all directory
    /// entries. If this fails, the start of each partition repeats the attempt and reports the
    /// error.
    async fn create_logs(&self, missing: &[(&Arc<TopicPartitions>, PartitionKey)]) {
        let wanted: Vec<_> = missing
            .iter()
            .map(|(entry, key)| (*key, entry.topic.config.clone()))
            .collect();
        let stores = self.stores.clone();
        let made = blocking(self.stores.first(), move || {
            stores.create_partitions(&wanted)
        })
        .await;
        if let Ok(Err(error)) = made {
            tracing::warn!(%error, "could not create the directories of new partitions");
        }
    }

    async fn start(
        &self,
        entry: &TopicPartitions,
        key: PartitionKey,
    ) -> Result<RunningReplica, BrokerError> {
        let assignment = entry.topic.assignments.get(key.partition.get() as usize);
        let assignment = assignment.cloned();
        let (node, replicator) = (self.node, self.replicator.clone());
        let refill = assignment.as_ref().and_then(|it| it.refill.as_ref());
        let is_refilled = refill.is_some_and(|it| it.is_whole);
        let replicator = match entry.topic.restores(key.partition) || is_refilled {
            true => replicator.await_restore(),
            false => replicator.start_asleep(),
        };
        let config = entry.topic.config.clone();
        // After a crash, the image can be older than the members in the log.
        let stored = self.stores.partition(key).map(|it| stored_voter_sets(&it));
        let has_other_voters = stored.iter().flatten().flatten().any(|it| *it != node);
        // Start each replica in its own task, to use all cores.
        let started = tokio::spawn(async move {
            let mode = match &assignment {
                Some(assignment) if assignment.initial_voters.contains(&node) => {
                    StartMode::Bootstrap(&assignment.initial_voters)
                }
                // The leader sends the members of the group to the new replica.
                joined => StartMode::Join(joined.as_ref().and_then(|now| now.stable_membership)),
            };
            let partition = replicator.start(key, mode, config).await?;
            if let Some(assignment) = &assignment {
                follow_assignment(&partition, assignment);
            }
            if let Some(damage) = partition.damage() {
                tracing::error!(topic_id = %key.topic, partition = %key.partition, error = %damage, "a damaged partition is not served");
            } else if matches!(mode, StartMode::Bootstrap([_])) && !has_other_voters {
                // The replica runs even without a leader. It becomes leader when its vote is
                // stored.
                if let Err(error) = partition.wait_leader(Self::LEADER_TIMEOUT).await {
                    tracing::warn!(topic_id = %key.topic, partition = %key.partition, %error, "a new partition has no leader yet");
                }
            }
            Ok::<_, BrokerError>(partition)
        });
        let partition = started.await.map_err(|error| {
            let (topic, partition) = (&entry.topic.name, key.partition);
            let message = format!("partition {partition} of {topic} failed to start: {error}");
            BrokerError::new(Reason::Internal, message)
        })??;
        Ok(self.running(partition))
    }

    fn running(&self, partition: Partition) -> RunningReplica {
        let running = RunningReplica {
            partition,
            stopped: self.stop.child_token(),
        };
        self.replica_listener.started(&running);
        running
    }

    async fn remove(&self, removed: RemovedReplica) {
        if let Some(running) = &removed.running {
            running.stopped.cancel();
            running.partition.shutdown().await;
        }
        let moved = self
            .metadata
            .image()
            .topic_by_id(removed.key.topic)
            .is_some();
        if !moved || *self.caught_up.borrow() {
            self.remove_files(removed.key).await;
        }
    }

    async fn remove_files(&self, key: PartitionKey) {
        let stores = self.stores.clone();
        let removed = blocking(self.stores.first(), move || stores.remove_partition(key)).await;
        match removed {
            Ok(Ok(())) => {
                tracing::info!(topic_id = %key.topic, partition = %key.partition, "partition removed")
            }
            Ok(Err(error)) => {
                tracing::error!(topic_id = %key.topic, partition = %key.partition, %error, "could not remove a partition")
            }
            Err(error) => {
                tracing::error!(topic_id = %key.topic, partition = %key.partition, %error, "could not remove a partition")
            }
        }
    }
}

fn follow_assignment(partition: &Partition, assignment: &Assignment) {
    partition.set_replica_hints(&assignment.replicas);
    let forced = assignment.forced_voters.as_ref();
    // The survivors must not serve before the bucket's records and the gap, in this order.
    if forced.is_some() {
        let refill = assignment.refill.as_ref().filter(|it| !it.is_whole);
        let term_ends = refill.iter().flat_map(|it| &it.term_ends);
        let term_ends = term_ends.map(|(term, end)| (Term::new(*term), Offset::new(*end)));
        partition.await_refill(
            Offset::new(refill.map_or(0, |it| it.end)),
            term_ends.collect(),
        );
    }
    partition.skip(&assignment.gaps, assignment.skipped_term);
    if let Some(forced) = forced {
        partition.force_voters(forced);
        if assignment.holders().any(|it| forced.lost.contains(&it)) {
            partition.vote_as_survivor();
        }
    }
}

#[cfg(test)]
mod tests;
