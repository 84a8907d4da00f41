//! The clock of one Raft instance, which runs slower while its group is slow.
//!
//! openraft fixes the lease and the election timeouts when an instance starts, and measures them
//! with this clock. So a slower clock lengthens them all, without a restart and without a rule of
//! our own for votes.
//!
//! The clock never runs faster than real time. A follower therefore keeps its lease for at least
//! [`LEASE`], whatever it has measured. A leader relies only on that, by [`RaftInstant::age`].

use std::{
    ops::{Add, AddAssign, Sub, SubAssign},
    sync::Arc,
    time::Duration,
};

use futures::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::config::LEASE;

/// Each failed election doubles the times of the next one, this many times at most.
const MAX_DOUBLINGS: u32 = 3;
/// Only the first doubling goes beyond this factor, with which a timeout takes up to ten seconds. A
/// candidate of an older release can make elections fail for which no time was lacking.
const MAX_BACKOFF_FACTOR: u32 = 12;
/// A timer looks at the clock again after this time, because the clock can become faster.
const MAX_STRETCHED_SLEEP: Duration = Duration::from_secs(1);
/// A held clock keeps its rate for this time, which a healthy instance never needs. With the next
/// four seconds, it advances by less than a quarter of a lease.
const HOLD_GRACE: Duration = Duration::from_millis(80);

tokio::task_local! {
    /// openraft asks for the time without naming its instance.
    static CURRENT: Arc<Clock>;
}

/// The factors by which the times of a Raft instance grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stretch {
    /// Heartbeats wait for no disk, so slow disks do not delay the replacement of a silent leader.
    pub(crate) with_leader: u32,
    pub(crate) electing: u32,
}

impl Stretch {
    pub(crate) const NONE: Self = Self {
        with_leader: 1,
        electing: 1,
    };
    pub(crate) const MAX_FACTOR: u32 = 32;
}

#[derive(Debug)]
pub(crate) struct Clock(Mutex<State>);

/// Slows a clock until it is dropped. See [`Clock::hold`].
#[derive(Debug)]
pub(crate) struct Hold {
    _holder: Arc<()>,
}

#[derive(Debug)]
struct State {
    /// The reading at the last change of the rate.
    changed_at: RaftInstant,
    stretch: Stretch,
    /// The first election since this replica last had a leader, and its own later campaigns.
    elections: u32,
    is_stopped: bool,
    /// Has one further reference for each [`Hold`].
    holders: Arc<()>,
    /// The shown time from which a held clock crawls.
    crawls_from: Instant,
}

impl State {
    fn factor(&self) -> u32 {
        match self.elections.checked_sub(1) {
            None => self.stretch.with_leader,
            Some(failed) => {
                let electing = self.stretch.electing;
                let limit = (electing * 2).clamp(MAX_BACKOFF_FACTOR, Stretch::MAX_FACTOR);
                limit.min(electing << failed.min(MAX_DOUBLINGS))
            }
        }
    }

    /// The caller holds the lock, so readings have the order of their real times.
    fn read(&mut self) -> RaftInstant {
        let real = Instant::now();
        let passed = match self.is_stopped {
            true => Duration::ZERO,
            false => (real - self.changed_at.real) / self.factor(),
        };
        let shown = self.changed_at.shown + passed;
        if shown <= self.crawls_from || Arc::strong_count(&self.holders) == 1 {
            return RaftInstant { shown, real };
        }
        // The clock must not make up for this time when the hold ends.
        let from = self.crawls_from.max(self.changed_at.shown);
        let shown = from + (shown - from) / Stretch::MAX_FACTOR;
        self.changed_at = RaftInstant { shown, real };
        self.changed_at
    }
}

