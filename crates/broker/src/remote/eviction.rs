//! Evicts the uploaded segments of this node's replicas, and paces producers if that is too slow.

use std::{collections::BTreeMap, path::Path, time::Duration};

use futures::{StreamExt, stream};
use quipu_model::{Offset, PartitionKey};
use quipu_replication::Partition;
use quipu_storage::DiskPressure;
use rustix::fs::statvfs;
use tokio::time::{Instant, sleep};

use super::{Tiering, Work, claim::Proof};

const TICK: Duration = Duration::from_millis(250);
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// The check of a corrupt object downloads it.
const DAMAGE_BACKOFF: Duration = Duration::from_secs(10);
/// Each claim is a record of the metadata, so evictions share one unless the disk is short.
const CLAIM_INTERVAL: Duration = Duration::from_secs(3);
const MAX_CONCURRENT_CHECKS: usize = 16;
/// The shares of a disk from which replicas evict regardless of `local.retention.*`. The first is
/// below the default limit from which the cluster moves replicas away.
const HIGH_PERCENT: u64 = 75;
const CRITICAL_PERCENT: u64 = 90;
/// A tenth of a small disk does not hold the segment and the write-ahead log of one more tick.
const CRITICAL_FREE_BYTES: u64 = 256 << 20;

impl Tiering {
    pub(super) async fn evict_segments(&self) {
        self.wait_for_bucket().await;
        let (mut damaged_at, mut claimed_at) = (BTreeMap::new(), None::<Instant>);
        loop {
            sleep(TICK).await;
            damaged_at.retain(|_, at: &mut Instant| at.elapsed() < DAMAGE_BACKOFF);
            let pressure = self.disk_pressure();
            if pressure == DiskPressure::None
                && claimed_at.is_some_and(|it| it.elapsed() < CLAIM_INTERVAL)
            {
                continue;
            }
            let mut due = self.due_evictions(pressure);
            due.retain(|it| !damaged_at.contains_key(&it.0.key()));
            // A snapshot of a running node is a valid backup only in a cluster of one node. Such a
            // copy would delete the later objects, so a claim excludes it before they are needed.
            let claims = !due.is_empty() && self.node.metadata.image().nodes.len() == 1;
            let result = self.evict(due, claims, &mut damaged_at).await;
            claimed_at = claims.then(Instant::now);
            let has_failed = result.is_err();
            self.note_result(Work::Eviction, result);
            if has_failed {
                sleep(RETRY_BACKOFF).await;
            }
        }
    }

    fn due_evictions(&self, pressure: DiskPressure) -> Vec<(Partition, Offset)> {
        let (may_write, now) = (self.may_write(), self.node.now());
        let tiered = self.replicas(|topic, _| may_write && topic.config.remote.is_tiered);
        let due = tiered.into_iter().filter_map(|(_, partition)| {
            let point = partition.eviction_point(pressure, now)?;
            Some((partition, point))
        });
        due.collect()
    }

    async fn evict(
        &self,
        due: Vec<(Partition, Offset)>,
        claims: bool,
        damaged_at: &mut BTreeMap<PartitionKey, Instant>,
    ) -> Result<(), String> {
        let check = |(partition, point): (Partition, Offset)| async move {
            (partition.key(), partition.prepare_eviction(point).await)
        };
        let mut checks = stream::iter(due)
            .map(check)
            .buffer_unordered(MAX_CONCURRENT_CHECKS);
        let (mut checked, mut result) = (Vec::new(), Ok(()));
        while let Some((key, prepared)) = checks.next().await {
            match prepared {
                Ok(eviction) if claims => checked.push(eviction),
                Ok(eviction) => eviction.start(),
                // The replica reports the damage.
                Err(error) if error.is_damage() => drop(damaged_at.insert(key, Instant::now())),
                // In an outage, each further check would wait for its time limit.
                Err(error) => {
                    result = Err(error.message);
                    break;
                }
            }
        }
        if !checked.is_empty() {
            let claimed = self.writable_bucket(Proof::NewClaim).await;
            claimed.map_err(|error| error.message)?;
            checked.into_iter().for_each(|it| it.start());
        }
        result
    }

    pub(super) fn pace_producers(&self) {
        let paces = self.disk_pressure() == DiskPressure::Critical && self.may_write();
        for (_, partition) in self.replicas(|topic, _| topic.config.remote.is_tiered) {
            // Producers wait neither for a bucket that fails nor for a damaged object.
            let fails = [Work::Partition(partition.key()), Work::Eviction]
                .iter()
                .any(|it| self.failures.lock().contains_key(it));
            partition.set_paced(paces && !fails && partition.object_damage().is_none());
        }
    }

    fn disk_pressure(&self) -> DiskPressure {
        let pressure = match self.replicator.disk_full_error() {
            Some(_) => Some(DiskPressure::Critical),
            None => self.data_dirs.iter().filter_map(|it| pressure_on(it)).max(),
        };
        pressure.unwrap_or(DiskPressure::None)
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
