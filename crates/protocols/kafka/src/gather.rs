//! Gathers the produce requests of a client that waits for the broker.
//!
//! A Kafka producer has at most five requests in flight. If each one starts on arrival, they split
//! into groups that wait for each other's sync, and each batch needs its own round through Raft. If
//! all five start together, they share one sync and one round, and their responses make the client
//! send the next five together. A request waits only if the client has filled this window, and only
//! for as long as that is faster.

use std::time::Duration;

use tokio::time::Instant;

/// The number of requests that a producer has in flight at most, by default and with idempotence.
const WINDOW: usize = 5;
/// Requests of this total size gain too little from waiting for others.
const MAX_BYTES: usize = 4 << 20;
const MAX_WAIT: Duration = Duration::from_millis(10);
/// How often the window must be full before requests are gathered. Each futile wait doubles the
/// number.
const MIN_FULL_WINDOWS: u32 = 4;
const MAX_FULL_WINDOWS: u32 = 1024;

/// The produce requests of a connection that have not started.
#[derive(Debug)]
pub(crate) struct Gather<R> {
    state: State,
    needed_full_windows: u32,
    requests: Vec<R>,
    bytes: usize,
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// Requests start on arrival.
    Off {
        full_windows: u32,
    },
    /// Earlier requests are in flight.
    Running {
        since: Instant,
    },
    /// All earlier requests are answered. The wait begins with the first new one.
    Answered {
        wait: Duration,
    },
    Waiting {
        until: Instant,
    },
    /// The client has a larger window, so its requests form groups by themselves.
    Never,
}

impl<R> Gather<R> {
    pub(crate) fn new() -> Self {
        Self {
            state: State::Off { full_windows: 0 },
            needed_full_windows: MIN_FULL_WINDOWS,
            requests: Vec::new(),
            bytes: 0,
        }
    }

    /// Adds a request that has arrived while `in_flight` others are being processed.
    pub(crate) fn add(&mut self, request: R, bytes: usize, in_flight: usize) {
        self.requests.push(request);
        self.bytes += bytes;
        let unanswered = in_flight + self.requests.len();
        match &mut self.state {
            state if unanswered > WINDOW => *state = State::Never,
            State::Off { full_windows } if unanswered == WINDOW => *full_windows += 1,
            _ => {}
        }
    }

    /// Returns the requests that start now, in order.
    pub(crate) fn take_due(&mut self, in_flight: usize) -> Vec<R> {
        if let State::Running { since } = self.state
            && in_flight == 0
        {
            // Two groups take twice as long as one, so a shorter wait than that is a gain.
            let wait = MAX_WAIT.min(since.elapsed());
            self.state = State::Answered { wait };
        }
        if self.requests.is_empty() {
            return Vec::new();
        }
        let now = Instant::now();
        if let State::Answered { wait } = self.state {
            self.state = State::Waiting { until: now + wait };
        }
        match self.state {
            State::Off { full_windows } if full_windows >= self.needed_full_windows => {
                self.state = State::Running { since: now };
            }
            State::Off { .. } | State::Never => {}
            _ if self.bytes >= MAX_BYTES => self.give_up(),
            State::Waiting { until } if now > until => self.give_up(),
            _ if self.requests.len() < WINDOW => return Vec::new(),
            _ => {
                self.needed_full_windows = MIN_FULL_WINDOWS.max(self.needed_full_windows / 2);
                self.state = State::Running { since: now };
            }
        }
        self.take_all()
    }

    /// Returns the time after which [`Self::take_due`] returns the waiting requests.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        match self.state {
            State::Waiting { until } => Some(until + Duration::from_nanos(1)),
            _ => None,
        }
    }

    /// Returns all requests, because no further one can join them.
    pub(crate) fn take_all(&mut self) -> Vec<R> {
        if let State::Waiting { .. } = self.state {
            self.state = State::Running {
                since: Instant::now(),
            };
        }
        self.bytes = 0;
        std::mem::take(&mut self.requests)
    }

    pub(crate) fn len(&self) -> usize {
        self.requests.len()
    }

    fn give_up(&mut self) {
        self.state = State::Off { full_windows: 0 };
        self.needed_full_windows = MAX_FULL_WINDOWS.min(self.needed_full_windows * 2);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const SYNC: Duration = Duration::from_millis(2);

    /// Returns the number of requests that start when one arrives.
    fn arrive(gather: &mut Gather<()>, in_flight: usize) -> usize {
        gather.add((), 16 << 10, in_flight);
        gather.take_due(in_flight).len()
    }

    /// Fills the window until requests are gathered, and answers those in flight.
    async fn saturate(gather: &mut Gather<()>, full_windows: u32) {
        for _ in 0..full_windows {
            assert_eq!(arrive(gather, WINDOW - 1), 1);
        }
        advance(SYNC).await;
        assert_eq!(gather.take_due(0).len(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn requests_of_a_client_with_room_in_its_window_never_wait() {
        let mut gather = Gather::new();
        for in_flight in (0..WINDOW - 1).cycle().take(1000) {
            assert_eq!(arrive(&mut gather, in_flight), 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn full_window_starts_together() {
        let mut gather = Gather::new();
        saturate(&mut gather, MIN_FULL_WINDOWS).await;
        for _ in 0..3 {
            let started = [0; WINDOW].map(|in_flight| arrive(&mut gather, in_flight));
            assert_eq!(started, [0, 0, 0, 0, 5]);
            advance(SYNC).await;
            assert_eq!(gather.take_due(0).len(), 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn futile_wait_ends_and_makes_the_next_one_rarer() {
        let mut gather = Gather::new();
        saturate(&mut gather, MIN_FULL_WINDOWS).await;
        assert_eq!(arrive(&mut gather, 0), 0);
        let wait = gather.deadline().unwrap() - Instant::now();
        assert_eq!(wait.as_millis(), SYNC.as_millis());
        advance(wait).await;
        assert_eq!(gather.take_due(0).len(), 1);
        assert_eq!(gather.deadline(), None);
        saturate(&mut gather, 2 * MIN_FULL_WINDOWS).await;
        assert_eq!(arrive(&mut gather, 0), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn large_requests_and_larger_windows_do_not_wait() {
        let mut gather = Gather::new();
        saturate(&mut gather, MIN_FULL_WINDOWS).await;
        gather.add((), MAX_BYTES, 0);
        assert_eq!(gather.take_due(0).len(), 1);

        assert_eq!(arrive(&mut gather, WINDOW), 1);
        saturate(&mut gather, MAX_FULL_WINDOWS).await;
        assert_eq!(arrive(&mut gather, 0), 1);
    }
}
