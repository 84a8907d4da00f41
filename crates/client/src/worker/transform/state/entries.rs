//! The keys and values of one partition, with what is needed to undo their changes.

use std::{collections::BTreeMap, fmt, ops::RangeBounds};

pub(super) type Entries = BTreeMap<Box<str>, Box<[u8]>>;

/// The earlier values of changed keys.
type Undo = BTreeMap<Box<str>, Option<Box<[u8]>>>;

/// The keys and values that a [`StatefulHandler`](crate::StatefulHandler) keeps for one partition
/// of its input. They are in memory, and sorted by key.
///
/// The records with one key share a partition. So state that belongs to the key of a record is
/// complete, and state under any other key covers only this partition.
pub struct State {
    entries: Entries,
    /// What the running attempt has changed.
    attempt: Undo,
    /// What the successful attempts have changed since the last commit.
    transaction: Undo,
    /// The bytes that these changes have added since [`Self::take_added_bytes`].
    added_bytes: usize,
}

impl State {
    /// Returns the value of a key.
    pub fn get(&self, key: &str) -> Option<&[u8]> {
        self.entries.get(key).map(|it| &**it)
    }

    /// Sets the value of a key. Both must fit into a record of the state's topic.
    pub fn set(&mut self, key: &str, value: impl AsRef<[u8]>) {
        let before = self.entries.insert(key.into(), value.as_ref().into());
        self.attempt.entry(key.into()).or_insert(before);
    }

    /// Removes a key, if it exists.
    pub fn remove(&mut self, key: &str) {
        if let Some((key, before)) = self.entries.remove_entry(key) {
            self.attempt.entry(key).or_insert(Some(before));
        }
    }

    /// Returns the keys in a range such as `..` or `"a".."b"`, in the order of their bytes.
    ///
    /// # Panics
    /// Panics if the range ends before its start.
    pub fn keys<'a>(&self, range: impl RangeBounds<&'a str>) -> Vec<String> {
        let bounds = (range.start_bound().cloned(), range.end_bound().cloned());
        let entries = self.entries.range::<str, _>(bounds);
        entries.map(|(key, _)| key.to_string()).collect()
    }

    pub(super) fn new(entries: Entries) -> Self {
        Self {
            entries,
            attempt: Undo::new(),
            transaction: Undo::new(),
            added_bytes: 0,
        }
    }

    pub(crate) fn empty() -> Self {
        Self::new(Entries::new())
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn keep_attempt(&mut self) {
        for (key, before) in std::mem::take(&mut self.attempt) {
            let size = self.get(&key).map_or(0, <[u8]>::len);
            // A transaction writes only the last value of a key.
            if self.transaction.contains_key(&key) {
                self.added_bytes += size.saturating_sub(before.map_or(0, |it| it.len()));
            } else {
                self.added_bytes += key.len() + size;
                self.transaction.insert(key, before);
            }
        }
    }

    pub(crate) fn undo_attempt(&mut self) {
        undo(&mut self.entries, &mut self.attempt);
    }

    /// Returns by how much the kept attempts have enlarged the next transaction.
    pub(crate) fn take_added_bytes(&mut self) -> usize {
        std::mem::take(&mut self.added_bytes)
    }

    /// Returns the keys whose values differ from the committed ones.
    pub(super) fn changed_keys(&self) -> impl Iterator<Item = &str> {
        let changed = self.transaction.iter();
        changed
            .filter(|(key, before)| self.get(key) != before.as_deref())
            .map(|(key, _)| &**key)
    }

    pub(super) fn keep_transaction(&mut self) {
        self.transaction.clear();
    }

    pub(super) fn undo_transaction(&mut self) {
        undo(&mut self.entries, &mut self.transaction);
    }
}

fn undo(entries: &mut Entries, changes: &mut Undo) {
    for (key, before) in std::mem::take(changes) {
        match before {
            Some(value) => entries.insert(key, value),
            None => entries.remove(&key),
        };
    }
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("State")
            .field("keys", &self.len())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_and_a_transaction_are_undone_separately() {
        let mut state = State::new([("a".into(), [1].into()), ("b".into(), [2].into())].into());
        state.set("a", [3]);
        state.remove("b");
        state.set("brief", [4]);
        state.remove("brief");
        state.keep_attempt();

        state.set("a", [5]);
        state.set("a", [6]);
        state.set("c", [7]);
        state.undo_attempt();
        assert_eq!(state.keys(..), ["a"]);
        assert_eq!(state.get("a"), Some(&[3][..]));
        assert_eq!(Vec::from_iter(state.changed_keys()), ["a", "b"]);

        state.undo_transaction();
        assert_eq!(state.keys("a"..="b"), ["a", "b"]);
        assert_eq!(state.get("a"), Some(&[1][..]));
        assert_eq!(state.changed_keys().count(), 0);
    }
}