impl Clock {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::new(State {
            changed_at: RaftInstant::unstretched(),
            stretch: Stretch::NONE,
            elections: 0,
            is_stopped: false,
            holders: Arc::default(),
            crawls_from: Instant::now(),
        })))
    }

    /// Returns the clock of the instance whose task is running.
    pub(crate) fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Arc::clone).ok()
    }

    /// Makes this the clock of a future, and of the tasks that openraft spawns from it.
    pub(crate) fn scope<F: Future>(self: Arc<Self>, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, future)
    }

    /// Makes this the clock of a stream, which a transport may poll in any task.
    pub(crate) fn scope_stream<S: Stream + Unpin>(
        self: Arc<Self>,
        mut stream: S,
    ) -> impl Stream<Item = S::Item> + Unpin {
        stream::poll_fn(move |cx| {
            CURRENT.sync_scope(Arc::clone(&self), || stream.poll_next_unpin(cx))
        })
    }

    pub(crate) fn now(&self) -> RaftInstant {
        self.0.lock().read()
    }

    /// Keeps the lease of a leader from ageing while a proposal is on its way to the log.
    ///
    /// openraft refuses a proposal whose lease has ended in its queue, although the replica still
    /// leads. That check protects no data: only a quorum commits the entry.
    pub(crate) fn hold(&self) -> Hold {
        let mut state = self.0.lock();
        state.crawls_from = state.read().shown + HOLD_GRACE;
        let _holder = Arc::clone(&state.holders);
        Hold { _holder }
    }

    /// Returns how long to wait for other replicas instead of `time`.
    pub(crate) fn stretched(&self, time: Duration) -> Duration {
        let state = self.0.lock();
        // A leader that stores a vote may be deposed, and its own disk must not hold its clients.
        time.saturating_mul(match state.is_stopped {
            true => state.stretch.with_leader,
            false => state.factor(),
        })
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.0.lock();
        state.changed_at = state.read();
        change(&mut state);
    }

    pub(crate) fn set_stretch(&self, stretch: Stretch) {
        self.change(|state| state.stretch = stretch);
    }

    /// Gives an election that begins more time than the one before it.
    pub(crate) fn count_election(&self) {
        self.change(|state| state.elections = state.elections.saturating_add(1));
    }

    /// Stops the clock while a vote is stored. The instance handles no message meanwhile, so this
    /// time says nothing about the other replicas.
    pub(crate) async fn while_storing_vote<T>(
        &self,
        is_own_campaign: bool,
        storing: impl Future<Output = T>,
    ) -> T {
        self.change(|state| state.is_stopped = true);
        // Only the end of the instance cancels this.
        let stored = storing.await;
        self.change(|state| {
            state.is_stopped = false;
            state.elections = match is_own_campaign {
                true => state.elections.saturating_add(1),
                false => state.elections.max(1),
            };
        });
        stored
    }

    /// Returns to the times of a group with a leader. Until its first entry is committed, a new
    /// leader still waits for disks, and can be silent for as long.
    pub(crate) fn end_elections(&self) {
        self.change(|state| state.elections = 0);
    }

    /// Ends a lease that began at `granted_at`. The caller knows that no leader relies on it.
    pub(crate) fn end_lease(&self, granted_at: RaftInstant) {
        let end = granted_at.shown + LEASE + Duration::from_millis(1);
        self.change(|state| state.changed_at.shown = end.max(state.changed_at.shown));
    }
}

/// A reading of a [`Clock`], with the real time at which it was taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RaftInstant {
    shown: Instant,
    real: Instant,
}

impl RaftInstant {
    fn unstretched() -> Self {
        let real = Instant::now();
        Self { shown: real, real }
    }

    /// Returns the real time since this reading.
    pub(crate) fn age(self) -> Duration {
        self.real.elapsed()
    }

