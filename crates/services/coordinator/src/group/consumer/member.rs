//! The coordinator's state of a member.

use std::{collections::BTreeMap, time::Duration};

use quipu_model::PartitionKey;

use crate::group::{
    event::Assignment,
    records::{HeartbeatState, StoredMember},
    spec::MemberSpec,
};

/// The revocation of a partition.
#[derive(Clone, Copy, Debug)]
pub(super) struct Revocation {
    /// The time at which the member expires if it has not released the partition.
    pub(super) deadline: Duration,
    /// The epoch that revoked the partition.
    pub(super) revoked_epoch: u64,
}

impl Revocation {
    /// A placeholder deadline, used until a heartbeat response delivers the revocation. The timeout
    /// starts with the delivery.
    pub(super) const NOT_DELIVERED: Duration = Duration::MAX;
}

#[derive(Debug)]
pub(super) struct Member {
    pub(super) spec: MemberSpec,
    /// The owned partitions, each with the epoch in which the member received it.
    pub(super) owned: BTreeMap<PartitionKey, u64>,
    pub(super) revoking: BTreeMap<PartitionKey, Revocation>,
    /// The time at which the session expires.
    pub(super) expires: Duration,
    /// Whether the member was fenced. It may use its partitions until it learns that it is fenced
    /// or its session expires, so the partitions are not reassigned until then.
    pub(super) fenced: bool,
    /// The newest epoch with a change for this member.
    pub(super) changed_epoch: u64,
    /// The state of heartbeat delivery. `None` if the member has a session.
    pub(super) heartbeat_state: Option<HeartbeatState>,
}

impl Member {
    pub(super) fn new(spec: MemberSpec, owned: BTreeMap<PartitionKey, u64>) -> Self {
        Self {
            spec,
            owned,
            revoking: BTreeMap::new(),
            expires: Duration::ZERO,
            fenced: false,
            changed_epoch: 0,
            heartbeat_state: None,
        }
    }

    /// Creates a member from its stored state. [`Member::on_loaded`] sets the timeouts.
    pub(super) fn replayed(stored: StoredMember) -> Self {
        let revoking = stored.revoking.into_iter();
        let revoking = revoking.map(|(partition, revoked_epoch)| {
            let deadline = Revocation::NOT_DELIVERED;
            (
                partition,
                Revocation {
                    deadline,
                    revoked_epoch,
                },
            )
        });
        Self {
            revoking: revoking.collect(),
            heartbeat_state: stored.heartbeat_state,
            ..Self::new(stored.spec, stored.owned)
        }
    }

    pub(super) fn stored(&self) -> StoredMember {
        let revoking = self.revoking.iter();
        StoredMember {
            spec: self.spec.clone(),
            owned: self.owned.clone(),
            revoking: revoking
                .map(|(partition, revocation)| (*partition, revocation.revoked_epoch))
                .collect(),
            heartbeat_state: self.heartbeat_state,
        }
    }

    pub(super) fn assignment(&self, epoch: u64) -> Assignment {
        Assignment {
            epoch,
            owned: self.owned.keys().copied().collect(),
            revoking: self.revoking.keys().copied().collect(),
        }
    }

    /// Returns the partitions that the member keeps.
    pub(super) fn retained_partitions(&self) -> Vec<PartitionKey> {
        let owned = self.owned.keys();
        let retained_partitions = owned.filter(|partition| !self.revoking.contains_key(partition));
        retained_partitions.copied().collect()
    }

    /// Returns whether the member still has to receive a change or to release partitions.
    pub(super) fn is_reconciling(&self) -> bool {
        !self.revoking.is_empty()
            || self
                .heartbeat_state
                .is_some_and(|heartbeat_state| heartbeat_state.epoch < self.changed_epoch)
    }

    /// Restarts all timeouts after the coordinator has loaded its state.
    pub(super) fn on_loaded(&mut self, now: Duration) {
        self.expires = now + self.spec.session_timeout;
        let member_epoch = self.heartbeat_state.map_or(u64::MAX, |state| state.epoch);
        let revoking = self.revoking.values_mut();
        for revocation in revoking.filter(|revocation| revocation.revoked_epoch <= member_epoch) {
            revocation.deadline = now + self.spec.rebalance_timeout;
        }
    }

    pub(super) fn deadline(&self) -> Duration {
        if self.fenced {
            return self.expires;
        }
        let revocations = self.revoking.values().map(|revocation| revocation.deadline);
        revocations.fold(self.expires, Duration::min)
    }
}
