//! Counts the expensive steps of groups, so that tests can check costs without a clock.

use std::cell::RefCell;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Work {
    /// The computed assignments of whole groups.
    pub(super) assignments: usize,
    /// The names that were tested against a pattern.
    pub(super) matches: usize,
}

thread_local! {
    static WORK: RefCell<Work> = RefCell::default();
}

pub(super) fn count(step: impl FnOnce(&mut Work)) {
    WORK.with_borrow_mut(step);
}

/// Returns the work that `action` causes.
pub(super) fn of(action: impl FnOnce()) -> Work {
    WORK.take();
    action();
    WORK.take()
}
