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
use quipu_model::NodeId;

use crate::{
    members::{ForcedVoters, Members, stored_voters},
    partition::Partition,
    replica::Replica,
    type_config::{Membership, RaftEntry, StoredMembership},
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
