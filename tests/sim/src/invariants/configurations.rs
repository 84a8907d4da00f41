//! Checks that successive configurations have a voter set in common, so that two majorities always
//! overlap.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Buf;
use quipu_model::{LogId, NodeId, RaftIndex, Term};
use quipu_storage::{Control, ControlKind, LogEntry, Payload};

use super::{Check, violated};

const NAME: &str = "configurations";

type Voters = BTreeSet<NodeId>;

/// The configurations that leaders have sent, by the term and index of their entries. A joint
/// configuration has several voter sets.
#[derive(Debug, Default)]
pub(super) struct Configurations {
    voter_sets: BTreeMap<(Term, RaftIndex), Configuration>,
}

#[derive(Debug)]
struct Configuration {
    sets: Vec<Voters>,
    /// The first index after it that was not observed. A leader can send a later part of its log
    /// first, if the observation has begun in a running cluster.
    unseen: u64,
}

/// A configuration that was observed for the first time.
pub(super) struct NewConfiguration {
    pub(super) at: LogId,
    /// The voters that were not in the previous configuration.
    pub(super) joining: Voters,
}

impl Configurations {
    /// Checks an entry that was sent to a node. Returns the configuration if it is new.
    pub(super) fn observe(
        &mut self,
        entry: &LogEntry,
    ) -> Result<Option<NewConfiguration>, super::Violation> {
        let LogId { term, index } = entry.id;
        // Compare only configurations of the same term, because these are certainly in the same
        // log.
        let earlier = self.voter_sets.range_mut(..(term, index)).next_back();
        let before = earlier.filter(|(at, it)| at.0 == term && it.unseen == index.get());
        let before = before.map(|(_, it)| {
            it.unseen += 1;
            it.sets.clone()
        });
        let Some(sets) = voters(entry) else {
            return Ok(None);
        };
        if self.voter_sets.contains_key(&(term, index)) {
            return Ok(None);
        }
        let mut joining = Voters::new();
        if let Some(before) = &before {
            check_overlap(entry.id, before, &sets)?;
            joining.extend(sets.iter().flatten());
            joining.retain(|node| !before.iter().any(|set| set.contains(node)));
        }
        let unseen = index.get() + 1;
        self.voter_sets
            .insert((term, index), Configuration { sets, unseen });
        Ok(Some(NewConfiguration {
            at: entry.id,
            joining,
        }))
    }
}

fn check_overlap(at: LogId, before: &[Voters], now: &[Voters]) -> Check {
    if before.iter().any(|set| now.contains(set)) {
        return Ok(());
    }
    violated(NAME, format!("{at:?} has voters {now:?} after {before:?}"))
}

/// Decodes the voter sets of a membership entry. See `docs/on-disk-format.md`.
fn voters(entry: &LogEntry) -> Option<Vec<Voters>> {
    let Payload::Control(Control {
        kind: ControlKind::Membership,
        bytes,
    }) = &entry.payload
    else {
        return None;
    };
    let mut bytes = &bytes[1..];
    let sets = bytes.get_u8();
    let set = |_| {
        let count = bytes.get_u16();
        (0..count).map(|_| NodeId::new(bytes.get_u64())).collect()
    };
    Some((0..sets).map(set).collect())
}
