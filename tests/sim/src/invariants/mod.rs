//! The invariants, one in each file. The first violation ends the run.

mod acknowledged;
pub(crate) mod assignment;
mod caught_up;
mod compacted;
mod configurations;
mod equal;
mod group_ownership;
mod high_watermark;
pub(crate) mod key_index;
pub(crate) mod leadership_transfer;
mod no_duplicates;
mod one_leader;
mod order;
pub(crate) mod progress;
pub(crate) mod queues;
pub(crate) mod quiescence;
mod removed;
pub(crate) mod repaired;
pub(crate) mod transactions;
mod unchanged;

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use quipu_broker::api::MemberId;
use quipu_model::{NodeId, Offset, PartitionKey, RecordBatch, Term, Vote, batch::split_batches};
use quipu_storage::LogEntry;
use tokio::{sync::Notify, time::Instant};

pub(crate) use self::acknowledged::Acknowledgement;
use crate::{
    load::RecordNumbers,
    trace::{Trace, note},
    transactions::history::History,
};

/// A violated invariant.
#[derive(Clone, Debug)]
pub(crate) struct Violation {
    pub(crate) invariant: &'static str,
    pub(crate) detail: String,
}

pub(crate) type Check = Result<(), Violation>;

/// Returns a [`Violation`] as an error.
pub(crate) fn violated<T>(invariant: &'static str, detail: String) -> Result<T, Violation> {
    Err(Violation { invariant, detail })
}

/// All invariants of a run. Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct Invariants {
    state: Arc<Mutex<State>>,
    transactions: Arc<Mutex<History>>,
    trace: Trace,
    compacts: bool,
    violation_found: Arc<Notify>,
}

#[derive(Debug, Default)]
struct State {
    partitions: BTreeMap<PartitionKey, Partition>,
    leaders: one_leader::Leaders,
    removed: removed::Removed,
    group_ownership: group_ownership::GroupOwnership,
    violation: Option<Violation>,
    /// The acknowledged records that a load has checked itself.
    checked_records: u64,
    /// After a forced recovery, leaders send the survivors in place of old configurations.
    has_forced_voters: bool,
}

/// The observed state of a partition.
#[derive(Debug, Default)]
struct Partition {
    log: unchanged::Log,
    no_duplicates: no_duplicates::NoDuplicates,
    order: order::Order,
    acknowledged: acknowledged::Acknowledged,
    compacted: compacted::Compacted,
    high_watermarks: high_watermark::HighWatermarks,
    configurations: configurations::Configurations,
}

impl Invariants {
    pub(crate) fn new(trace: Trace, compacts: bool) -> Self {
        Self {
            state: Arc::default(),
            transactions: Arc::default(),
            trace,
            compacts,
            violation_found: Arc::default(),
        }
    }

