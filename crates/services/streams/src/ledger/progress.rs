//! The progress of the groups, for the statistics of a node. Its counts are not stored.

use bytes::Bytes;
use quipu_coordinator::queue::Outcomes;
use quipu_model::Offset;
use quipu_proto::internal::v1::EntryId;

use super::Ledger;
use crate::id::IdExt;

#[derive(Debug)]
pub(super) struct Tally {
    pub(super) outcomes: Outcomes,
    /// The removed entries below this offset are counted.
    counted_to: u64,
}

#[derive(Debug)]
pub(crate) struct Progress {
    pub(crate) group: Bytes,
    pub(crate) lag: u64,
    pub(crate) pending: u64,
    /// The offset of the next entry to deliver.
    pub(crate) next: u64,
    /// The oldest pending entry that the stream still has.
    pub(crate) first_pending: Option<EntryId>,
    /// The outcomes since the previous measurement.
    pub(crate) outcomes: Outcomes,
}

impl Ledger {
    /// Returns the tally of an existing group, with the entries that have left the stream before
    /// their delivery. A new tally counts none, because the previous leader has counted them.
    pub(super) fn tally(&mut self, name: &Bytes) -> &mut Tally {
        let (start, next) = (self.extent.start(), self.groups[name].position.next);
        if !self.tallies.contains_key(name) {
            let new = Tally {
                outcomes: Outcomes::default(),
                counted_to: start,
            };
            self.tallies.insert(Bytes::copy_from_slice(name), new);
        }
        let tally = self.tallies.get_mut(name).expect("it was inserted");
        tally.outcomes.lost += self
            .gaps
            .count(Offset::new(next.max(tally.counted_to)), Offset::new(start));
        tally.counted_to = start;
        tally
    }

    /// Measures the groups of a stream that ends at `end`.
    pub(crate) fn measure(&mut self, end: u64) -> Vec<Progress> {
        let names: Vec<_> = self.groups.keys().cloned().collect();
        let measure = |name: Bytes| {
            let outcomes = std::mem::take(&mut self.tally(&name).outcomes);
            let (group, extent) = (&self.groups[&name], &self.extent);
            let mut pending = group.pending.keys().copied();
            Progress {
                lag: extent.count(group.position.next, end),
                pending: group.pending.len() as u64,
                next: extent.first_from(group.position.next),
                first_pending: pending.find(|id| extent.contains(id.offset())),
                outcomes,
                group: name,
            }
        };
        names.into_iter().map(measure).collect()
    }
}
