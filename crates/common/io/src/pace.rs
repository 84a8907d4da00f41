//! Slows background work down while it delays the records of producers.
//!
//! No fixed rate suits both an idle disk and a busy one. The pace compares the latency of flushes
//! beside background work with their latency without it. All work that no producer waits for
//! stretches its time by the resulting factor.

use std::time::Duration;

use parking_lot::Mutex;

/// Flushes are judged by their mean over this time.
const PERIOD: Duration = Duration::from_millis(100);
/// After this time without a flush, there is no producer to protect.
const IDLE_AFTER: Duration = Duration::from_millis(200);
/// Producers that wait for slow flushes send as rarely, so this many flush times count too.
const IDLE_AFTER_FLUSHES: u32 = 4;
/// After this time without work, the next work starts slowly.
const RESTART_AFTER: Duration = Duration::from_secs(1);
/// A replica that has copied its segments begins to flush within this time.
const FOLLOWS_AFTER: Duration = Duration::from_secs(3);
/// Work may raise the mean latency by this factor.
const TOLERANCE: f64 = 1.25;
/// While a replica catches up, work may also add this time. A quick disk would otherwise stay half
/// idle for a fraction of a millisecond, while a partition lacks a copy.
const CATCH_UP_TOLERANCE: Duration = Duration::from_millis(10);
/// A repair must end, and a consumer must catch up, however busy the disk is.
const MAX_SLOWDOWN: f64 = 4.0;
/// The factors for each period. They cancel if a third of the periods is slow, so that the noise of
/// a disk alone does not keep the work slow.
const BRAKE: f64 = 1.5;
const RELIEF: f64 = 1.2;
/// The weight of a period in the usual latency.
const WEIGHT: f64 = 0.1;

/// The pace of the background work on one disk or link. Times are on one monotonic clock.
#[derive(Debug, Default)]
pub struct Pace(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    period: Option<Period>,
    last_work: Option<Duration>,
    last_catch_up: Option<Duration>,
    /// The mean latency that the work does not cause.
    usual: Option<Duration>,
    slowdown: f64,
}

#[derive(Debug)]
struct Period {
    start: Duration,
    /// The time from which the disk has no producer, unless another flush begins.
    idle_at: Duration,
    flushes: u32,
    latencies: Duration,
}

impl Pace {
    /// Counts a flush that has just ended.
    pub fn record(&self, now: Duration, latency: Duration) {
        let mut state = self.0.lock();
        if !state.has_flushes(now.saturating_sub(latency)) {
            (state.period, state.slowdown) = (None, 1.0);
        }
        if let Some(ended) = state.period.take_if(|it| now >= it.start + PERIOD) {
            state.judge(&ended);
        }
        let period = state.period.get_or_insert(Period {
            start: now,
            idle_at: now,
            flushes: 0,
            latencies: Duration::ZERO,
        });
        period.idle_at = now + IDLE_AFTER.max(latency * IDLE_AFTER_FLUSHES);
        period.flushes += 1;
        period.latencies += latency;
    }

    /// Counts a piece of background work, and returns the factor by which it must stretch its time.
    /// Returns `None` without recent flushes.
    pub fn slowdown(&self, now: Duration) -> Option<f64> {
        let mut state = self.0.lock();
        state.last_work = Some(now);
        state.has_flushes(now).then_some(state.slowdown)
    }

    /// Counts a piece of a replica's catch-up, beside which flushes may take longer.
    pub(crate) fn note_catch_up(&self, now: Duration) {
        self.0.lock().last_catch_up = Some(now);
    }

    /// Returns whether there were recent flushes, or a catch-up is about to bring them.
    pub(crate) fn expects_flushes(&self, now: Duration) -> bool {
        let state = self.0.lock();
        state.has_flushes(now)
            || state
                .last_catch_up
                .is_some_and(|it| now < it + FOLLOWS_AFTER)
    }

    /// Returns whether there were recent flushes.
    pub(crate) fn has_flushes(&self, now: Duration) -> bool {
        self.0.lock().has_flushes(now)
    }
}

impl State {
    fn has_flushes(&self, now: Duration) -> bool {
        let period = self.period.as_ref();
        period.is_some_and(|it| now < it.idle_at)
    }