    pub(crate) fn transactions(&self) -> MutexGuard<'_, History> {
        self.transactions.lock()
    }

    pub(crate) fn violation(&self) -> Option<Violation> {
        self.state.lock().violation.clone()
    }

    /// Waits until an invariant is violated.
    pub(crate) async fn wait_for_violation(&self) {
        while self.violation().is_none() {
            self.violation_found.notified().await;
        }
    }

    /// Records the violation if a check has failed. Only the first one is kept, because later ones
    /// are usually its consequences.
    pub(crate) fn note(&self, check: Check) {
        if let Err(violation) = check {
            note!(
                self.trace,
                "VIOLATION {}: {}",
                violation.invariant,
                violation.detail
            );
            self.state.lock().violation.get_or_insert(violation);
            self.violation_found.notify_waiters();
            self.violation_found.notify_one();
        }
    }

    fn check(&self, key: PartitionKey, check: impl FnOnce(&mut Partition) -> Check) {
        let outcome = check(self.state.lock().partitions.entry(key).or_default());
        self.note(outcome);
    }

    /// Records that a node has sent a message as the leader.
    pub(crate) fn observe_leader(&self, key: PartitionKey, vote: Vote) {
        let outcome = self.state.lock().leaders.observe(key, vote);
        self.note(outcome);
    }

    /// After a forced recovery, the survivors can reuse a term that only lost nodes knew.
    pub(crate) fn forget_leader(&self, lost: NodeId) {
        self.state.lock().leaders.forget(lost);
    }

    /// Records that a producer has received an acknowledgement.
    pub(crate) fn acknowledged(&self, key: PartitionKey, acknowledgement: Acknowledgement) {
        self.check(key, |partition| {
            partition.high_watermarks.acknowledged(&acknowledgement);
            if self.compacts {
                return partition.compacted.ack(&acknowledgement);
            }
            partition.acknowledged.ack(acknowledgement, &partition.log)
        });
    }

    /// Checks entries that a leader has sent to another node. `last` returns the index of a node's
    /// last entry, or `None` if the node is down.
    pub(crate) fn appended(
        &self,
        key: PartitionKey,
        entries: &[LogEntry],
        last: impl Fn(NodeId) -> Option<u64>,
    ) {
        if self.state.lock().has_forced_voters {
            return;
        }
        self.check(key, |partition| {
            for entry in entries {
                if let Some(new) = partition.configurations.observe(entry)? {
                    caught_up::check(&new, &last)?;
                }
            }
            Ok(())
        });
    }

    /// Records that a node has removed its replica.
    pub(crate) fn replica_removed(&self, node: NodeId, key: PartitionKey) {
        self.state.lock().removed.replica_removed(key, node);
    }

    /// Records that a node has a replica that is assigned to it.
    pub(crate) fn replica_added(&self, node: NodeId, key: PartitionKey) {
        self.state.lock().removed.replica_added(key, node);
    }

    /// Checks that a replica that takes part in its group has not been removed.
    pub(crate) fn observe_activity(&self, key: PartitionKey, node: NodeId) {
        let outcome = self.state.lock().removed.observe_activity(key, node);
        self.note(outcome);
    }

    /// Returns the highest committed offset of the group that was acknowledged.
    pub(crate) fn stored(&self, partition: PartitionKey) -> Offset {
        self.state.lock().group_ownership.stored(partition)
    }

    /// Records that a member's commit was acknowledged.
    pub(crate) fn committed(&self, partition: PartitionKey, offset: Offset) {
        self.state
            .lock()
            .group_ownership
            .committed(partition, offset);
    }

    /// Checks the offset at which a member resumes a partition. `stored` is the highest committed
    /// offset before the member fetched it.
    pub(crate) fn resumed(&self, owner: (&MemberId, PartitionKey), at: Offset, stored: Offset) {
        let outcome = self.state.lock().group_ownership.resumed(owner, at, stored);
        self.note(outcome);
    }

    /// Checks that a member may process the records below `to`. Its ownership expires at `until`.
    pub(crate) fn processed(&self, owner: (&MemberId, PartitionKey), to: Offset, until: Instant) {
        let outcome = self
            .state
            .lock()
            .group_ownership
            .processed(owner, to, until);
        self.note(outcome);
    }

    /// Records that a member has stopped processing a partition.
    pub(crate) fn released(&self, owner: (&MemberId, PartitionKey)) {
        self.state.lock().group_ownership.released(owner);
    }

    /// Returns the latest term in which a record was acknowledged.
    pub(crate) fn last_acknowledged_term(&self, key: PartitionKey) -> Term {
        let state = self.state.lock();
        let partition = state.partitions.get(&key);
        partition.map_or_else(Term::default, |partition| {
            partition.high_watermarks.last_acknowledged_term()
        })
    }

    /// Checks the high watermark of a replica. `leads` is the replica's term if it is a leader that
    /// has committed an entry of this term.
    pub(crate) fn high_watermark(
        &self,
        key: PartitionKey,
        incarnation: (NodeId, u64),
        high_watermark: Offset,
        leads: Option<Term>,
    ) {
        self.check(key, |partition| {
            partition
                .high_watermarks
                .seen(incarnation, high_watermark, leads)
        });
    }

    /// Checks the result of reading from offset `from` on a node.
    pub(crate) fn read(&self, key: PartitionKey, node: NodeId, from: Offset, bytes: Bytes) {
        self.check(key, |partition| match self.compacts {
            true => partition.read_compacted(node, from, bytes),
            false => partition.read(node, from, bytes),
        });
    }

    /// Checks the complete logs at the end of a run. All replicas must have the same bytes,
    /// including all acknowledged records. In a compacted partition, they must have the same record
    /// for each key.
    pub(crate) fn ended(&self, key: PartitionKey, logs: &BTreeMap<NodeId, Bytes>) {
        self.check(key, |partition| {
            if self.compacts {
                return partition.compacted.ended(logs);
            }
            equal::check(logs)?;
            partition.acknowledged.ended(&partition.log)
        });
    }

    /// Returns the offset up to which the partition has been read, or zero if it is compacted.
    pub(crate) fn read_up_to(&self, key: PartitionKey) -> Offset {
        if let Some(log) = self.transactions().logs.get(&key)
            && !self.compacts
        {
            return log.read_up_to;
        }
        let state = self.state.lock();
        let partition = state.partitions.get(&key);
        partition.map_or(Offset::ZERO, |partition| partition.log.end())
    }

    /// Forgets all partitions, because a new cluster reuses the keys of some.
    pub(crate) fn forget_cluster(&self) {
        let mut state = self.state.lock();
        *state = State {
            violation: state.violation.take(),
            checked_records: state.checked_records,
            ..State::default()
        };
    }

    pub(crate) fn expect_forced_voters(&self) {
        self.state.lock().has_forced_voters = true;
    }

    /// Returns the number of acknowledged records.
    pub(crate) fn acknowledged_records(&self) -> u64 {
        let state = self.state.lock();
        let partitions = state.partitions.values();
        let history = self.transactions();
        partitions
            .map(|p| p.acknowledged.records() + p.compacted.acknowledged())
            .chain(
                history
                    .logs
                    .values()
                    .map(|log| log.acknowledged.len() as u64),
            )
            .chain([state.checked_records])
            .sum()
    }

    pub(crate) fn count_acknowledged(&self, records: usize) {
        self.state.lock().checked_records += records as u64;
    }
}

