//! The order of the positions in a log.

use super::core::LogCore;

impl LogCore {
    /// Stops the node before it stores or serves anything on the basis of a wrong position. A
    /// replay is exempt in release builds, because the recovery reports damage as an error.
    pub(super) fn assert_positions(&self) {
        if self.is_replaying && !cfg!(debug_assertions) {
            return;
        }
        let Self {
            key,
            start_offset,
            end_offset,
            last_purged,
            last,
            ..
        } = self;
        assert!(
            start_offset <= end_offset,
            "{key} starts at {start_offset}, after its end {end_offset}"
        );
        assert!(
            last_purged.map(|id| id.index) <= last.map(|id| id.index),
            "{key} is purged up to {last_purged:?}, after its last entry {last:?}"
        );
        debug_assert!(
            self.segments()
                .next_back()
                .is_none_or(|it| it.base <= *end_offset),
            "{key} has a segment after its end {end_offset}"
        );
    }
}
