//! The offsets and terms that a replica must skip after a forced recovery.
//!
//! The metadata stores both, and the node repeats them after each start.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;
use quipu_model::{NodeId, Offset, OffsetGaps, Term, Vote};
use quipu_storage::PartitionLog;

#[derive(Debug, Default)]
pub(crate) struct Skips {
    gaps: Mutex<OffsetGaps>,
    /// The end of the last recovery's gap until it is committed, and then 0.
    awaited_end: AtomicU64,
    term: AtomicU64,
}

impl Skips {
    /// Returns whether anything has changed.
    pub(crate) fn set(&self, gaps: &OffsetGaps, term: Term) -> bool {
        let mut known = self.gaps.lock();
        let has_new_gap = *known != *gaps;
        if has_new_gap {
            known.clone_from(gaps);
            // The gap of a salvage is inside the log.
            let end = gaps.last_recovery().map_or(0, |it| it.end.get());
            self.awaited_end.store(end, Relaxed);
        }
        self.term.swap(term.get(), Relaxed) != term.get() || has_new_gap
    }

    pub(crate) fn gaps(&self) -> OffsetGaps {
        self.gaps.lock().clone()
    }

    /// Returns the offset up to which a leader must fill its log before it serves.
    pub(crate) fn awaited_end(&self) -> Option<Offset> {
        let end = self.awaited_end.load(Relaxed);
        (end > 0).then(|| Offset::new(end))
    }

    /// Returns whether the offsets below `committed` complete the awaited gap.
    pub(crate) fn pass(&self, committed: Offset) -> bool {
        let passed = |end| (1..=committed.get()).contains(&end).then_some(0);
        self.awaited_end
            .fetch_update(Relaxed, Relaxed, passed)
            .is_ok()
    }

    /// Returns the vote with which a replica passes the skipped term, if it has not. It is the vote
    /// that the replica would have after so many campaigns without an answer, so Raft stays safe.
    /// An empty log needs none: its group is not formed, or its leader brings a later term.
    pub(crate) fn missing_vote(&self, log: &PartitionLog, node: NodeId) -> Option<Vote> {
        let term = Term::new(self.term.load(Relaxed));
        let is_missing = term > Term::default()
            && log.vote().is_none_or(|it| it.term < term)
            && log.state().last.is_some();
        is_missing.then_some(Vote {
            term,
            node,
            committed: false,
        })
    }
}
