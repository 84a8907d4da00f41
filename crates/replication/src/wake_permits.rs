//! Limits the groups that a node has woken without a client, and that are still awake.
//!
//! An overloaded node answers too late for its groups to quiesce. If it woke further ones at any
//! fixed rate, their heartbeats would keep it overloaded for good.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use quipu_model::Offset;
use tokio::time::{Instant, sleep};

use crate::quiescence::Quiescence;

/// With this many awake, groups quiesce within a second. See `node_replicas`.
const PERMITS: usize = 256;
/// A group without a quorum never quiesces, and must not stop all others.
const MAX_HOLD: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
struct Permit {
    replica: Weak<Quiescence>,
    end_offset: Offset,
    since: Instant,
}

impl Permit {
    /// A group with new records is awake for its clients.
    fn is_held(&self) -> bool {
        let is_waking = |it: Arc<Quiescence>| !it.is_quiesced() && end_of(&it) == self.end_offset;
        self.since.elapsed() < MAX_HOLD && self.replica.upgrade().is_some_and(is_waking)
    }
}

fn end_of(replica: &Quiescence) -> Offset {
    replica.lifecycle().replica().log.state().end_offset
}

#[derive(Debug, Default)]
pub(crate) struct WakePermits(Mutex<Vec<Permit>>);

impl WakePermits {
    /// Waits until a permit is free.
    pub(crate) async fn wait(&self) {
        while !self.has_free() {
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(crate) fn has_free(&self) -> bool {
        let mut held = self.0.lock();
        if held.len() >= PERMITS {
            held.retain(Permit::is_held);
        }
        held.len() < PERMITS
    }

    /// Wakes a replica, which then holds a permit. Returns whether it was quiesced.
    pub(crate) fn wake(&self, replica: &Arc<Quiescence>) -> bool {
        let permit = replica.wake().then(|| Permit {
            replica: Arc::downgrade(replica),
            end_offset: end_of(replica),
            since: Instant::now(),
        });
        permit.map(|it| self.0.lock().push(it)).is_some()
    }
}
