//! The bytes that the client of a connection may send before the node has taken earlier ones.
//!
//! The node must have memory for all of them. So a window starts small, grows from a budget while
//! it limits its client, and shrinks when it does not or when its holder has too much.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::time::Instant;

use super::Http2;
use crate::{
    connections::ConnectionPermit,
    shares::{HolderShare, Lease, Shares},
};

/// The window that needs no budget. A stream gets half of its connection's window, so that one that
/// waits does not stop the others, and HTTP/2 starts each stream with 64 KiB.
pub(super) const MIN_WINDOW_BYTES: u32 = 128 << 10;
const MAX_WINDOW_BYTES: u32 = 4 << 20;
const GROWTH_FACTOR: u32 = 4;
/// A window limits its client if its bytes are taken within so many round trips.
const LIMITING_ROUND_TRIPS: u32 = 8;
/// On a short path, the turns of busy threads take longer than the round trip.
const MIN_ROUND_TRIP: Duration = Duration::from_millis(10);
/// A window shrinks if it lasts for this multiple of the time in which it would grow.
const AMPLE_FACTOR: u32 = 2 * GROWTH_FACTOR;

/// What the tasks of a connection have observed.
#[derive(Debug)]
pub(super) struct Flow {
    /// The bytes that the services have taken in this turn of the window.
    taken: AtomicUsize,
    /// The shortest one, because a ping can wait behind responses.
    round_trip_micros: AtomicU64,
}

impl Default for Flow {
    fn default() -> Self {
        Self {
            taken: AtomicUsize::new(0),
            round_trip_micros: AtomicU64::new(1_000_000),
        }
    }
}

impl Flow {
    pub(super) fn note_taken(&self, bytes: usize) {
        self.taken.fetch_add(bytes, Relaxed);
    }

    pub(super) fn note_round_trip(&self, time: Duration) {
        let micros = time.as_micros() as u64;
        self.round_trip_micros.fetch_min(micros, Relaxed);
    }

    fn round_trip(&self) -> Duration {
        Duration::from_micros(self.round_trip_micros.load(Relaxed)).max(MIN_ROUND_TRIP)
    }
}

/// Returns the size after a turn, in which a whole window has been taken.
fn next_size(size: u32, turn: Duration, round_trip: Duration, room: usize) -> u32 {
    let limiting = round_trip * LIMITING_ROUND_TRIPS;
    if room == 0 || turn > limiting * AMPLE_FACTOR {
        return (size / 2).max(MIN_WINDOW_BYTES);
    }
    if turn > limiting {
        return size;
    }
    // The other connections of the holder need room too.
    let affordable = size.saturating_add(u32::try_from(room / 2).unwrap_or(u32::MAX));
    (size * GROWTH_FACTOR).min(affordable).min(MAX_WINDOW_BYTES)
}

/// The sizes of the last three turns, the newest first.
///
/// A client keeps the right to send what it was offered. So a smaller size applies first to the
/// streams, a turn later to the connection, and only after that to the budget.
#[derive(Clone, Copy, Debug)]
struct Sizes([u32; 3]);

impl Sizes {
    fn newest(self) -> u32 {
        self.0[0]
    }

    fn of_connection(self) -> u32 {
        self.0[0].max(self.0[1])
    }

    fn in_budget(self) -> usize {
        (self.of_connection().max(self.0[2]) - MIN_WINDOW_BYTES) as usize
    }

    fn then(self, size: u32) -> Self {
        Self([size, self.0[0], self.0[1]])
    }
}

#[derive(Debug)]
struct Memory {
    share: HolderShare,
    lease: Lease,
}

#[derive(Debug)]
pub(super) struct Window {
    flow: Arc<Flow>,
    budget: Shares,
    permit: Arc<ConnectionPermit>,
    /// `None` before the end of the first turn, by which the holder is known.
    memory: Option<Memory>,
    sizes: Sizes,
    turn_began: Instant,
    /// The size of which the streams have been given half.
    announced: u32,
}

impl Window {
    pub(super) fn new(flow: Arc<Flow>, budget: Shares, permit: Arc<ConnectionPermit>) -> Self {
        Self {
            flow,
            budget,
            permit,
            memory: None,
            sizes: Sizes([MIN_WINDOW_BYTES; 3]),
            turn_began: Instant::now(),
            announced: MIN_WINDOW_BYTES,
        }
    }

    /// Changes the window of the connection if a turn has ended.
    pub(super) fn adjust(&mut self, http2: &mut Http2) {
        let before = self.sizes.of_connection();
        if self.permit.is_peer() {
            // Nodes are few, and the replication must not depend on what clients leave.
            (self.sizes, self.memory) = (Sizes([MAX_WINDOW_BYTES; 3]), None);
        } else if self.flow.taken.load(Relaxed) >= before as usize {
            self.end_turn();
        }
        if self.sizes.of_connection() != before {
            http2.set_target_window_size(self.sizes.of_connection());
        }
    }

    fn end_turn(&mut self) {
        self.flow.taken.store(0, Relaxed);
        let turn = std::mem::replace(&mut self.turn_began, Instant::now()).elapsed();
        let Memory { share, lease } = self.memory.get_or_insert_with(|| {
            let share = self.budget.of(self.permit.holder());
            let lease = share.count(0);
            Memory { share, lease }
        });
        let round_trip = self.flow.round_trip();
        let size = next_size(self.sizes.newest(), turn, round_trip, share.room());
        self.sizes = self.sizes.then(size);
        lease.set(self.sizes.in_budget());
    }

    /// Changes the window of the streams, unless the client has yet to confirm an earlier change.
    /// Returns whether the connection now has a frame to send.
    pub(super) fn announce(&mut self, http2: &mut Http2) -> bool {
        let size = self.sizes.newest();
        let is_sent = size != self.announced && http2.set_initial_window_size(size / 2).is_ok();
        if is_sent {
            self.announced = size;
        }
        is_sent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_grows_only_while_it_limits_its_client_and_its_holder_has_room() {
        const KIB: u32 = 1 << 10;
        for (size, turn_ms, round_trip_ms, room, expected) in [
            (128, 20, 10, 9000, 512),
            (2048, 20, 10, 9000, 4096),
            (512, 20, 10, 100, 562),
            (512, 20, 10, 0, 256),
            (512, 300, 10, 9000, 512),
            (512, 300, 100, 9000, 2048),
            (512, 3000, 10, 9000, 256),
            (128, 3000, 10, 0, 128),
        ] {
            let [turn, round_trip] = [turn_ms, round_trip_ms].map(Duration::from_millis);
            let next = next_size(size * KIB, turn, round_trip, room << 10);
            assert_eq!(next, expected * KIB, "{size} {turn_ms} {round_trip_ms}");
        }
    }

    #[test]
    fn the_budget_is_returned_only_after_the_client_has_used_the_larger_window() {
        let (large, small) = (2 * MIN_WINDOW_BYTES, MIN_WINDOW_BYTES);
        let mut sizes = Sizes([large; 3]);
        for expected in [(large, small), (small, small), (small, 0)] {
            sizes = sizes.then(small);
            assert_eq!((sizes.of_connection(), sizes.in_budget() as u32), expected);
        }
    }
}
