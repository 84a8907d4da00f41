//! Pending offsets: they take effect when their transaction commits.
//!
//! Of two offsets of a partition that take effect, the one that was sent later wins. An offset that
//! takes effect therefore deletes the pending offsets before it.

use quipu_model::{Decision, TransactionNumber, batch::Marker};

use super::*;
use crate::{
    counts::resized,
    group::tickets::{Registration, Ticket, VoidTicket},
};

/// Where a producer has pending offsets.
#[derive(Debug, Default)]
pub(super) struct ProducerOffsets {
    keys: BTreeSet<(GroupId, PartitionKey)>,
    bytes: usize,
}

impl GroupCoordinator {
    /// The maximum size of a producer's pending offsets. Its marker writes them all in one batch.
    const MAX_PENDING_BYTES: usize = 8 << 20;

    /// Starts a transactional commit. The caller then registers this coordinator's partition with
    /// the transaction, and redeems the ticket.
    pub fn issue_ticket(&mut self, producer: ProducerId) -> Ticket {
        self.tickets.issue(producer)
    }

    /// Redeems a ticket with the number that the transaction coordinator has returned.
    ///
    /// # Errors
    /// Returns an error if the transaction has ended here, or may have.
    pub fn redeem(
        &self,
        ticket: Ticket,
        number: TransactionNumber,
    ) -> Result<Registration, VoidTicket> {
        self.tickets.redeem(ticket, number)
    }

    /// Stores pending offsets. Returns the partitions whose offsets were rejected.
    ///
    /// # Errors
    /// Returns an error if no offset was stored.
    pub fn commit_pending(
        &mut self,
        now: Now,
        group: &GroupId,
        Registration { producer, number }: Registration,
        commit: Commit,
        effects: &mut Effects,
    ) -> Result<Vec<(PartitionKey, GroupError)>, GroupError> {
        let committer = self.committer(group, commit.committer);
        match self.check_committer(now, group, &committer) {
            // Producers from before KIP-447 do not name a member. A member of the current
            // generation need not await its assignment, because the next owner awaits the marker.
            Ok(()) | Err(GroupError::NotEmpty(_) | GroupError::RebalanceInProgress) => {}
            Err(error) => return Err(error),
        }
        self.check_limits(group)?;
        let mut refused = Vec::new();
        for (partition, mut offset) in commit.offsets {
            let checked = offset.check(group);
            let checked = checked.and_then(|()| self.check_owned(group, &committer, partition));
            match checked.and_then(|()| self.check_pending_limit(producer)) {
                Ok(()) => {
                    offset.committed_at = self.commit_time(now, partition);
                    let value = Some(PendingOffset { offset, number });
                    self.store_pending(group, partition, producer, value, effects);
                }
                Err(error) => refused.push((partition, error)),
            }
        }
        Ok(refused)
    }

    fn check_pending_limit(&self, producer: ProducerId) -> Result<(), GroupError> {
        match self.pending.get(&producer) {
            Some(offsets) if offsets.bytes >= Self::MAX_PENDING_BYTES => {
                Err(GroupError::LimitReached {
                    what: "the bytes of a transaction's offsets",
                    max: Self::MAX_PENDING_BYTES,
                    advice: "commit fewer offsets in one transaction",
                })
            }
            _ => Ok(()),
        }
    }

    /// Applies or drops the producer's pending offsets, except for those of later transactions.
    ///
    /// It always writes a record. A deposed coordinator thus cannot confirm a marker whose offsets
    /// its successor holds.
    pub fn end_transaction(&mut self, now: Now, marker: Marker, effects: &mut Effects) {
        let producer = marker.producer.id;
        self.tickets.observe_marker(producer, marker.number);
        let records_before = effects.records.len();
        let keys = self.pending.get(&producer).map(|it| it.keys.clone());
        for (group, partition) in keys.unwrap_or_default() {
            let mut pending = self.pending_of(&group, partition).iter();
            let found = pending.position(|(id, it)| *id == producer && it.number <= marker.number);
            match (found, marker.decision) {
                (None, _) => {}
                (Some(_), Decision::Abort) => {
                    self.store_pending(&group, partition, producer, None, effects);
                }
                (Some(index), Decision::Commit) => {
                    let mut offset = self.pending_of(&group, partition)[index].1.offset.clone();
                    offset.committed_at = now.wall;
                    self.store_offset(&group, partition, Some(offset), effects);
                    self.delete_oldest_pending(&group, partition, index + 1, effects);
                }
            }
        }
        if effects.records.len() == records_before {
            effects.records.push(GroupRecord::EmptyMarker { producer });
        }
    }

