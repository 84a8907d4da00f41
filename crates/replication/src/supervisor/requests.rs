//! The requests that a supervisor waits for.

use std::{sync::Arc, task::Waker};

use super::{ReplicaOptions, trims::TrimRequests};
use crate::{
    log::replica::Replica, partition::Inner, protocol::members::ForcedVoters, runtime::watch,
};

/// The requests for a supervisor. They also end a sleep.
pub(super) struct Requests {
    pub(super) trims: TrimRequests,
    pub(super) forced_voters: watch::Receiver<Option<Arc<ForcedVoters>>>,
    pub(super) damage: watch::Receiver<()>,
    instance: watch::Receiver<bool>,
}

impl Requests {
    pub(super) fn of(inner: &Inner) -> Self {
        let replica = &inner.replica;
        let mut requests = Self {
            trims: TrimRequests::of(replica),
            forced_voters: replica.forced_voters.subscribe(),
            damage: inner.repairer.watch_damage(),
            instance: inner.lifecycle.wanted.subscribe(),
        };
        requests.damage.mark_changed();
        if requests.forced_voters.borrow().is_some() {
            requests.forced_voters.mark_changed();
        }
        requests
    }

    /// Returns whether a sleeping replica needs an instance. The request stays unhandled.
    /// Otherwise, the next request rings `alarm`.
    pub(super) fn have_arrived(
        &mut self,
        replica: &Replica,
        options: &ReplicaOptions,
        alarm: &Waker,
    ) -> bool {
        if self
            .trims
            .have_arrived(replica, options.catch_up_threshold_bytes, alarm)
        {
            return true;
        }
        while self.damage.has_changed(alarm) {
            if replica.log.damage().is_some() {
                return true;
            }
        }
        self.instance.mark_unchanged_for(alarm);
        let is_wanted = *self.instance.borrow();
        is_wanted || self.forced_voters.has_changed(alarm)
    }
}
