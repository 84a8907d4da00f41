//! The state of the [clearing](super::clearing).

use std::collections::BTreeSet;

/// The files that can have records from before the last request.
#[derive(Debug, Default)]
pub(super) struct StaleFiles {
    pub(super) sequences: BTreeSet<u64>,
    /// The sequence number of the file that is being cleared, and the end of its zeros.
    pub(super) progress: Option<(u64, u64)>,
    /// Whether the next record goes to another file.
    pub(super) must_leave_active: bool,
}

impl StaleFiles {
    /// A recycled file keeps its bytes under its new sequence number.
    pub(super) fn note_recycled(&mut self, old: u64, new: u64) {
        if self.sequences.remove(&old) {
            self.sequences.insert(new);
        }
    }
}