    /// Returns the real time at which a timer for this deadline fires. openraft reads the clock
    /// when a timer has fired, and sets it again if it was early.
    pub(super) fn wake_time(self) -> Instant {
        let stretched = CURRENT.try_with(|clock| {
            let mut state = clock.0.lock();
            let now = state.read();
            let factor = match state.is_stopped {
                true => Stretch::MAX_FACTOR,
                false => state.factor(),
            };
            let left = self - now;
            now.real
                + left
                    .saturating_mul(factor)
                    .min(MAX_STRETCHED_SLEEP.max(left))
        });
        stretched.unwrap_or(self.shown)
    }
}

impl openraft::Instant for RaftInstant {
    fn now() -> Self {
        let reading = CURRENT.try_with(|clock| clock.now());
        reading.unwrap_or_else(|_| Self::unstretched())
    }

    fn checked_add(&self, time: Duration) -> Option<Self> {
        let (shown, real) = (self.shown.checked_add(time)?, self.real.checked_add(time)?);
        Some(Self { shown, real })
    }

    fn checked_sub(&self, time: Duration) -> Option<Self> {
        let (shown, real) = (self.shown.checked_sub(time)?, self.real.checked_sub(time)?);
        Some(Self { shown, real })
    }
}

impl Add<Duration> for RaftInstant {
    type Output = Self;

    fn add(self, time: Duration) -> Self {
        let (shown, real) = (self.shown + time, self.real + time);
        Self { shown, real }
    }
}

impl Sub<Duration> for RaftInstant {
    type Output = Self;

    fn sub(self, time: Duration) -> Self {
        let (shown, real) = (self.shown - time, self.real - time);
        Self { shown, real }
    }
}

impl Sub for RaftInstant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.shown.saturating_duration_since(earlier.shown)
    }
}

impl AddAssign<Duration> for RaftInstant {
    fn add_assign(&mut self, time: Duration) {
        *self = *self + time;
    }
}

impl SubAssign<Duration> for RaftInstant {
    fn sub_assign(&mut self, time: Duration) {
        *self = *self - time;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns how far a clock advances in 32 seconds.
    async fn shown_seconds(clock: &Clock) -> u64 {
        let before = clock.now();
        advance(32 * SECOND).await;
        assert_eq!(before.age(), 32 * SECOND);
        (clock.now() - before).as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn failed_elections_back_off_until_a_leader_has_committed() {
        let (clock, mut shown) = (Clock::new(), Vec::new());
        for is_own_campaign in [true, true, true, true, true, false] {
            clock.while_storing_vote(is_own_campaign, async {}).await;
            shown.push(shown_seconds(&clock).await);
        }
        assert_eq!(shown, [32, 16, 8, 4, 4, 4]);
        clock.end_elections();
        assert_eq!(shown_seconds(&clock).await, 32);
    }

    #[tokio::test(start_paused = true)]
    async fn votes_for_others_add_no_time_and_the_backoff_is_bounded() {
        for (electing, is_own_campaign, factor) in
            [(4, false, 4), (4, true, 12), (9, true, 18), (20, true, 32)]
        {
            let clock = Clock::new();
            clock.set_stretch(Stretch {
                electing,
                ..Stretch::NONE
            });
            for _ in 0..10 {
                clock.while_storing_vote(is_own_campaign, async {}).await;
            }
            assert_eq!(clock.stretched(SECOND), factor * SECOND);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_held_clock_crawls_and_does_not_catch_up() {
        let clock = Clock::new();
        let hold = clock.hold();
        assert_eq!(shown_seconds(&clock).await, 1);
        let before = clock.now();
        drop(hold);
        assert_eq!(clock.now(), before);
        assert_eq!(shown_seconds(&clock).await, 32);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_disks_stretch_only_elections_and_the_own_sync_does_not_count() {
        let clock = Clock::new();
        clock.set_stretch(Stretch {
            with_leader: 2,
            electing: 16,
        });
        assert_eq!(shown_seconds(&clock).await, 16);
        let storing = clock.while_storing_vote(false, shown_seconds(&clock));
        assert_eq!(storing.await, 0);
        assert_eq!(shown_seconds(&clock).await, 2);
    }
}