    fn judge(&mut self, period: &Period) {
        let mean = period.latencies / period.flushes;
        let usual = *self.usual.get_or_insert(mean);
        let worked_since = |time| self.last_work.is_some_and(|it| it >= time);
        let has_work = worked_since(period.start);
        // Work never speeds up flushes, so quicker ones show that the producers' load has fallen.
        let weight = if !has_work || mean.mul_f64(TOLERANCE) < usual {
            WEIGHT
        } else if self.slowdown >= MAX_SLOWDOWN {
            // What remains at the slowest pace is taken for a new load of the producers.
            WEIGHT / 10.0
        } else {
            0.0
        };
        self.usual = Some(usual.mul_f64(1.0 - weight) + mean.mul_f64(weight));
        let mut bearable = usual.mul_f64(TOLERANCE);
        if self.last_catch_up >= Some(period.start) {
            bearable += CATCH_UP_TOLERANCE;
        }
        self.slowdown = match has_work {
            true if mean > bearable => MAX_SLOWDOWN.min(self.slowdown * BRAKE),
            true => (self.slowdown / RELIEF).max(1.0),
            false if worked_since(period.start.saturating_sub(RESTART_AFTER)) => self.slowdown,
            false => MAX_SLOWDOWN,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Run {
        pace: Pace,
        now: Duration,
        is_catch_up: bool,
    }

    impl Run {
        /// Flushes every 10 ms. With `work`, which adds that many milliseconds at full speed,
        /// returns its mean slowdown.
        fn flush(&mut self, seconds: u32, own_ms: f64, work: Option<f64>) -> f64 {
            let mut sum = 0.0;
            for _ in 0..seconds * 100 {
                if self.is_catch_up {
                    self.pace.note_catch_up(self.now);
                }
                let slowdown = work.and_then(|_| self.pace.slowdown(self.now));
                let slowdown = slowdown.unwrap_or(1.0);
                let millis = own_ms + work.unwrap_or(0.0) / slowdown;
                self.now += Duration::from_millis(10);
                self.pace
                    .record(self.now, Duration::from_secs_f64(millis / 1e3));
                sum += slowdown;
            }
            sum / f64::from(seconds * 100)
        }
    }

    #[test]
    fn work_slows_down_only_as_far_as_flushes_need() {
        for (added_ms, range) in [(0.2, 1.0..1.1), (1.0, 1.8..2.8), (50.0, 3.9..4.01)] {
            let mut run = Run::default();
            run.flush(2, 2.0, None);
            run.flush(2, 2.0, Some(added_ms));
            let slowdown = run.flush(5, 2.0, Some(added_ms));
            assert!(range.contains(&slowdown), "{added_ms} ms: {slowdown}");
        }
    }

    #[test]
    fn work_that_began_after_a_peak_of_the_producers_still_yields() {
        let mut run = Run::default();
        run.flush(2, 20.0, None);
        run.flush(5, 2.0, Some(0.0));
        let slowdown = run.flush(2, 2.0, Some(10.0));
        assert!(slowdown > 3.0, "{slowdown}");
    }

    #[test]
    fn a_catch_up_yields_only_to_a_delay_that_producers_notice() {
        for (added_ms, range) in [(8.0, 1.0..1.1), (20.0, 1.7..2.8), (90.0, 3.9..4.01)] {
            let mut run = Run::default();
            run.flush(2, 2.0, None);
            run.is_catch_up = true;
            run.flush(2, 2.0, Some(added_ms));
            let slowdown = run.flush(2, 2.0, Some(added_ms));
            assert!(range.contains(&slowdown), "{added_ms} ms: {slowdown}");
        }
    }

    #[test]
    fn flushes_that_the_work_has_made_rare_still_slow_it() {
        let (mut run, latency) = (Run::default(), Duration::from_millis(300));
        run.flush(3, 2.0, None);
        run.flush(2, 2.0, Some(0.0));
        for _ in 0..6 {
            run.pace.slowdown(run.now);
            run.now += latency;
            run.pace.record(run.now, latency);
            run.now += 2 * latency;
        }
        assert_eq!(run.pace.slowdown(run.now), Some(MAX_SLOWDOWN));
    }

    #[test]
    fn flushes_are_expected_shortly_after_a_catch_up() {
        let pace = Pace::default();
        assert!(!pace.expects_flushes(PERIOD));
        pace.note_catch_up(Duration::ZERO);
        assert!(pace.expects_flushes(PERIOD) && !pace.expects_flushes(FOLLOWS_AFTER));
    }

    #[test]
    fn work_starts_slowly_beside_flushes_and_is_free_without_them() {
        let mut run = Run::default();
        assert_eq!(run.pace.slowdown(run.now), None);
        run.flush(3, 2.0, None);
        assert_eq!(run.pace.slowdown(run.now), Some(MAX_SLOWDOWN));
        assert_eq!(run.pace.slowdown(run.now + IDLE_AFTER), None);
    }

    #[test]
    fn load_that_producers_add_later_does_not_slow_the_work_for_good() {
        let mut run = Run::default();
        run.flush(2, 2.0, None);
        assert!(run.flush(3, 6.0, Some(0.0)) > 3.9);
        run.flush(30, 6.0, Some(0.0));
        assert!(run.flush(5, 6.0, Some(0.0)) < 1.1);
    }
}
