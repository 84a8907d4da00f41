//! Divides the memory for queues among their groups.
//!
//! | State | Without room |
//! |---|---|
//! | Deliveries: locks, retries and dead letters | The group delivers only records that it has delivered before |
//! | The index: message ids, and scheduled and parked records | Its partitions refuse records |
//! | Redriven records, which count for the index | The group refuses dead letters |
//! | The [window](super::window) | The group parks records |
//!
//! The log can give a window back, so windows get only a part of what the other state leaves.

use quipu_model::budget::{Budget, BudgetUse, Share};

use crate::group::GroupId;

/// The bytes of each kind that a group may use in a partition, even if nothing is free.
const MAX_RESERVED_BYTES: usize = 32 << 10;
/// Enough for 100,000 records with keys.
const MAX_WINDOW_BYTES: usize = 14 << 20;

// The limits of a group, as multiples of the free memory.
const DELIVERIES: usize = 3;
const SENDS: usize = 2;
/// It is below [`SENDS`], so that a redrive stops no producer.
const REDRIVES: usize = 1;
/// It exceeds [`SENDS`], so that the records that were accepted until then can be scanned.
const SCANS: usize = 7;

/// The state that a group must keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeptState {
    Deliveries,
    Index,
}

/// The memory of the queues of a node. All clones share it.
#[derive(Clone, Debug)]
pub struct QueueMemory {
    kept: Budget<(GroupId, KeptState)>,
    windows: Budget<()>,
}

impl QueueMemory {
    pub fn new(max_bytes: usize) -> Self {
        Self {
            kept: Budget::new(max_bytes),
            windows: Budget::new(max_bytes),
        }
    }

    pub fn max_bytes(&self) -> usize {
        self.kept.max_bytes()
    }

    pub fn used_bytes(&self) -> usize {
        self.kept.used_bytes() + self.windows.used_bytes()
    }

    /// Returns the use without the windows.
    pub fn kept(&self) -> BudgetUse<(GroupId, KeptState)> {
        self.kept.usage(SENDS)
    }

    /// Returns whether resting groups should give back what they can.
    pub fn is_short(&self) -> bool {
        self.used_bytes() > self.max_bytes() / 3
    }

    pub(super) fn account(&self, group: &GroupId) -> Account {
        Account {
            deliveries: self.kept.share((group.clone(), KeptState::Deliveries)),
            index: self.kept.share((group.clone(), KeptState::Index)),
            window: self.windows.share(()),
            reserved: MAX_RESERVED_BYTES.min(self.max_bytes() / 16),
        }
    }

    /// Returns the size that a window may have: twice what all windows then leave unused.
    pub(super) fn window_bytes(&self, account: &Account) -> usize {
        let pool = self.max_bytes().saturating_sub(self.kept.used_bytes()) / 2;
        let all = self.windows.used_bytes();
        let left = pool.saturating_sub(all.saturating_sub(account.window.bytes()));
        (left / 3 * 2).clamp(account.reserved, MAX_WINDOW_BYTES)
    }
}

/// The memory of one group in one partition.
#[derive(Debug, Default)]
pub(super) struct Account {
    pub(super) deliveries: Share,
    pub(super) index: Share,
    pub(super) window: Share,
    reserved: usize,
}

impl Account {
    pub(super) fn bytes(&self) -> usize {
        self.deliveries.bytes() + self.index.bytes() + self.window.bytes()
    }

    fn room(&self, share: &Share, multiple: usize) -> usize {
        let reserved = self.reserved.saturating_sub(share.bytes());
        reserved.max(share.room(multiple))
    }

    pub(super) fn may_deliver(&self) -> bool {
        self.room(&self.deliveries, DELIVERIES) > 0
    }

    pub(super) fn takes_records(&self) -> bool {
        self.room(&self.index, SENDS) > 0
    }

    pub(super) fn room_to_redrive(&self) -> usize {
        self.room(&self.index, REDRIVES)
    }

    pub(super) fn room_to_scan(&self) -> usize {
        self.room(&self.index, SCANS)
    }

    /// Returns whether the group has memory that it may give back later.
    pub(super) fn exceeds_reserve(&self) -> bool {
        self.index.bytes().max(self.window.bytes()) >= self.reserved
    }
}
