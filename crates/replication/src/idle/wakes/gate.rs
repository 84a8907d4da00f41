//! Measures the [`Strain`] of a node, and applies the rule for wakes to it.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use quipu_model::Offset;
use tokio::time::{Instant, sleep_until};

use super::{
    queue::Need,
    rule::{MAX_WAKING, Strain, pause_after},
};
use crate::idle::quiescence::ReplicaHandle;

/// The interval at which a waiting task asks again. Unused time is saved up for as long.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Tokio rounds each deadline up by as much.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);
/// A single stall makes heartbeats fail, so it counts for longer than it lasts. The figure of
/// `Timing` lasts for seconds, in which a node could have repaired thousands of groups.
const LATENESS_HALF_LIFE: Duration = Duration::from_millis(250);
/// A group without a quorum never quiesces, and must not stop all others.
const MAX_WAKE_TIME: Duration = Duration::from_secs(60);
/// A node that compares its replicas is taken to have finished after this silence.
const COMPARISONS_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Woken {
    replica: Weak<ReplicaHandle>,
    end_offset: Offset,
    at: Instant,
}

impl Woken {
    /// A group with new records is awake for its clients.
    fn is_waking(&self) -> bool {
        let is_waking =
            |it: Arc<ReplicaHandle>| !it.is_quiesced() && end_of(&it) == self.end_offset;
        self.at.elapsed() < MAX_WAKE_TIME && self.replica.upgrade().is_some_and(is_waking)
    }
}

fn end_of(replica: &ReplicaHandle) -> Offset {
    replica.lifecycle().replica().log.state().end_offset
}

#[derive(Debug, Default)]
pub(super) struct WakeGate(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    woken: Vec<Woken>,
    /// Many tasks ask, and a check takes locks of each woken replica.
    checked_at: Option<Instant>,
    /// The lateness that counts most at present, with its time.
    peak: Option<(Duration, Instant)>,
    next_wake: Option<Instant>,
    compared_at: Option<Instant>,
}

impl State {
    fn lateness(&self) -> Duration {
        self.peak.map_or(Duration::ZERO, |(late, at)| {
            late.mul_f64(0.5_f64.powf(at.elapsed().div_duration_f64(LATENESS_HALF_LIFE)))
        })
    }

    fn strain(&mut self) -> Strain {
        let now = Instant::now();
        let is_within = |time, at: Option<Instant>| at.is_some_and(|it| now < it + time);
        if self.woken.len() >= MAX_WAKING && !is_within(POLL_INTERVAL, self.checked_at) {
            self.woken.retain(Woken::is_waking);
            self.checked_at = Some(now);
        }
        Strain {
            waking: self.woken.len(),
            lateness: self.lateness(),
            is_pausing: self.next_wake > Some(now + POLL_INTERVAL),
            is_compared: is_within(COMPARISONS_TIMEOUT, self.compared_at),
        }
    }

    /// A turn can take a while to find that its group must wake, so only lateness counts here.
    fn pause(&mut self, need: Need) {
        let strain = Strain {
            lateness: self.lateness(),
            ..Strain::default()
        };
        let start = self.next_wake.max(Some(Instant::now()));
        self.next_wake = start.map(|it| it + pause_after(need, strain).unwrap_or_default());
    }
}

impl WakeGate {
    pub(super) fn is_open(&self, need: Need) -> bool {
        pause_after(need, self.0.lock().strain()).is_some()
    }

    /// Wakes a replica, and counts it.
    pub(super) fn wake(&self, replica: &Arc<ReplicaHandle>, need: Need) {
        replica.wake();
        let woken = Woken {
            replica: Arc::downgrade(replica),
            end_offset: end_of(replica),
            at: Instant::now(),
        };
        let mut state = self.0.lock();
        state.pause(need);
        state.woken.push(woken);
    }

    pub(super) fn note_comparison(&self) {
        self.0.lock().compared_at = Some(Instant::now());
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
    async fn wakes(gate: &WakeGate, need: Need, late: Duration) -> usize {
        let (began, mut count) = (Instant::now(), 0);
        while began.elapsed() < Duration::from_secs(2) {
            while gate.is_open(need) {
                gate.0.lock().pause(need);
                count += 1;
            }
            join(gate.wait(), advance(POLL_INTERVAL + late)).await;
        }
        count
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_node_wakes_few_groups_and_speeds_up_when_it_recovers() {
        let (gate, late) = (WakeGate::default(), Duration::from_millis(20));
        assert!(wakes(&gate, Need::Background, Duration::ZERO).await > 900);
        wakes(&gate, Need::Background, late).await;
        assert!((20..=60).contains(&wakes(&gate, Need::Background, late).await));
        assert!(wakes(&gate, Need::Expected, late).await > 100);
        wakes(&gate, Need::Background, Duration::ZERO).await;
        assert!(wakes(&gate, Need::Background, Duration::ZERO).await > 800);
    }
}
