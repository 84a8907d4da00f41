//! The terms of Raft entries, and the entries that are not batches.
//!
//! Segments contain only batches, and each batch is one Raft entry. All other Raft indexes belong
//! to the control entries that are stored here.

use std::collections::BTreeMap;

use bytes::Bytes;
use quipu_model::{LogId, RaftIndex, Term};

use super::types::{Control, ControlKind};

/// The number of control entries at which a segment is closed, and at which earlier segments are
/// purged. The index of an entry stays in memory until then, and a quiet partition gets an entry
/// for each restore point.
pub(super) const MAX_SEGMENT_CONTROLS: usize = 128;

/// The part of a partition's Raft log that is not stored in its segments.
#[derive(Clone, Debug, Default)]
pub(super) struct RaftMetadata {
    /// The first index of each term, oldest first.
    terms: Vec<(Term, RaftIndex)>,
    /// Sorted by index. Most logs have two, and a map would allocate room for eleven.
    controls: Vec<(RaftIndex, Control)>,
    /// Control entries before this index may be missing, so entries can be counted only from here
    /// on.
    complete_from: RaftIndex,
}

impl RaftMetadata {
    pub(super) fn from_parts(
        terms: Vec<(Term, RaftIndex)>,
        controls: BTreeMap<RaftIndex, Control>,
    ) -> Self {
        Self {
            terms,
            controls: controls.into_iter().collect(),
            complete_from: RaftIndex::default(),
        }
    }

    pub(super) fn shrink(&mut self) {
        self.terms.shrink_to_fit();
        self.controls.shrink_to_fit();
    }

    /// Marks control entries before `index` as possibly incomplete.
    pub(super) fn set_complete_from(&mut self, index: RaftIndex) {
        self.complete_from = self.complete_from.max(index);
    }

    /// Returns whether all control entries from `index` on are known, so that entries can be
    /// counted.
    pub(super) fn is_complete_from(&self, index: RaftIndex) -> bool {
        index >= self.complete_from
    }

    pub(super) fn terms(&self) -> &[(Term, RaftIndex)] {
        &self.terms
    }

    pub(super) fn controls(&self) -> &[(RaftIndex, Control)] {
        &self.controls
    }

    /// Returns the control entries after `after`, up to and including `last`.
    pub(super) fn controls_between(
        &self,
        after: RaftIndex,
        last: RaftIndex,
    ) -> &[(RaftIndex, Control)] {
        &self.controls[self.count_through(after.min(last))..self.count_through(last)]
    }

    pub(super) fn controls_from(&self, index: RaftIndex) -> usize {
        self.controls.len() - self.count_before(index)
    }

    fn count_before(&self, index: RaftIndex) -> usize {
        self.controls.partition_point(|it| it.0 < index)
    }

    fn count_through(&self, index: RaftIndex) -> usize {
        self.controls.partition_point(|it| it.0 <= index)
    }

    pub(super) fn record_term(&mut self, id: LogId) {
        if self.terms.last().is_none_or(|(term, _)| *term < id.term) {
            self.terms.push((id.term, id.index));
        }
    }

    pub(super) fn add_control(&mut self, index: RaftIndex, control: Control) {
        let place = self.count_before(index)..self.count_through(index);
        self.controls.splice(place, [(index, control)]);
    }

    pub(super) fn control(&self, index: RaftIndex) -> Option<&Control> {
        let found = self.controls.get(self.count_before(index));
        found.filter(|it| it.0 == index).map(|it| &it.1)
    }

    /// Returns the term of an entry, or `None` if it is before the first known term.
    pub(super) fn term_of(&self, index: RaftIndex) -> Option<Term> {
        let after = self.terms.partition_point(|(_, first)| *first <= index);
        self.terms.get(after.checked_sub(1)?).map(|(term, _)| *term)
    }

    /// Returns the first index from `index` on that belongs to a batch.
    pub(super) fn batch_index_from(&self, mut index: RaftIndex) -> RaftIndex {
        while self.control(index).is_some() {
            index = index.next();
        }
        index
    }

    /// Returns the terms that start after `first` and up to `last`, with their first indexes.
    pub(super) fn term_starts(
        &self,
        first: RaftIndex,
        last: RaftIndex,
    ) -> impl Iterator<Item = (Term, RaftIndex)> + '_ {
        self.terms
            .iter()
            .copied()
            .filter(move |(_, start)| *start > first && *start <= last)
    }

    /// Removes everything from `index` on.
    pub(super) fn truncate_from(&mut self, index: RaftIndex) {
        self.terms.retain(|(_, first)| *first < index);
        self.controls.truncate(self.count_before(index));
    }

    /// Returns the newest entry of a kind at or before `index`.
    pub(super) fn newest_control(
        &self,
        kind: ControlKind,
        index: RaftIndex,
    ) -> Option<(LogId, Bytes)> {
        let mut before = self.controls[..self.count_through(index)].iter().rev();
        let (index, control) = before.find(|(_, control)| control.kind == kind)?;
        let (term, index) = (self.term_of(*index)?, *index);
        Some((LogId { term, index }, control.bytes.clone()))
    }

    /// Makes the applied entries of uploads up to `last` blank. Scans only count them.
    pub(super) fn blank_uploads(&mut self, last: RaftIndex) {
        let purged = self.count_through(last);
        for (_, control) in &mut self.controls[..purged] {
            if control.kind == ControlKind::Remote {
                *control = Control::copied(ControlKind::Blank, &[]);
            }
        }
    }

    /// Removes everything before `index`, except the term of `index` itself and the newest
    /// membership. A replica that receives the later entries needs that membership.
    pub(super) fn prune_before(&mut self, index: RaftIndex) {
        let membership = self.newest_control(ControlKind::Membership, index);
        self.set_complete_from(index);
        self.controls.drain(..self.count_before(index));
        let mut from = index;
        if let Some((id, bytes)) = membership {
            let kind = ControlKind::Membership;
            self.add_control(id.index, Control { kind, bytes });
            from = from.min(id.index);
        }
        let keep = self
            .terms
            .partition_point(|(_, first)| *first <= from)
            .saturating_sub(1);
        self.terms.drain(..keep);
    }
}
