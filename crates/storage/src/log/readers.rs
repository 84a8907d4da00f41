//! Decides how long the written batches of a segment stay in memory.
//!
//! Memory that is reused at once costs neither page faults nor misses of the processor's cache. A
//! tail therefore keeps its written batches only while it has readers.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// A reader is gone once the segment has grown by this much since its last read.
const MAX_UNREAD_BYTES: u64 = 16 << 20;
/// The readers of a new segment are unknown, so it expects some for its first bytes.
const EXPECTED_BYTES: u64 = 64 << 10;
const MAX_AGE_FOR_CONSUMERS: Duration = Duration::from_secs(10);
const MAX_AGE_FOR_FOLLOWERS: Duration = Duration::from_millis(500);

/// The position up to which one kind of reader is expected.
#[derive(Debug, Default)]
pub(super) struct Interest(AtomicU64);

impl Interest {
    pub(super) fn renew(&self, segment_len: u64) {
        self.0
            .store(segment_len + MAX_UNREAD_BYTES, Ordering::Relaxed);
    }

    fn reaches(&self, end: u64) -> bool {
        end <= self.0.load(Ordering::Relaxed)
    }
}

#[derive(Debug, Default)]
pub(super) struct Readers {
    pub(super) consumers: Interest,
    pub(super) followers: Interest,
}

impl Readers {
    /// Returns how long to keep batches that end at a position, if at all.
    pub(super) fn keep_for(&self, end: u64) -> Option<Duration> {
        if self.consumers.reaches(end) {
            return Some(MAX_AGE_FOR_CONSUMERS);
        }
        (self.followers.reaches(end) || end <= EXPECTED_BYTES).then_some(MAX_AGE_FOR_FOLLOWERS)
    }
}
