//! How crowded a node is. Each decision that depends on the number of replicas reads a level here.
//!
//! Heartbeats use the processor, and instances of Raft use memory. The two have one scale, but
//! their own counts: a sleep frees memory, and its end costs an election.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::time::{Instant, sleep};

/// So many replicas cost little in any state.
const MAX_FEW: usize = 64;
/// The room for awake replicas. The heartbeats of a thousand need a whole processor.
pub(crate) const MAX_AWAKE: usize = 200;
const DEFAULT_MAX_INSTANCES: usize = 512;
/// Awake replicas may never become idle, so they delay a new group only for this time.
const ROOM_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A number of replicas, compared with the room for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    Few,
    Many,
    /// They exceed the room.
    Crowded,
    /// They exceed twice the room.
    Full,
}

/// Counts the replicas or batches that use one resource.
#[derive(Debug)]
pub(crate) struct Gauge {
    /// Has one further reference for each replica.
    users: Arc<()>,
    room: AtomicUsize,
}

/// Counts a replica until it is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Counted {
    _user: Arc<()>,
}

impl Gauge {
    pub(crate) fn new(room: usize) -> Self {
        Self {
            users: Arc::default(),
            room: room.into(),
        }
    }

    pub(crate) fn set_room(&self, replicas: usize) {
        self.room.store(replicas, Relaxed);
    }

    pub(crate) fn add(&self) -> Counted {
        let _user = Arc::clone(&self.users);
        Counted { _user }
    }

    pub(crate) fn count(&self) -> usize {
        Arc::strong_count(&self.users) - 1
    }

    pub(crate) fn level(&self) -> Level {
        self.level_of(self.count())
    }

    pub(crate) fn level_of(&self, replicas: usize) -> Level {
        match self.room.load(Relaxed) {
            room if replicas > room.saturating_mul(2) => Level::Full,
            room if replicas > room => Level::Crowded,
            _ if replicas > MAX_FEW => Level::Many,
            _ => Level::Few,
        }
    }

    /// Waits for a short time while the level is [`Level::Full`].
    pub(crate) async fn wait_for_room(&self) {
        let since = Instant::now();
        while self.level() == Level::Full && since.elapsed() < ROOM_TIMEOUT {
            sleep(POLL_INTERVAL).await;
        }
    }
}

#[derive(Debug)]
pub(crate) struct Load {
    /// The replicas that send or expect heartbeats.
    pub(crate) awake: Gauge,
    /// The replicas that are not asleep.
    pub(crate) instances: Gauge,
}

impl Default for Load {
    fn default() -> Self {
        Self {
            awake: Gauge::new(MAX_AWAKE),
            instances: Gauge::new(DEFAULT_MAX_INSTANCES),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Level::*, *};

    #[test]
    fn the_level_follows_the_count_and_the_room() {
        let gauge = Gauge::new(512);
        let levels = [64, 65, 512, 513, 1024, 1025].map(|count| {
            let _counted = vec![gauge.add(); count];
            gauge.level()
        });
        assert_eq!(levels, [Few, Many, Many, Crowded, Crowded, Full]);
        assert_eq!(gauge.count(), 0);
    }
}
