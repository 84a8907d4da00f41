//! Follows each entry of a stream from its reply to its acknowledgements, or to its removal.

use std::collections::BTreeSet;

use tokio::time::Instant;

use super::{
    GROUPS,
    commands::{Entry, Id, Removal},
};
use crate::invariants::{Check, violated};

#[derive(Clone, Debug, Default)]
struct Added {
    id: Option<Id>,
    is_confirmed: bool,
    is_refused: bool,
    groups: [InGroup; GROUPS.len()],
}

#[derive(Clone, Debug, Default)]
struct InGroup {
    was_new: bool,
    is_processed: bool,
    acknowledged_at: Option<Instant>,
}

/// The entries that commands have removed.
#[derive(Debug, Default)]
struct Removed {
    below: Id,
    ids: BTreeSet<Id>,
}

impl Removed {
    fn contains(&self, id: Id) -> bool {
        id < self.below || self.ids.contains(&id)
    }
}

#[derive(Debug, Default)]
pub(super) struct Stream {
    /// By their numbers.
    entries: Vec<Added>,
    /// The first number since the last `DEL`.
    first: usize,
    /// The highest id that a reply has contained.
    newest: Id,
    /// The effect of all requests, and that of the confirmed ones.
    requested: Removed,
    confirmed: Removed,
    max_length: Option<u64>,
}

impl Stream {
    /// Returns the numbers of new entries, and the id that they must exceed.
    pub(super) fn reserve(&mut self, count: usize) -> (Vec<usize>, Id) {
        let numbers = self.entries.len()..self.entries.len() + count;
        self.entries.resize(numbers.end, Added::default());
        (numbers.collect(), self.newest)
    }

    fn fail(&self, invariant: &'static str, number: usize, event: &str) -> Check {
        let entry = &self.entries[number];
        violated(invariant, format!("entry {number} {event}: {entry:?}"))
    }

    fn seen(&mut self, (id, number): Entry) -> Check {
        self.newest = self.newest.max(id);
        match *self.entries[number].id.get_or_insert(id) == id {
            _ if self.entries[number].is_refused => self.fail("definite", number, "is stored"),
            true => Ok(()),
            false => self.fail("ids", number, &format!("also has the id {id:?}")),
        }
    }

    pub(super) fn confirmed(&mut self, numbers: &[usize], first: Id, floor: Id) -> Check {
        for (sequence, number) in (first.1..).zip(numbers) {
            self.entries[*number].is_confirmed = true;
            self.seen(((first.0, sequence), *number))?;
        }
        match first > floor {
            true => Ok(()),
            false => self.fail("ids", numbers[0], &format!("follows {floor:?}")),
        }
    }

    pub(super) fn refused(&mut self, numbers: &[usize]) {
        for number in numbers {
            self.entries[*number].is_refused = true;
        }
    }

    pub(super) fn delivered(
        &mut self,
        entry: Entry,
        group: usize,
        is_new: bool,
        asked_at: Instant,
    ) -> Check {
        self.seen(entry)?;
        let state = &mut self.entries[entry.1].groups[group];
        let invariant = if is_new && std::mem::replace(&mut state.was_new, true) {
            "once"
        } else if state.acknowledged_at.is_some_and(|at| at < asked_at) {
            "settled"
        } else {
            return Ok(());
        };
        self.fail(invariant, entry.1, &format!("returns to group {group}"))
    }

    pub(super) fn processed(&mut self, entries: &[Entry], group: usize) {
        for (_, number) in entries {
            self.entries[*number].groups[group].is_processed = true;
        }
    }

    pub(super) fn acknowledged(&mut self, entries: &[Entry], group: usize) {
        for (_, number) in entries {
            let state = &mut self.entries[*number].groups[group];
            state.acknowledged_at.get_or_insert(Instant::now());
        }
    }

    /// Returns the id of a confirmed entry, counted from the last one.
    pub(super) fn recent_id(&self, back: usize) -> Option<Id> {
        let mut confirmed = self.entries.iter().rev().filter(|it| it.is_confirmed);
        confirmed.nth(back)?.id
    }

    /// Notes a request. Returns the newest id before it.
    pub(super) fn may_remove(&mut self, removal: Removal) -> Id {
        match removal {
            Removal::MaxLength(count) => self.max_length = Some(count),
            Removal::MinId(id) => self.requested.below = self.requested.below.max(id),
            Removal::Entry(id) => drop(self.requested.ids.insert(id)),
        }
        self.newest
    }

    pub(super) fn has_removed(&mut self, removal: Removal, newest: Id) {
        let below = match removal {
            Removal::Entry(id) => {
                self.confirmed.ids.insert(id);
                None
            }
            Removal::MinId(id) => Some(id),
            Removal::MaxLength(count) => {
                let ids = self.entries.iter().filter_map(|it| it.id);
                ids.filter(|id| id.1 + count <= newest.1 + 1).max()
            }
        };
        self.confirmed.below = self.confirmed.below.max(below.unwrap_or_default());
    }

    /// Notes a `DEL`. The ids of the next stream start again.
    pub(super) fn deleted(&mut self) {
        (self.first, self.newest) = (self.entries.len(), Id::default());
    }

    /// Returns the confirmed entries that no command may have removed.
    fn owed(&self) -> impl Iterator<Item = (usize, &Added)> {
        let is_excess = |id: Id| self.max_length.is_some_and(|it| id.1 + it <= self.newest.1);
        let is_owed = move |id| !self.requested.contains(id) && !is_excess(id);
        let entries = self.entries.iter().enumerate().skip(self.first);
        entries.filter(move |(_, it)| it.is_confirmed && it.id.is_some_and(is_owed))
    }

    /// Checks the whole contents of the stream.
    pub(super) fn check_stored(&mut self, stored: &[Entry]) -> Check {
        for &(id, number) in stored {
            // An entry without a reply can arrive after a `DEL`.
            let is_deleted = number < self.first && self.entries[number].is_confirmed;
            if is_deleted || self.confirmed.contains(id) {
                return self.fail("removed", number, "is stored");
            }
            self.seen((id, number))?;
        }
        let numbers: BTreeSet<_> = stored.iter().map(|it| it.1).collect();
        match self.owed().find(|it| !numbers.contains(&it.0)) {
            Some((number, _)) => self.fail("kept", number, "is missing"),
            None => Ok(()),
        }
    }

    pub(super) fn check_processed(&self) -> Check {
        let is_open = |it: &Added| it.groups.iter().any(|it| !it.is_processed);
        match self.owed().find(|it| is_open(it.1)) {
            Some((number, _)) => self.fail("kept", number, "has not reached each group"),
            None => Ok(()),
        }
    }

    pub(super) fn count_confirmed(&self) -> usize {
        self.entries.iter().filter(|it| it.is_confirmed).count()
    }
}
