//! Decides whether the next group in the queue may wake, and how long the one after it waits.
//!
//! A wake takes milliseconds of processor time on each member, and the loss of a node needs one
//! for a third of all groups. No fixed rate suits both two cores and sixty. A node whose tasks run
//! late loses its links and leases, which causes more wakes. It also answers too late for its
//! groups to quiesce, so their heartbeats would keep it overloaded for good.

use std::time::Duration;

use super::queue::Need;
use crate::node::load::MAX_AWAKE;

/// With this many awake, groups quiesce within a second. See `load`.
pub(super) const MAX_WAKING: usize = MAX_AWAKE + MAX_AWAKE / 4;
const MIN_PAUSE: Duration = Duration::from_millis(2);
/// A node that its clients keep busy must still repair its groups.
const MAX_PAUSE: Duration = Duration::from_millis(100);
const PAUSE_PER_LATENESS: u32 = 2;
/// The groups that clients are about to use wake this many times as fast as the others.
const EXPECTED_SPEEDUP: u32 = 8;

/// What the earlier wakes still cost a node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Strain {
    /// The woken groups that have neither quiesced nor received a record.
    pub(super) waking: usize,
    /// The time by which timers fire late.
    pub(super) lateness: Duration,
    /// Whether the pauses after the earlier wakes have time left.
    pub(super) is_pausing: bool,
    /// Whether a returned node compares its replicas, which makes most other wakes needless.
    pub(super) is_compared: bool,
}

/// Returns the pause that follows a wake, or `None` if the group must wait.
pub(super) fn pause_after(need: Need, strain: Strain) -> Option<Duration> {
    let pause = MAX_PAUSE.min(MIN_PAUSE + strain.lateness * PAUSE_PER_LATENESS);
    match need {
        Need::Requested | Need::Comparison => Some(Duration::ZERO),
        _ if strain.is_pausing => None,
        Need::Expected => (strain.waking < 2 * MAX_WAKING).then_some(pause / EXPECTED_SPEEDUP),
        Need::Background => (strain.waking < MAX_WAKING && !strain.is_compared).then_some(pause),
    }
}

#[cfg(test)]
mod tests {
    use super::{Need::*, *};

    #[test]
    fn strain_slows_the_least_urgent_wakes_first() {
        // The last column has the pauses of an expected and a background wake, in microseconds.
        for (waking, late_ms, is_pausing, is_compared, pauses) in [
            (0, 0, false, false, [Some(250), Some(2_000)]),
            (249, 19, false, false, [Some(5_000), Some(40_000)]),
            (0, 9_000, false, false, [Some(12_500), Some(100_000)]),
            (250, 0, false, false, [Some(250), None]),
            (499, 0, false, false, [Some(250), None]),
            (500, 0, false, false, [None, None]),
            (0, 0, true, false, [None, None]),
            (0, 0, false, true, [Some(250), None]),
        ] {
            let strain = Strain {
                waking,
                lateness: Duration::from_millis(late_ms),
                is_pausing,
                is_compared,
            };
            let micros = |need| pause_after(need, strain).map(|it| it.as_micros());
            assert_eq!([Expected, Background].map(micros), pauses, "{strain:?}");
            assert_eq!([Requested, Comparison].map(micros), [Some(0); 2]);
        }
    }
}
