//! The counts that the coordinators keep for their limits.

/// Returns a count after a change. It only serves a limit and must not stop a node, so only a debug
/// build panics if more is removed than was added.
pub(crate) fn resized(count: usize, added: usize, removed: usize) -> usize {
    debug_assert!(
        removed <= count + added,
        "{removed} are removed from {count} + {added}"
    );
    (count + added).saturating_sub(removed)
}