    /// Returns those of the given partitions, or of all partitions, that have pending offsets.
    pub fn unstable(
        &self,
        group: &GroupId,
        partitions: Option<&[PartitionKey]>,
    ) -> BTreeSet<PartitionKey> {
        let Some(Group { pending, .. }) = self.groups.get(group) else {
            return BTreeSet::new();
        };
        match partitions {
            None => pending.keys().copied().collect(),
            Some(partitions) => {
                let partitions = partitions.iter().copied();
                partitions.filter(|key| pending.contains_key(key)).collect()
            }
        }
    }

    fn pending_of(
        &self,
        group: &GroupId,
        partition: PartitionKey,
    ) -> &[(ProducerId, PendingOffset)] {
        let known = self.groups.get(group);
        let pending = known.and_then(|known| known.pending.get(&partition));
        pending.map_or(&[], Vec::as_slice)
    }

    pub(super) fn delete_pending_of_topics(
        &mut self,
        topics: &BTreeSet<TopicId>,
        effects: &mut Effects,
    ) {
        let keys = self.pending.values().flat_map(|offsets| &offsets.keys);
        let keys = keys.filter(|(_, partition)| topics.contains(&partition.topic));
        for (group, partition) in keys.cloned().collect::<BTreeSet<_>>() {
            self.delete_pending(&group, partition, effects);
        }
    }

    /// Deletes all pending offsets of a partition.
    pub(super) fn delete_pending(
        &mut self,
        group: &GroupId,
        partition: PartitionKey,
        effects: &mut Effects,
    ) {
        self.delete_oldest_pending(group, partition, usize::MAX, effects);
    }

    fn delete_oldest_pending(
        &mut self,
        group: &GroupId,
        partition: PartitionKey,
        count: usize,
        effects: &mut Effects,
    ) {
        let oldest = self.pending_of(group, partition).iter().take(count);
        for producer in oldest.map(|(producer, _)| *producer).collect::<Vec<_>>() {
            self.store_pending(group, partition, producer, None, effects);
        }
    }

    fn store_pending(
        &mut self,
        group: &GroupId,
        partition: PartitionKey,
        producer: ProducerId,
        value: Option<PendingOffset>,
        effects: &mut Effects,
    ) {
        let record = GroupRecord::PendingOffset {
            group: group.clone(),
            partition,
            producer,
            value,
        };
        self.store_offset_record(group, record, effects);
    }

    pub(super) fn set_pending(
        &mut self,
        group: &GroupId,
        partition: PartitionKey,
        producer: ProducerId,
        value: Option<PendingOffset>,
    ) {
        let mut pending = self.pending_of(group, partition).iter();
        let index = pending.position(|(id, _)| *id == producer);
        let is_deletion = value.is_none();
        if is_deletion && index.is_none() {
            return;
        }
        let known = self.group(group);
        let pending = known.pending.entry(partition).or_default();
        let shrunk = index.map_or(0, |index| pending.remove(index).1.size(group));
        let grown = value.as_ref().map_or(0, |value| value.size(group));
        pending.extend(value.map(|value| (producer, value)));
        if pending.is_empty() {
            known.pending.remove(&partition);
        }
        self.bytes = resized(self.bytes, grown, shrunk);

        let offsets = self.pending.entry(producer).or_default();
        offsets.bytes = resized(offsets.bytes, grown, shrunk);
        match is_deletion {
            true => offsets.keys.remove(&(group.clone(), partition)),
            false => offsets.keys.insert((group.clone(), partition)),
        };
        if offsets.keys.is_empty() {
            self.pending.remove(&producer);
        }
        self.remove_if_empty(group);
    }
}