impl Partition {
    fn read(&mut self, node: NodeId, from: Offset, bytes: Bytes) -> Check {
        let mut next = None;
        for batch in split_batches(bytes) {
            let batch: RecordBatch = match batch {
                Ok(batch) => batch,
                Err(error) => {
                    let detail = format!("node {node} at {from}: {error}");
                    return violated(unchanged::NAME, detail);
                }
            };
            order::check_contiguous(node, from, next, &batch)?;
            next = Some(batch.header().next_offset());
            if self.log.seen(node, &batch)? {
                let numbers = RecordNumbers::of(&batch)?;
                self.no_duplicates.appended(&batch, &numbers)?;
                self.order.appended(&batch, &numbers)?;
                self.acknowledged.appended(&batch, &numbers)?;
            }
        }
        Ok(())
    }

    fn read_compacted(&mut self, node: NodeId, from: Offset, bytes: Bytes) -> Check {
        let mut next = None;
        for batch in split_batches(bytes) {
            let batch = match batch {
                Ok(batch) => batch,
                Err(error) => {
                    let detail = format!("node {node} at {from}: {error}");
                    return violated(unchanged::NAME, detail);
                }
            };
            order::check_increasing(node, from, next, &batch)?;
            next = Some(batch.header().next_offset());
            self.compacted.seen(&batch)?;
        }
        Ok(())
    }
}
