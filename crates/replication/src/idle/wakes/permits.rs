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
use tokio::time::Instant;

use super::{pace::WakePace, queue::Need};
use crate::{idle::quiescence::ReplicaHandle, node::load::MAX_AWAKE};

/// With this many awake, groups quiesce within a second. See `load`.
const PERMITS: usize = MAX_AWAKE + MAX_AWAKE / 4;
/// A group without a quorum never quiesces, and must not stop all others.
const MAX_HOLD: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
struct Permit {
    replica: Weak<ReplicaHandle>,
    end_offset: Offset,
    since: Instant,
}

impl Permit {
    /// A group with new records is awake for its clients.
    fn is_held(&self) -> bool {
        let is_waking =
            |it: Arc<ReplicaHandle>| !it.is_quiesced() && end_of(&it) == self.end_offset;
        self.since.elapsed() < MAX_HOLD && self.replica.upgrade().is_some_and(is_waking)
    }
}

fn end_of(replica: &ReplicaHandle) -> Offset {
    replica.lifecycle().replica().log.state().end_offset
}

#[derive(Debug, Default)]
pub(super) struct WakePermits {
    held: Mutex<Held>,
    pub(super) pace: WakePace,
}

#[derive(Debug, Default)]
struct Held {
    permits: Vec<Permit>,
    /// Many tasks ask for permits, and a check takes locks of each replica that holds one.
    checked_at: Option<Instant>,
}

impl WakePermits {
    /// Returns whether a group may wake now.
    pub(super) fn has_free(&self, need: Need) -> bool {
        let limit = match need {
            Need::Requested | Need::Comparison => usize::MAX,
            Need::Expected => 2 * PERMITS,
            Need::Background => PERMITS,
        };
        let mut held = self.held.lock();
        let is_due = held
            .checked_at
            .is_none_or(|it| it.elapsed() >= CHECK_INTERVAL);
        if held.permits.len() >= PERMITS && is_due {
            held.permits.retain(Permit::is_held);
            held.checked_at = Some(Instant::now());
        }
        held.permits.len() < limit && self.pace.is_due(need)
    }

    /// Wakes a replica, which then holds a permit.
    pub(super) fn wake(&self, replica: &Arc<ReplicaHandle>, need: Need) {
        self.pace.count_wake(need);
        replica.wake();
        let permit = Permit {
            replica: Arc::downgrade(replica),
            end_offset: end_of(replica),
            since: Instant::now(),
        };
        self.held.lock().permits.push(permit);
    }
}
