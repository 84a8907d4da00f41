//! Starts the uploads, restores, evictions and sweeps of this node's partitions.

use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};

use futures::{StreamExt, stream, stream::FuturesUnordered};
use quipu_metadata::Topic;
use quipu_model::{PartitionKey, TimestampMs};
use quipu_replication::{Partition, RemoteError, SweepPlan};
use quipu_storage::{DiskPressure, io::Clock as _};
use rustix::fs::statvfs;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::{Tiering, Work, claim::Proof};

const TICK: Duration = Duration::from_millis(250);
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// The shares of a disk from which replicas evict regardless of `local.retention.*`. The first is
/// below the default limit from which the cluster moves replicas away.
const HIGH_PERCENT: u64 = 75;
const CRITICAL_PERCENT: u64 = 90;
/// A tenth of a small disk does not hold the segment and the write-ahead log of one more tick.
const CRITICAL_FREE_BYTES: u64 = 256 << 20;
const MAX_CONCURRENT_RESTORES: usize = 32;
const MAX_CONCURRENT_SWEEPS: usize = 8;
/// Exceeds the difference between the confirmed clocks of two nodes.
const CLOCK_MARGIN: Duration = Duration::from_secs(30);

impl Tiering {
    /// Returns the replicas on this node whose Raft instance leads.
    pub(super) fn led(&self) -> Vec<(Arc<Topic>, Partition)> {
        let mut led = Vec::new();
        for entry in self
            .node
            .table
            .snapshot()
            .values()
            .filter(|it| !it.topic.is_cluster_metadata())
        {
            let running = entry.running().filter(|it| it.partition.is_leader());
            led.extend(running.map(|it| (Arc::clone(&entry.topic), it.partition.clone())));
        }
        led.sort_unstable_by_key(|it| it.1.key());
        led
    }

    pub(super) async fn tend_partitions(&self) {
        self.wait_for_bucket().await;
        let (mut busy, mut jobs) = (BTreeSet::new(), FuturesUnordered::new());
        let (mut ticks, mut waiting) = (interval(TICK), Vec::new());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                Some(key) = jobs.next() => drop(busy.remove(&key)),
                _ = ticks.tick() => {
                    self.evict();
                    waiting = self.led();

                    self.keep_due(&mut waiting);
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

    /// Keeps the partitions that need work. Those with an upload come last, and start first.
    fn keep_due(&self, led: &mut Vec<(Arc<Topic>, Partition)>) {
        let (may_write, mut failures) = (self.may_write(), self.failures.lock());
        let is_led = |key: &PartitionKey| led.binary_search_by_key(key, |it| it.1.key()).is_ok();
        failures.retain(|work, _| match work {
            Work::Partition(key) | Work::Sweep(key) => is_led(key),
            Work::Point => true,
        });
        led.retain(|(topic, partition)| {
            let work = Work::Partition(partition.key());
            let is_uploaded = may_write && topic.config.remote.is_uploaded;
            if !is_uploaded && !partition.is_restoring() {
                failures.remove(&work);
                return false;
            }
            partition.is_restoring() || partition.is_upload_due() || failures.contains_key(&work)
        });
        led.sort_by_key(|it| !it.1.is_restoring());
    }

    async fn tend(&self, topic: Arc<Topic>, partition: Partition) -> PartitionKey {
        let result = match partition.is_restoring() {
            true => self.fill(&topic, &partition).await,
            false => partition.upload().await.map(drop),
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

    fn evict(&self) {
        let pressure = match self.replicator.disk_full_error() {
            Some(_) => Some(DiskPressure::Critical),
            None => self.data_dirs.iter().filter_map(|it| pressure_on(it)).max(),
        };
        let pressure = pressure.unwrap_or(DiskPressure::None);
        let paces = pressure == DiskPressure::Critical && self.may_write();
        let (topics, now) = (self.node.table.snapshot(), self.node.now());
        let tiered = topics
            .values()
            .filter(|it| it.topic.config.remote.is_tiered);
        for running in tiered.flat_map(|it| it.running()) {
            let work = Work::Partition(running.partition.key());
            // Producers do not wait for a bucket that fails.
            let is_paced = paces && !self.failures.lock().contains_key(&work);
            running.partition.set_paced(is_paced);
            running.partition.evict(pressure, now);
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
            let Some(plan) = self.sweep_plan().filter(|_| is_proven) else {
                continue;
            };
            let sweep = |(topic, partition): (Arc<Topic>, Partition)| async move {
                let key = partition.key();
                // Restore points from before a loss of records name objects that the list lacks.
                let lost = topic
                    .assignments
                    .get(key.partition.get() as usize)
                    .and_then(|it| it.recovered_end);
                if self.may_write() && lost.is_none_or(|it| it.at < plan.before) {
                    self.note_partition(Work::Sweep(key), partition.sweep(plan).await);
                }
            };
            stream::iter(self.led())
                .for_each_concurrent(MAX_CONCURRENT_SWEEPS, sweep)
                .await;
        }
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

fn pressure_on(dir: &Path) -> Option<DiskPressure> {
    let disk = statvfs(dir).ok()?;
    let used = disk.f_blocks.saturating_sub(disk.f_bfree);
    let percent = (used * 100).checked_div(used + disk.f_bavail)?;
    Some(match percent {
        CRITICAL_PERCENT.. => DiskPressure::Critical,
        50.. if disk.f_bavail.saturating_mul(disk.f_frsize) < CRITICAL_FREE_BYTES => {
            DiskPressure::Critical
        }
        HIGH_PERCENT.. => DiskPressure::High,
        _ => DiskPressure::None,
    })
}
