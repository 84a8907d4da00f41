//! Limits the number of clusters that run at the same time in one test program.
//!
//! Tests overlap because they mostly wait. With too many clusters on few cores, nodes would miss
//! their heartbeats, and tests would see elections that they did not cause.

use std::{
    num::NonZero,
    sync::{Condvar, Mutex, PoisonError},
    thread,
};

static TAKEN: Mutex<usize> = Mutex::new(0);
static RELEASED: Condvar = Condvar::new();

/// The permission to run one cluster. Dropping it lets the next test start.
#[derive(Debug)]
pub(crate) struct Slot(());

impl Slot {
    /// Waits for a free slot. A test must not hold another one, because it could wait forever.
    pub(crate) fn take() -> Self {
        let limit = thread::available_parallelism().map_or(1, NonZero::get) + 2;
        let taken = TAKEN.lock().unwrap_or_else(PoisonError::into_inner);
        let taken = RELEASED.wait_while(taken, |taken| *taken >= limit);
        *taken.unwrap_or_else(PoisonError::into_inner) += 1;
        Self(())
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        *TAKEN.lock().unwrap_or_else(PoisonError::into_inner) -= 1;
        RELEASED.notify_one();
    }
}
