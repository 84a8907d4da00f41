//! Starts the uploads, restores and sweeps of this node's partitions.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::{StreamExt, stream, stream::FuturesUnordered};
use quipu_metadata::Topic;
use quipu_model::{PartitionKey, TimestampMs};
use quipu_replication::{Partition, RemoteError, SweepPlan};
use quipu_runtime::Agenda;
use quipu_storage::io::Clock as _;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::{Tiering, Work, claim::Proof};

const TICK: Duration = Duration::from_millis(250);
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
const MAX_CONCURRENT_RESTORES: usize = 32;
const MAX_CONCURRENT_SWEEPS: usize = 8;
/// Exceeds the difference between the confirmed clocks of two nodes.
const CLOCK_MARGIN: Duration = Duration::from_secs(30);

impl Tiering {
    /// Returns the selected replicas that run on this node, in the order of their keys.
    pub(super) fn replicas(
        &self,
        is_wanted: impl Fn(&Topic, &Partition) -> bool,
    ) -> Vec<(Arc<Topic>, Partition)> {
        let (topics, mut found) = (self.node.table.snapshot(), Vec::new());
        for entry in topics.values().filter(|it| !it.topic.is_cluster_metadata()) {
            let running = entry
                .running()
                .filter(|it| is_wanted(&entry.topic, &it.partition));
            found.extend(running.map(|it| (Arc::clone(&entry.topic), it.partition.clone())));
        }
        found.sort_unstable_by_key(|it| it.1.key());
        found
    }

    /// Returns the running replicas of the next round of an agenda, in the order of their keys.
    pub(super) fn next_round(&self, agenda: &Agenda) -> Vec<(Arc<Topic>, Partition)> {
        let due = agenda.next_round(self.node.now());
        let topics = self.node.table.snapshot();
        let due = topics
            .replicas(due)
            .filter(|it| !it.0.topic.is_cluster_metadata());
        due.map(|(entry, partition)| (Arc::clone(&entry.topic), partition.clone()))
            .collect()
    }

    /// Returns the replicas on this node whose Raft instance leads.
    pub(super) fn led(&self) -> Vec<(Arc<Topic>, Partition)> {
        self.replicas(|_, partition| partition.is_leader())
    }

    pub(super) async fn tend_partitions(&self) {
        self.wait_for_bucket().await;
        let (mut busy, mut jobs) = (BTreeSet::new(), FuturesUnordered::new());
        let (mut ticks, mut waiting) = (interval(TICK), Vec::new());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let agenda = self.replicator.agenda();
        loop {
            tokio::select! {
                Some(key) = jobs.next() => drop(busy.remove(&key)),
                _ = ticks.tick() => {
                    self.keep_unfinished(&agenda);
                    waiting = self.next_round(&agenda);
                    self.volumes.refresh().await;
                    self.pace_producers(&agenda, &waiting);
                    waiting.retain(|it| it.1.is_leader());
                    self.keep_due(&agenda, &mut waiting);
                    waiting.retain(|it| !busy.contains(&it.1.key()));
                }
            }
            let has_turn = |it: &mut (_, Partition), busy: usize| {
                !it.1.is_restoring() || busy < MAX_CONCURRENT_RESTORES
            };
            while let Some((topic, partition)) = waiting.pop_if(|it| has_turn(it, busy.len())) {
                busy.insert(partition.key());
                jobs.push(self.tend(topic, partition));
            }
        }
    }

    /// Keeps the failed and the overdue partitions on the agenda while this node leads them.
    fn keep_unfinished(&self, agenda: &Agenda) {
        let (mut failures, mut overdue) = (self.failures.lock(), self.overdue.lock());
        let keeps = |key: &PartitionKey| {
            agenda.keep(*key);
            self.node
                .table
                .replica(*key)
                .is_some_and(|it| it.is_leader())
        };
        failures.retain(|work, _| match work {
            Work::Partition(key) | Work::Sweep(key) => keeps(key),
            Work::Point | Work::Eviction => true,
            Work::Recovery => self.is_controller(),
        });
        overdue.retain(keeps);
    }

