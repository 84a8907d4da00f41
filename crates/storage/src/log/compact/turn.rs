//! Compaction and the replacement of a partition's objects take turns.
//!
//! Objects from before and after a rewritten segment could have a record without its tombstone, so
//! each such segment would void the upload.

use std::sync::{Arc, atomic::Ordering};

use crate::log::PartitionLog;

/// While this value lives, no further pass begins for its log.
#[derive(Debug)]
pub struct RewriteTurn(Arc<PartitionLog>);

impl PartitionLog {
    /// Returns `None` if a pass or an upload has the turn.
    pub fn take_turn(self: &Arc<Self>) -> Option<RewriteTurn> {
        let is_free = !self.is_turn_taken.swap(true, Ordering::AcqRel);
        is_free.then(|| RewriteTurn(Arc::clone(self)))
    }
}

impl RewriteTurn {
    pub(crate) fn log(&self) -> &Arc<PartitionLog> {
        &self.0
    }
}

impl Drop for RewriteTurn {
    fn drop(&mut self) {
        self.0.is_turn_taken.store(false, Ordering::Release);
    }
}
