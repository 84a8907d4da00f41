//! The requests that a supervisor waits for.

use std::{sync::Arc, task::Waker};

use quipu_model::{LogId, Offset};

use super::ReplicaOptions;
use crate::{
    log::replica::Replica, partition::Inner, protocol::members::ForcedVoters, runtime::watch,
};

/// The requests for a supervisor. They also end a sleep.
pub(super) struct Requests {
    pub(super) trim: watch::Receiver<Offset>,
    pub(super) sealed: watch::Receiver<()>,
    pub(super) purge: watch::Receiver<Option<(LogId, Offset)>>,
    pub(super) forced_voters: watch::Receiver<Option<Arc<ForcedVoters>>>,
    pub(super) damage: watch::Receiver<()>,
    instance: watch::Receiver<bool>,
}

impl Requests {
    pub(super) fn of(inner: &Inner) -> Self {
        let replica = &inner.replica;
        let mut requests = Self {
            trim: replica.requested_trim.subscribe(),
            sealed: replica.sealed.subscribe(),
            purge: replica.requested_purge.subscribe(),
            forced_voters: replica.forced_voters.subscribe(),
            damage: inner.repairer.watch_damage(),
            instance: inner.lifecycle.wanted.subscribe(),
        };
        // Trims that were applied before this job started must be executed too.
        requests.trim.mark_changed();
        requests.sealed.mark_changed();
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
        while self.trim.has_changed(alarm) {
            let before = *self.trim.borrow();
            if before > replica.log.state().start_offset {
                self.trim.mark_changed();
                return true;
            }
            replica.trimmed.set(before);
        }
        while self.sealed.has_changed(alarm) {
            let threshold = options.catch_up_threshold_bytes;
            if replica.log.transfer_purge_point(threshold).is_some() {
                self.sealed.mark_changed();
                return true;
            }
        }
        if self.purge.has_changed(alarm) {
            self.purge.mark_changed();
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
