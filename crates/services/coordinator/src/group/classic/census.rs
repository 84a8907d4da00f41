//! Totals over the members of a classic group, so that a request need not visit all of them.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::member::Member;
use crate::counts::resized;

/// A member must be removed before it changes, and added afterwards.
#[derive(Debug, Default)]
pub(super) struct Census {
    /// See [`Member::size`].
    pub(super) bytes: usize,
    /// See [`Member::stored_bytes`].
    pub(super) stored_bytes: usize,
    /// The number of members that support each protocol.
    protocols: BTreeMap<Box<str>, usize>,
    /// The number of members that have each session timeout.
    timeouts: BTreeMap<Duration, usize>,
}

impl Census {
    pub(super) fn add(&mut self, member: &Member) {
        self.count(member, 1, 0);
    }

    pub(super) fn remove(&mut self, member: &Member) {
        self.count(member, 0, 1);
    }

    fn count(&mut self, member: &Member, added: usize, removed: usize) {
        let (bytes, stored) = (member.size(), member.stored_bytes());
        self.bytes = resized(self.bytes, added * bytes, removed * bytes);
        self.stored_bytes = resized(self.stored_bytes, added * stored, removed * stored);
        // A member can name a protocol twice.
        for name in BTreeSet::from_iter(member.protocols.iter().map(|it| &it.name)) {
            recount(&mut self.protocols, name.clone(), added, removed);
        }
        recount(&mut self.timeouts, member.session_timeout, added, removed);
    }

    pub(super) fn supporters(&self, protocol: &str) -> usize {
        self.protocols.get(protocol).copied().unwrap_or_default()
    }

    pub(super) fn shortest_session_timeout(&self) -> Option<Duration> {
        self.timeouts.keys().next().copied()
    }
}

fn recount<K: Ord>(counts: &mut BTreeMap<K, usize>, key: K, added: usize, removed: usize) {
    let count = resized(counts.remove(&key).unwrap_or_default(), added, removed);
    if count > 0 {
        counts.insert(key, count);
    }
}
