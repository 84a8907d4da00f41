//! Lets the background work of a real disk take turns with its flushes.
//!
//! A disk serves its queue in order, so a sync waits for all megabytes that others have requested.
//! While there are flushes, background work therefore has only small pieces in flight. The [`Pace`]
//! decides their number, and the rest after them.

use std::{io, ops::Range, time::Duration};

use parking_lot::{Condvar, FairMutex, Mutex};

use super::{Clock, DiskFile, Pace};

const PIECE_BYTES: usize = 256 << 10;
/// The pieces in flight while they do not delay the flushes.
const MAX_PIECES: f64 = 16.0;
/// A file has less than a piece to write back, and mostly much less.
const PIECE_FILES: usize = 8;
/// A piece that took longer has waited for something else.
const MAX_PIECE_TIME: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(super) struct Turns {
    pace: Pace,
    clock: Box<dyn Clock>,
    /// Held by the next in line.
    line: FairMutex<()>,
    pieces: Mutex<usize>,
    ended: Condvar,
}

/// The right to have a number of pieces in flight.
struct Turn<'a>(&'a Turns, usize);

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        *self.0.pieces.lock() -= self.1;
        self.0.ended.notify_one();
    }
}

impl Turns {
    pub(super) fn new(clock: impl Clock + 'static) -> Self {
        Self {
            pace: Pace::default(),
            clock: Box::new(clock),
            line: FairMutex::default(),
            pieces: Mutex::new(0),
            ended: Condvar::new(),
        }
    }

    pub(super) fn record_flush(&self, latency: Duration) {
        self.pace.record(self.clock.monotonic(), latency);
    }

    pub(super) fn slowdown(&self) -> f64 {
        self.pace.slowdown(self.clock.monotonic()).unwrap_or(1.0)
    }

    pub(super) fn note_catch_up(&self) {
        self.pace.note_catch_up(self.clock.monotonic());
    }

    pub(super) fn expect_flushes(&self) -> bool {
        self.pace.expects_flushes(self.clock.monotonic())
    }

    pub(super) fn are_needed(&self) -> bool {
        self.pace.has_flushes(self.clock.monotonic())
    }

    /// Calls `read` with the pieces of a range that are not cached, as many at once as may overlap.
    /// A consumer that is only slightly behind therefore never waits for a replay.
    pub(super) fn read(
        &self,
        range: Range<usize>,
        is_cached: impl Fn(Range<usize>) -> bool,
        mut read: impl FnMut(&[Range<usize>]) -> io::Result<()>,
    ) -> io::Result<()> {
        let starts = range.clone().step_by(PIECE_BYTES);
        let pieces = starts.map(|start| start..range.end.min(start + PIECE_BYTES));
        let cold: Vec<_> = pieces.filter(|piece| !is_cached(piece.clone())).collect();
        let mut rest = &cold[..];
        while !rest.is_empty() {
            let turn = self.wait(rest.len());
            self.stretch(|| read(&rest[..turn.1]))?;
            rest = &rest[turn.1..];
        }
        Ok(())
    }

    /// See [`super::Disk::write_back`].
    pub(super) fn write_back(
        &self,
        files: &[&dyn DiskFile],
        has_time: &dyn Fn() -> bool,
    ) -> Result<(), (usize, io::Error)> {
        let pieces = files.chunks(PIECE_FILES).enumerate();
        for (number, piece) in pieces.take_while(|_| self.are_needed() && has_time()) {
            let last = piece.len() - 1;
            let _turn = self.wait(1);
            let written = self.stretch(|| {
                for file in piece {
                    file.start_writeback(Default::default(), 0);
                }
                // This waits for the others too, which the disk has queued before it.
                piece[last].sync()
            });
            written.map_err(|error| (number * PIECE_FILES + last, error))?;
        }
        Ok(())
    }

    /// Waits for a turn with at least one piece, and at most `wanted`. The slowest pace allows one.
    fn wait(&self, wanted: usize) -> Turn<'_> {
        let _next = self.line.lock();
        let mut pieces = self.pieces.lock();
        loop {
            let allowed = ((MAX_PIECES / self.slowdown().powi(2)) as usize).max(1);
            let granted = allowed.saturating_sub(*pieces).min(wanted);
            if granted > 0 {
                *pieces += granted;
                return Turn(self, granted);
            }
            self.ended.wait(&mut pieces);
        }
    }

    /// Does a piece of work, and rests after it.
    #[expect(clippy::disallowed_methods, reason = "only a real disk rests")]
    pub(super) fn stretch<T>(&self, piece: impl FnOnce() -> T) -> T {
        let began = self.clock.monotonic();
        let result = piece();
        let took = self.clock.monotonic().saturating_sub(began);
        std::thread::sleep(took.min(MAX_PIECE_TIME).mul_f64(self.slowdown() - 1.0));
        result
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use quipu_model::{Position, TimestampMs};

    use super::*;
    use crate::{Disk, FaultyDisk, ManualClock, OpenMode};

    fn without_flushes() -> Turns {
        Turns::new(ManualClock::new(TimestampMs::new(0)))
    }

    fn with_flushes() -> Turns {
        let turns = without_flushes();
        turns.record_flush(Duration::ZERO);
        turns
    }

    #[test]
    fn only_cold_pieces_take_turns() {
        let (turns, mut pieces) = (with_flushes(), Vec::new());
        let read = |together: &[Range<usize>]| {
            assert_eq!(*turns.pieces.lock(), 2);
            pieces.extend_from_slice(together);
            Ok(())
        };
        let (second, third) = (PIECE_BYTES, 2 * PIECE_BYTES);
        turns
            .read(0..third + 1, |it| it.start == second, read)
            .unwrap();
        assert_eq!(pieces, [0..second, third..third + 1]);
    }

    #[test]
    fn slow_reads_of_several_readers_overlap() {
        let (turns, all_begun) = (with_flushes(), std::sync::Barrier::new(4));
        let slow_read = |together: &[Range<usize>]| {
            all_begun.wait();
            assert_eq!(together.len(), 4);
            Ok(())
        };
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    turns
                        .read(0..4 * PIECE_BYTES, |_| false, slow_read)
                        .unwrap()
                });
            }
        });
    }

    #[test]
    fn slowest_pace_allows_one_piece() {
        let turns = with_flushes();
        // After a period of flushes without work, work starts at the slowest pace.
        turns.pace.record(
            turns.clock.monotonic() + Duration::from_millis(100),
            Duration::ZERO,
        );
        assert_eq!(turns.wait(9).1, 1);
    }

    #[test]
    fn files_are_written_back_in_pieces_while_there_are_flushes_and_time() {
        let disk = FaultyDisk::new(1);
        let create = |number: usize| {
            let file = disk.open(number.to_string().as_ref(), OpenMode::CreateNew);
            let file = file.unwrap();
            file.write_at(Position::new(0), &[b"knot"]).unwrap();
            file
        };
        let files: Vec<_> = (0..3 * PIECE_FILES + 1).map(create).collect();
        let files: Vec<_> = files.iter().map(|it| &**it).collect();
        let asked = |turns: Turns, allowed: usize| {
            let asked = Cell::new(0);
            let has_time = || asked.replace(asked.get() + 1) < allowed;
            turns.write_back(&files, &has_time).unwrap();
            asked.get()
        };
        assert_eq!(asked(without_flushes(), 9), 0);
        assert_eq!(asked(with_flushes(), 9), 4);
        assert_eq!(asked(with_flushes(), 1), 2);
    }
}
