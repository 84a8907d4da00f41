//! The recovery of a group that has lost its majority for good.
//!
//! No entry can change the members of such a group. The survivors therefore read every membership
//! with a lost voter as another one, in which each decision needs all survivors. The log itself
//! stays as it is. A leader needs the vote of every survivor, so it has the most complete of their
//! logs. It then changes the voters with ordinary entries.
//!
//! A lost node never returns, so no later membership contains it. The rule can stay in effect.

use std::{collections::BTreeSet, sync::Arc};

use openraft::EntryPayload;
use quipu_model::{NodeId, RaftIndex};
use quipu_storage::EntryKind;

use crate::{
    log::replica::{LoadError, Replica},
    partition::Partition,
    protocol::{
        members::{ForcedVoters, Members, stored_voters},
        type_config::{Membership, RaftEntry, StoredMembership, from_raft_id},
    },
};

impl ForcedVoters {
    /// A stored membership has at most 255 sets of voters.
    pub const MAX_SURVIVORS: usize = 250;

    /// Returns whether a group with these voters must use the survivors instead.
    pub(crate) fn replaces(&self, voters: &BTreeSet<NodeId>) -> bool {
        !self.lost.is_disjoint(voters)
    }

    /// Each survivor is a set of its own. Raft changes the voters through the last set, which has
    /// all of them.
    fn membership(&self) -> Membership {
        let all: BTreeSet<u64> = self.survivors.iter().map(|node| node.get()).collect();
        let mut sets: Vec<_> = all.iter().map(|node| BTreeSet::from([*node])).collect();
        sets.extend((all.len() > 1).then_some(all));
        Membership::new_with_defaults(sets, [])
    }
}

impl Replica {
    fn replacement(&self, membership: &Membership) -> Option<Membership> {
        let forced = self.forced_voters.borrow().clone()?;
        let voters = Members::from_membership(membership).voters;
        forced.replaces(&voters).then(|| forced.membership())
    }

    /// Truncates the records that a lost leader has replaced, as that leader would have done. The
    /// next leader has a later term than all survivors, so this never affects its entries.
    pub(crate) fn drop_replaced_records(&self) -> Result<(), LoadError> {
        let state = self.log.state();
        let Some(last) = state.last else {
            return Ok(());
        };
        let replaced = self
            .term_ends
            .lock()
            .iter()
            .find(|it| it.0 == last.term)
            .map(|it| it.1);
        let end = replaced.map(|it| it.max(self.high_watermark()));
        let Some(end) = end.filter(|it| *it < state.end_offset) else {
            return Ok(());
        };
        let mut kept = self
            .applied
            .lock()
            .last
            .as_ref()
            .map(from_raft_id)
            .max(state.last_purged);
        let first = kept.map_or(0, |it| it.index.get() + 1);
        let (first, until) = (RaftIndex::new(first), RaftIndex::new(last.index.get() + 1));
        for entry in self.log.entry_infos(first, until)? {
            if matches!(entry.kind, EntryKind::Batch { next, .. } if next > end) {
                break;
            }
            kept = Some(entry.id);
        }
        self.log.truncate_after(kept)?;
        let (key, left) = (self.log.key(), self.log.state().end_offset);
        assert!(
            (self.high_watermark()..=end).contains(&left),
            "{key} ends at {left} without the records from {end} on"
        );
        tracing::warn!(topic_id = %key.topic, partition = %key.partition, offset = %left, records = state.end_offset.since(left), "a survivor drops records that no majority has stored, because the restore point has others");
        Ok(())
    }

    pub(crate) fn force_entry(&self, mut entry: RaftEntry) -> RaftEntry {
        if let EntryPayload::Membership(membership) = &mut entry.payload
            && let Some(replacement) = self.replacement(membership)
        {
            *membership = replacement;
        }
        entry
    }

    pub(crate) fn force_stored(&self, stored: StoredMembership) -> StoredMembership {
        match self.replacement(stored.membership()) {
            Some(replacement) => StoredMembership::new(*stored.log_id(), replacement),
            None => stored,
        }
    }
}

impl Partition {
    /// Returns the survivors that a forced recovery needs, until their leader has changed the
    /// voters.
    pub fn awaited_survivors(&self) -> Option<BTreeSet<NodeId>> {
        let forced = self.inner().replica.forced_voters.borrow().clone()?;
        let is_pending = forced.replaces(&stored_voters(self.log()));
        is_pending.then(|| forced.survivors.clone())
    }

    /// Lets the survivors continue the group. Entries that only lost nodes had are lost, even if
    /// they were committed. Call it on each survivor, and again after each start.
    pub fn force_voters(&self, forced: &Arc<ForcedVoters>) {
        let current = &self.inner().replica.forced_voters;
        current.send_if_modified(|current| {
            current.replace(Arc::clone(forced)).as_ref() != Some(forced)
        });
    }
}
