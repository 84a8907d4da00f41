//! What the copies of segments to one node share.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;
use quipu_model::{Offset, PartitionKey};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::Instant,
};

/// The requests that a node has in flight beyond one for each copy. They have about 16 MiB, which
/// fills a link of 500 MB/s with round trips of 30 ms.
pub(crate) const MAX_EXTRA_PIECES: usize = 32;
/// A leader repeats its snapshot every ten seconds. After a longer pause, a new catch-up begins.
const MAX_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(60);
/// The time after which a wait counts half for the [`CopyLimit`].
const WAIT_HALF_LIFE: Duration = Duration::from_secs(20);

/// What the copies to a node wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyLimit {
    /// The link, the disk of the sender, or its rate for catch-ups.
    Source,
    /// The disk of this node.
    Disk,
    /// The flushes of producers on that disk.
    Producers,
}

/// The recent waits in seconds, in the order of the [`CopyLimit`]s.
#[derive(Debug)]
struct Waits {
    seconds: [f64; 3],
    last_at: Instant,
}

#[derive(Debug)]
pub(crate) struct Copies {
    extra_pieces: Semaphore,
    /// The end of the first snapshot of each catch-up, and the time of its last one.
    backlogs: Mutex<HashMap<PartitionKey, (Offset, Instant)>>,
    waits: Mutex<Option<Waits>>,
}

impl Default for Copies {
    fn default() -> Self {
        Self {
            extra_pieces: Semaphore::new(MAX_EXTRA_PIECES),
            backlogs: Mutex::default(),
            waits: Mutex::default(),
        }
    }
}

impl Copies {
    /// Counts a snapshot that ends at `end`. Returns the offset from which records are newer than
    /// the catch-up.
    pub(crate) fn backlog_end(&self, key: PartitionKey, end: Offset) -> Offset {
        let (mut backlogs, now) = (self.backlogs.lock(), Instant::now());
        backlogs.retain(|_, (_, seen)| now - *seen < MAX_SNAPSHOT_INTERVAL);
        let (first_end, seen) = backlogs.entry(key).or_insert((end, now));
        *seen = now;
        *first_end
    }

    pub(crate) fn try_extra_piece(&self) -> Option<SemaphorePermit<'_>> {
        self.extra_pieces.try_acquire().ok()
    }

    /// Counts the time that a step of a copy takes.
    pub(crate) async fn time<T>(&self, limit: CopyLimit, step: impl Future<Output = T>) -> T {
        let began = Instant::now();
        let result = step.await;
        let mut waits = self.waits.lock();
        let mut seconds = waits.as_ref().map_or([0.0; 3], |it| {
            let weight = 0.5_f64.powf(it.last_at.elapsed().div_duration_f64(WAIT_HALF_LIFE));
            it.seconds.map(|it| it * weight)
        });
        seconds[limit as usize] += began.elapsed().as_secs_f64();
        let last_at = Instant::now();
        *waits = Some(Waits { seconds, last_at });
        result
    }

    /// Returns what has taken most of the recent time, unless no copy runs.
    pub(crate) fn limit(&self) -> Option<CopyLimit> {
        let waits = self.waits.lock();
        let waits = waits
            .as_ref()
            .filter(|it| it.last_at.elapsed() < MAX_SNAPSHOT_INTERVAL)?;
        let seconds = |limit: &CopyLimit| waits.seconds[*limit as usize];
        let limits = [CopyLimit::Source, CopyLimit::Disk, CopyLimit::Producers];
        limits
            .into_iter()
            .max_by(|a, b| seconds(a).total_cmp(&seconds(b)))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::{CopyLimit::*, *};

    #[tokio::test(start_paused = true)]
    async fn the_limit_is_the_longest_recent_wait() {
        let copies = Copies::default();
        assert_eq!(copies.limit(), None);
        for longest in [Disk, Source, Producers] {
            for limit in [longest, Source, Disk, Producers].repeat(10) {
                copies.time(limit, sleep(Duration::from_secs(1))).await;
            }
            assert_eq!(copies.limit(), Some(longest));
        }
        sleep(MAX_SNAPSHOT_INTERVAL).await;
        assert_eq!(copies.limit(), None);
    }
}
