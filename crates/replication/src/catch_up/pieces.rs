//! Divides a segment into requests that can be in flight together.
//!
//! A request names offsets, and the receiver does not know where batches end. A batch belongs to
//! the piece that has its last offset, so adjacent pieces neither overlap nor leave a gap.

use std::{ops::Range, time::Duration};

use quipu_model::Offset;
use tokio::time::Instant;

use crate::node::copies::MAX_EXTRA_PIECES;

/// The maximum size of an answer, unless a single batch is larger.
pub(super) const MAX_COPY_BYTES: u32 = 1 << 20;
/// The intended size. It leaves room for the batch that begins in the piece before.
const PIECE_BYTES: u64 = MAX_COPY_BYTES as u64 / 2;
/// A slower answer has waited in a queue, which more requests would only lengthen.
const MAX_QUICK_ANSWER: Duration = Duration::from_secs(1);

/// Divides offsets whose batches have `bytes` bytes.
pub(super) fn pieces(offsets: Range<Offset>, bytes: u64) -> impl Iterator<Item = Range<Offset>> {
    let (start, end) = (offsets.start.get(), offsets.end.get());
    let step = (end - start)
        .div_ceil(bytes.div_ceil(PIECE_BYTES).max(1))
        .max(1);
    let starts = (start..end).step_by(step as usize);
    starts.map(move |from| Offset::new(from)..Offset::new(end.min(from + step)))
}

/// The number of requests that one copy keeps in flight.
#[derive(Debug, Default)]
pub(super) struct Window {
    extra: usize,
}

impl Window {
    pub(super) fn has_room(&self, in_flight: usize) -> bool {
        in_flight <= self.extra
    }

    pub(super) fn record_answer(&mut self, asked_at: Instant) {
        self.extra = match asked_at.elapsed() <= MAX_QUICK_ANSWER {
            true => MAX_EXTRA_PIECES.min(self.extra + 1),
            false => self.extra / 2,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_cover_their_offsets_once() {
        for (records, bytes, count) in [
            (0, 5, 0),
            (9, 0, 1),
            (9, 3 * PIECE_BYTES, 3),
            (10, 3 * PIECE_BYTES, 3),
            (2, 50 * PIECE_BYTES, 2),
        ] {
            let all: Vec<_> = pieces(Offset::new(7)..Offset::new(7 + records), bytes).collect();
            assert_eq!(all.len(), count, "{records} records of {bytes} bytes");
            let offsets = all.iter().flat_map(|it| it.start.get()..it.end.get());
            assert!(offsets.eq(7..7 + records), "{all:?}");
        }
    }
}
