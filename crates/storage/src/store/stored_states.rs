//! The states of the partitions as the last checkpoint has stored them.

use std::{collections::BTreeMap, io};

use bytes::Bytes;
use quipu_model::PartitionKey;

use super::{
    ballast,
    format::{self, BaseId},
    patch,
};
use crate::{io::Disk, log::EncodedState, wal::Lsn};

#[derive(Debug, Default)]
pub(super) struct StoredStates {
    /// The states in `raft-state`.
    whole: BTreeMap<PartitionKey, EncodedState>,
    /// The differences from these. `None` stands for a removed partition.
    changes: BTreeMap<PartitionKey, Option<Change>>,
    /// Set if `raft-state` is a base that this process has written.
    base: Option<Base>,
}

#[derive(Debug)]
struct Base {
    id: BaseId,
    /// The bytes that further changes may write in total. Each checkpoint repeats all changes, so a
    /// new base is cheaper once they have cost as much.
    budget: usize,
}

#[derive(Debug)]
struct Change {
    /// The patch for the body, and then that for the producers.
    patch: Bytes,
    body_patch_len: usize,
    /// Kept as they are, because the log shares their memory.
    producers: Bytes,
}

impl Change {
    fn between(old: &EncodedState, new: EncodedState) -> Self {
        let mut patch = patch::diff(&old.body, 0, &new.body);
        let body_patch_len = patch.len();
        patch.extend(patch::diff(&old.producers, old.body.len(), &new.producers));
        Self {
            patch: patch.into_boxed_slice().into(),
            body_patch_len,
            producers: new.producers,
        }
    }

    fn apply(self, old: &EncodedState) -> EncodedState {
        let body = patch::apply(&old.body, &self.patch[..self.body_patch_len]);
        let body = body.unwrap_or_else(|| unreachable!("a patch fits its own base"));
        EncodedState {
            body: body.into_boxed_slice().into(),
            producers: self.producers,
        }
    }
}

impl StoredStates {
    /// Stores the states of all partitions, which must be in the order of their keys. A partition
    /// without a state has not changed. From `min_base_bytes` on, only changes are written.
    ///
    /// After an error, the next call needs all states. Blocks.
    pub(super) fn store(
        &mut self,
        disk: &dyn Disk,
        lsn: Lsn,
        states: Vec<(PartitionKey, Option<EncodedState>)>,
        min_base_bytes: Option<usize>,
    ) -> io::Result<()> {
        if min_base_bytes.is_none() {
            self.base = None;
        }
        self.update(states);
        let patches = self.changes.iter().map(|(key, change)| {
            let patch = change.as_ref().map_or(&[][..], |change| &change.patch);
            (*key, patch)
        });
        let patches: Vec<_> = patches.collect();
        let bytes: usize = patches.iter().map(|(_, patch)| patch.len()).sum();
        if let Some(base) = self.base.as_mut().filter(|base| bytes <= base.budget) {
            base.budget -= bytes;
            return ballast::lend(disk, || format::write_changes(disk, lsn, base.id, &patches));
        }
        self.base = None;
        self.apply_changes();
        let states: Vec<_> = self.whole.values().collect();
        let budget = states.iter().map(|state| state.len()).sum();
        if min_base_bytes.is_none_or(|least| budget < least) {
            return ballast::lend(disk, || format::write_raft_state(disk, lsn, &states));
        }
        let id = ballast::lend(disk, || format::write_base(disk, lsn, &states))?;
        self.base = Some(Base { id, budget });
        Ok(())
    }

    fn update(&mut self, states: Vec<(PartitionKey, Option<EncodedState>)>) {
        let is_gone = |key: &PartitionKey| states.binary_search_by_key(key, |it| it.0).is_err();
        self.changes.retain(|key, _| !is_gone(key));
        let removed = self.whole.keys().copied().filter(is_gone);
        self.changes.extend(removed.map(|key| (key, None)));
        for (key, state) in states {
            let Some(state) = state else {
                let changed = self.changes.get(&key).map(Option::is_some);
                let is_stored = changed.unwrap_or(self.whole.contains_key(&key));
                assert!(is_stored, "no checkpoint has the state of {key}");
                continue;
            };
            if self.base.is_none() {
                self.changes.remove(&key);
                self.whole.insert(key, state);
                continue;
            }
            let old = self.whole.get(&key).cloned().unwrap_or_default();
            self.changes.insert(key, Some(Change::between(&old, state)));
        }
    }

    fn apply_changes(&mut self) {
        for (key, change) in std::mem::take(&mut self.changes) {
            let old = self.whole.remove(&key).unwrap_or_default();
            self.whole.extend(change.map(|it| (key, it.apply(&old))));
        }
    }
}
