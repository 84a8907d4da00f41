//! Evicts the uploaded segments of this node's replicas, and paces producers if that is too slow.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{StreamExt, stream};
use quipu_metadata::Topic;
use quipu_model::{Offset, PartitionKey};
use quipu_node::Space;
use quipu_replication::Partition;
use quipu_runtime::Agenda;
use quipu_storage::DiskPressure;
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
/// The share of a disk up to which it takes downloaded blocks. They cause evictions, but no moves.
const SPILL_PERCENT: u64 = 78;
const MAX_SPILL_BYTES: u64 = 64 << 30;

impl Tiering {
    pub(super) async fn evict_segments(&self) {
        self.wait_for_bucket().await;
        let (mut damaged_at, mut claimed_at) = (BTreeMap::new(), None::<Instant>);
        let agenda = self.replicator.agenda();
        loop {
            sleep(TICK).await;
            damaged_at.retain(|_, at: &mut Instant| at.elapsed() < DAMAGE_BACKOFF);
            self.volumes.refresh().await;
            let pressure = self.disk_pressure();
            self.size_spill(pressure);
            self.replicator.remote().forget_idle_blocks();
            if pressure == DiskPressure::None
                && claimed_at.is_some_and(|it| it.elapsed() < CLAIM_INTERVAL)
            {
                continue;
            }
            let mut due = self.due_evictions(&agenda, pressure);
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

    fn due_evictions(&self, agenda: &Agenda, pressure: DiskPressure) -> Vec<(Partition, Offset)> {
        if !self.may_write() {
            return Vec::new();
        }
        let now = self.node.now();
        let mut tiered = match pressure {
            DiskPressure::None => self.next_round(agenda),
            _ => self.replicas(|topic, _| topic.config.remote.is_tiered),
        };
        tiered.retain(|it| it.0.config.remote.is_tiered);
        let due = tiered.into_iter().filter_map(|(_, partition)| {
            let is_due_at = |at| partition.eviction_point(DiskPressure::None, at).is_some();
            agenda.postpone(partition.key(), now, is_due_at);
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

    pub(super) fn pace_producers(&self, agenda: &Agenda, replicas: &[(Arc<Topic>, Partition)]) {
        let paces = self.disk_pressure() == DiskPressure::Critical && self.may_write();
        for (_, partition) in replicas.iter().filter(|it| it.0.config.remote.is_tiered) {
            if paces {
                agenda.keep(partition.key());
            }
            // Producers wait neither for a bucket that fails nor for a damaged object.
            let fails = [Work::Partition(partition.key()), Work::Eviction]
                .iter()
                .any(|it| self.failures.lock().contains_key(it));
            partition.set_paced(paces && !fails && partition.object_damage().is_none());
        }
    }

    fn size_spill(&self, pressure: DiskPressure) {
        let (Some((dir, space)), remote) = (self.volumes.spaces().next(), self.replicator.remote())
        else {
            return;
        };
        let room = match pressure {
            DiskPressure::Critical => 0,
            _ => spill_room(space.used_bytes, space.free_bytes, remote.spilled_bytes()),
        };
        remote.set_spill_room(dir, room);
    }

    fn disk_pressure(&self) -> DiskPressure {
        let pressure = match self.replicator.disk_full_error() {
            Some(_) => Some(DiskPressure::Critical),
            None => self
                .volumes
                .spaces()
                .filter_map(|it| pressure_on(it.1))
                .max(),
        };
        pressure.unwrap_or(DiskPressure::None)
    }
}

/// Returns the bytes that downloaded blocks may take on a disk. `used` includes the `spilled` ones.
fn spill_room(used: u64, free: u64, spilled: u64) -> u64 {
    let total = used.saturating_add(free);
    let limit = (total / 100 * SPILL_PERCENT).min(total.saturating_sub(2 * CRITICAL_FREE_BYTES));
    let room = limit.saturating_sub(used.saturating_sub(spilled));
    room.min(total / 10).min(MAX_SPILL_BYTES)
}

fn pressure_on(space: Space) -> Option<DiskPressure> {
    let (used, free) = (space.used_bytes, space.free_bytes);
    let percent = (u128::from(used) * 100).checked_div(u128::from(used) + u128::from(free))? as u64;
    Some(match percent {
        CRITICAL_PERCENT.. => DiskPressure::Critical,
        50.. if free < CRITICAL_FREE_BYTES => DiskPressure::Critical,
        HIGH_PERCENT.. => DiskPressure::High,
        _ => DiskPressure::None,
    })
}

#[cfg(test)]
mod tests {
    use super::spill_room;

    const GB: u64 = 1_000_000_000;

    #[test]
    fn downloaded_blocks_take_a_tenth_of_a_disk_and_yield_to_records() {
        assert_eq!(spill_room(20 * GB, 80 * GB, 0), 10 * GB);
        assert_eq!(spill_room(75 * GB, 25 * GB, 0), 3 * GB);
        assert_eq!(spill_room(79 * GB, 21 * GB, 5 * GB), 4 * GB);
        assert_eq!(spill_room(85 * GB, 15 * GB, 5 * GB), 0);
        assert_eq!(spill_room(GB / 2, GB / 2, 0), 0);
    }
}