    /// Keeps the partitions that need work. Those with an upload come last, and start first.
    fn keep_due(&self, agenda: &Agenda, led: &mut Vec<(Arc<Topic>, Partition)>) {
        let (may_write, mut failures) = (self.may_write(), self.failures.lock());
        let overdue = self.overdue.lock();
        led.retain(|(topic, partition)| {
            let is_due = partition.is_restoring()
                || topic.config.remote.is_uploaded
                    && (partition.is_upload_due() || partition.is_replacement_due());
            if is_due {
                agenda.keep(partition.key());
            }
            let work = Work::Partition(partition.key());
            let is_uploaded = may_write && topic.config.remote.is_uploaded;
            if !is_uploaded && !partition.is_restoring() {
                failures.remove(&work);
                return false;
            }
            is_due || failures.contains_key(&work) || overdue.contains(&partition.key())
        });
        led.sort_by_key(|it| !it.1.is_restoring());
    }

    async fn tend(&self, topic: Arc<Topic>, partition: Partition) -> PartitionKey {
        self.overdue.lock().remove(&partition.key());
        let result = match partition.is_restoring() {
            true => self.fill(&topic, &partition).await,
            false => match partition.upload().await {
                Ok(_) => partition.replace_objects().await,
                Err(error) => Err(error),
            },
        };
        let has_failed = result.is_err();
        self.note_partition(Work::Partition(partition.key()), result);
        if has_failed {
            sleep(RETRY_BACKOFF).await;
        }
        partition.key()
    }

    /// The health checks of the partition report the failures of its Raft group.
    pub(super) fn note_partition(&self, work: Work, result: Result<(), RemoteError>) {
        if !matches!(&result, Err(RemoteError::Raft(error)) if !matches!(error, quipu_replication::AppendError::Reserve(_)))
        {
            self.note_result(work, result.map_err(|error| error.to_string()));
        }
    }

    pub(super) async fn sweep_partitions(&self) {
        self.wait_for_bucket().await;
        loop {
            // The interval can change during the wait.
            let started = Instant::now();
            while started.elapsed()
                < self
                    .node
                    .metadata
                    .image()
                    .cluster_config
                    .bucket
                    .point_interval
            {
                sleep(RETRY_BACKOFF).await;
            }
            let is_proven = self.may_write() && self.writable_bucket(Proof::Thorough).await.is_ok();
            let plan = self.sweep_plan().filter(|_| is_proven);
            let sweep = |(topic, partition)| self.sweep(topic, partition, plan);
            stream::iter(self.replicas(|_, _| true))
                .for_each_concurrent(MAX_CONCURRENT_SWEEPS, sweep)
                .await;
        }
    }

    async fn sweep(&self, topic: Arc<Topic>, partition: Partition, plan: Option<SweepPlan>) {
        let key = partition.key();
        let window = self
            .node
            .metadata
            .image()
            .cluster_config
            .bucket
            .restore_window;
        let checked = partition.find_missing_objects(window).await;
        if !partition.is_leader() {
            return;
        }
        // Restore points from before a loss of records name objects that the list lacks.
        let lost = topic
            .assignments
            .get(key.partition.get() as usize)
            .and_then(|it| it.recovered_end);
        let found = self.find_lost_objects(&topic, &partition).await;
        // One of them can be the only copy of the records of a missing object.
        let is_whole = checked.is_ok() && partition.first_lost_offset().is_none();
        let swept = match plan.filter(|plan| lost.is_none_or(|it| it.at < plan.before && is_whole))
        {
            Some(plan) if self.may_write() => partition.sweep(plan).await,
            _ => Ok(()),
        };
        self.note_partition(
            Work::Sweep(key),
            swept.and(found).and(checked.map_err(Into::into)),
        );
    }

    /// The restore points in the bucket decide which retired objects can go.
    fn sweep_plan(&self) -> Option<SweepPlan> {
        let oldest = self
            .connection
            .lock()
            .points
            .iter()
            .map(|it| it.needs_since)
            .min()?;
        let interval = self
            .node
            .metadata
            .image()
            .cluster_config
            .bucket
            .restore_window;
        let before = TimestampMs::new(oldest.get() - CLOCK_MARGIN.min(interval).as_millis() as i64);
        Some(SweepPlan {
            now: self.node.clock.confirmed()?,
            before,
            interval,
        })
    }
}
