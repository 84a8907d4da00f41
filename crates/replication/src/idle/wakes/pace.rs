//! Spreads the wakes that no client waits for, by the load of the node.
//!
//! A wake takes milliseconds of processor time on each member, and the loss of a node needs one
//! for a third of all groups. No fixed rate suits both two cores and sixty. A node whose tasks run
//! late loses its links and leases, which causes more wakes. So the pause between two wakes grows
//! with the lateness of the timers of the tasks that wait for one.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use super::queue::Need;

/// The interval at which a waiting task asks again. Unused time is saved up for as long.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const MIN_PAUSE: Duration = Duration::from_millis(2);
/// A node that its clients keep busy must still repair its groups.
const MAX_PAUSE: Duration = Duration::from_millis(100);
/// Tokio rounds each deadline up by as much.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);
const PAUSE_PER_LATENESS: u32 = 2;
/// A single stall makes heartbeats fail, so it counts for longer than it lasts.
const LATENESS_HALF_LIFE: Duration = Duration::from_millis(250);
/// The groups that clients are about to use wake this many times as fast as the others.
const EXPECTED_SPEEDUP: u32 = 8;

#[derive(Debug, Default)]
pub(super) struct WakePace(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The lateness that counts most at present, with its time.
    peak: Option<(Duration, Instant)>,
    next_wake: Option<Instant>,
    /// No wake in the background begins before this time.
    paused_until: Option<Instant>,
}

impl State {
    fn lateness(&self) -> Duration {
        self.peak.map_or(Duration::ZERO, |(late, at)| {
            late.mul_f64(0.5_f64.powf(at.elapsed().div_duration_f64(LATENESS_HALF_LIFE)))
        })
    }
}

impl WakePace {
    pub(super) fn is_due(&self, need: Need) -> bool {
        let (state, now) = (self.0.lock(), Instant::now());
        match need {
            Need::Requested | Need::Comparison => true,
            Need::Background if state.paused_until > Some(now) => false,
            Need::Expected | Need::Background => state.next_wake <= Some(now + POLL_INTERVAL),
        }
    }

    pub(super) fn pause_background(&self, time: Duration) {
        self.0.lock().paused_until = Some(Instant::now() + time);
    }

    pub(super) fn count_wake(&self, need: Need) {
        let (mut state, now) = (self.0.lock(), Instant::now());
        let pause = MAX_PAUSE.min(MIN_PAUSE + state.lateness() * PAUSE_PER_LATENESS);
        let pause = match need {
            Need::Requested | Need::Comparison => Duration::ZERO,
            Need::Expected => pause / EXPECTED_SPEEDUP,
            Need::Background => pause,
        };
        state.next_wake = Some(state.next_wake.map_or(now, |it| it.max(now)) + pause);
    }

    /// Waits until it is worth asking again, and measures how late this task continues.
    pub(super) async fn wait(&self) {
        let deadline = Instant::now() + POLL_INTERVAL;
        sleep_until(deadline).await;
        let late = deadline.elapsed().saturating_sub(TIMER_RESOLUTION);
        let mut state = self.0.lock();
        if late > state.lateness() {
            state.peak = Some((late, Instant::now()));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join;
    use tokio::time::advance;

    use super::*;

    /// Returns the wakes of about two seconds, in which each timer fires `late`.
    async fn wakes(pace: &WakePace, need: Need, late: Duration) -> usize {
        let (began, mut count) = (Instant::now(), 0);
        while began.elapsed() < Duration::from_secs(2) {
            while pace.is_due(need) {
                pace.count_wake(need);
                count += 1;
            }
            join(pace.wait(), advance(POLL_INTERVAL + late)).await;
        }
        count
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_node_wakes_few_groups_and_speeds_up_when_it_recovers() {
        let (pace, late) = (WakePace::default(), Duration::from_millis(20));
        assert!(wakes(&pace, Need::Background, Duration::ZERO).await > 900);
        wakes(&pace, Need::Background, late).await;
        assert!((20..=60).contains(&wakes(&pace, Need::Background, late).await));
        assert!(wakes(&pace, Need::Expected, late).await > 100);
        wakes(&pace, Need::Background, Duration::ZERO).await;
        assert!(wakes(&pace, Need::Background, Duration::ZERO).await > 800);
    }

    #[tokio::test(start_paused = true)]
    async fn a_requested_group_never_waits() {
        let pace = WakePace::default();
        while pace.is_due(Need::Background) {
            pace.count_wake(Need::Background);
        }
        assert!(!pace.is_due(Need::Expected) && pace.is_due(Need::Requested));
    }
}
