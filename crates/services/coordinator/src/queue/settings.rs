//! The settings and limits of queue groups.

use std::{sync::Arc, time::Duration};

use rpds::HashTrieMapSync;

use super::memory::QueueMemory;
use crate::group::GroupId;

/// The settings of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupSettings {
    /// How long an acquired record stays locked. It is rounded up to a tenth of a second.
    pub lock_duration: Duration,
    /// The number of failed deliveries after which a record is not delivered again.
    pub max_failures: Option<u16>,
    /// The maximum number of locked records in one partition.
    pub max_locks: u32,
    /// The maximum number of records that one member may hold in one partition.
    pub max_member_locks: u32,
    /// The delays after the first, the second and further failures. The last delay repeats. Each
    /// is extended by up to 20 %, so that records that failed together do not return together.
    pub backoff: Arc<[Duration]>,
    /// Whether records that cannot be processed become dead letters. Otherwise, they are finished.
    pub has_dead_letters: bool,
    /// Whether a record that has reached `max_failures` waits until a member asks for it, and only
    /// then becomes a dead letter. Its last member can accept it until then.
    pub defers_dead_letters: bool,
    /// Whether the group delivers only records that the caller has scanned.
    pub scans: bool,
    /// Whether the caller forwards the waiting records to another topic. The group then has no
    /// members.
    pub publishes: bool,
    /// The time within which a record with the id of an earlier record is a duplicate.
    pub dedup_window: Duration,
    /// The maximum number of records in one partition: unfinished ones for [`Overflow::Reject`],
    /// and waiting ones for [`Overflow::DropOldest`].
    pub max_length: Option<u64>,
    pub overflow: Overflow,
    /// Whether records beyond the maximum length become dead letters, and a purge spares locked
    /// records.
    pub follows_amqp: bool,
    /// Whether low priorities may starve.
    pub has_strict_priorities: bool,
    /// Whether failed records are delivered like new ones, which would otherwise overtake them.
    pub keeps_order: bool,
    /// Whether the records that the group forwards are due messages, and count as no dead letters.
    pub holds_delays: bool,
    /// Whether a lock that is loaded has run since it was stored. Otherwise, it starts again.
    pub has_timed_locks: bool,
    /// The delay that the scans give to each record. A change also applies to scheduled records,
    /// which later ones would otherwise overtake.
    pub common_delay: Option<Duration>,
}

/// The behavior of a group at its maximum length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overflow {
    /// The partition rejects new records.
    Reject,
    /// The group finishes its oldest waiting records without delivering them.
    DropOldest,
}

impl Default for GroupSettings {
    fn default() -> Self {
        Self {
            lock_duration: Duration::from_secs(30),
            max_failures: Some(5),
            max_locks: 2_000,
            max_member_locks: 1_000_000,
            backoff: Arc::default(),
            has_dead_letters: false,
            defers_dead_letters: false,
            scans: false,
            publishes: false,
            dedup_window: Duration::ZERO,
            max_length: None,
            overflow: Overflow::Reject,
            follows_amqp: false,
            has_strict_priorities: false,
            keeps_order: false,
            holds_delays: false,
            has_timed_locks: false,
            common_delay: None,
        }
    }
}

/// The settings of all groups.
#[derive(Clone, Debug, Default)]
pub struct QueueSettings {
    /// The settings of the groups that have none of their own.
    pub default: GroupSettings,
    pub groups: HashTrieMapSync<GroupId, GroupSettings>,
}

impl QueueSettings {
    pub(super) fn of(&self, group: &GroupId) -> &GroupSettings {
        self.groups.get(group).unwrap_or(&self.default)
    }
}

/// The limits of queue groups. The coordinators of a node use clones of the same limits.
#[derive(Clone, Debug)]
pub struct QueueLimits {
    /// The maximum number of groups in one partition.
    pub groups: usize,
    pub memory: QueueMemory,
}

impl QueueLimits {
    pub fn new(memory_bytes: usize) -> Self {
        Self {
            groups: 1_000,
            memory: QueueMemory::new(memory_bytes),
        }
    }
}

impl Default for QueueLimits {
    fn default() -> Self {
        Self::new(128 << 20)
    }
}
