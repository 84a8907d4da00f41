//! Keeps the reads of a replay from delaying the syncs of producers.
//!
//! A disk serves its queue in order, so a sync waits for all megabytes that readers have requested.
//! While the disk syncs, all readers together therefore have one small read in flight.

use std::{
    io,
    ops::Range,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use parking_lot::FairMutex;

const PIECE_BYTES: usize = 256 << 10;
/// Reads take turns for this time after a sync.
const SYNC_MEMORY: Duration = Duration::from_millis(200);

/// Times are measured on the monotonic clock.
#[derive(Debug, Default)]
pub(super) struct ReadTurns {
    turns_until_ms: AtomicU64,
    turn: FairMutex<()>,
}

impl ReadTurns {
    pub(super) fn note_sync(&self, now: Duration) {
        let until = (now + SYNC_MEMORY).as_millis() as u64;
        self.turns_until_ms.store(until, Relaxed);
    }

    pub(super) fn are_needed(&self, now: Duration) -> bool {
        (now.as_millis() as u64) < self.turns_until_ms.load(Relaxed)
    }

    /// Calls `read` for each piece of a range that is not cached, one reader at a time. A consumer
    /// that is only slightly behind therefore never waits for a replay.
    pub(super) fn read(
        &self,
        range: Range<usize>,
        is_cached: impl Fn(Range<usize>) -> bool,
        mut read: impl FnMut(Range<usize>) -> io::Result<()>,
    ) -> io::Result<()> {
        let starts = range.clone().step_by(PIECE_BYTES);
        let pieces = starts.map(|start| start..range.end.min(start + PIECE_BYTES));
        for piece in pieces.filter(|piece| !is_cached(piece.clone())) {
            let _turn = self.turn.lock();
            read(piece)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cold_pieces_take_turns_only_after_a_sync() {
        let (turns, now) = (ReadTurns::default(), Duration::from_secs(5));
        assert!(!turns.are_needed(now));
        turns.note_sync(now);
        assert!(turns.are_needed(now) && !turns.are_needed(now + SYNC_MEMORY));

        let mut pieces = Vec::new();
        let read = |piece| {
            assert!(turns.turn.is_locked());
            pieces.push(piece);
            Ok(())
        };
        let (second, third) = (PIECE_BYTES, 2 * PIECE_BYTES);
        turns
            .read(0..third + 1, |it| it.start == second, read)
            .unwrap();
        assert_eq!(pieces, [0..second, third..third + 1]);
    }
}
