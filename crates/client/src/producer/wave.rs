//! Lets the open batches of a producer leave together.
//!
//! A batch that leaves alone needs its own request, its own messages between the nodes, and a flush
//! on each of them. With keys on many partitions, nearly each record would. So the open batches
//! that are due form a *wave*, and later ones wait until it is answered. One wave serves all
//! leaders, because each of them also flushes the batches of the others.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::Instant;

/// A wave holds back the next one for this many times a quick answer. A partition that is slow, or
/// has no quorum, thus does not set the pace of the others.
const HOLD_FACTOR: u32 = 4;
/// If answers take longer, the wait would cost more than the shared work saves.
const MAX_HOLD: Duration = Duration::from_millis(20);
/// Each slower answer raises the time of a quick one by this part of its own time.
const RISE_DIVISOR: u32 = 32;

/// The last wave. Its members are the numbers of pipelines.
#[derive(Debug)]
pub(super) struct Wave {
    unanswered: BTreeSet<usize>,
    holds_until: Instant,
    held: BTreeSet<usize>,
    quick_answer: Duration,
}

impl Wave {
    pub(super) fn new() -> Self {
        Self {
            unanswered: BTreeSet::new(),
            holds_until: Instant::now(),
            held: BTreeSet::new(),
            quick_answer: MAX_HOLD,
        }
    }

    /// Adds a pipeline to the wave that leaves at `now`.
    pub(super) fn join(&mut self, pipeline: usize, now: Instant) {
        if !self.holds(now) {
            self.unanswered.clear();
            self.holds_until = now + MAX_HOLD.min(HOLD_FACTOR * self.quick_answer);
        }
        self.unanswered.insert(pipeline);
    }

    /// Keeps a pipeline for the next wave if this one is on its way. Returns for how long at most.
    pub(super) fn hold(&mut self, pipeline: usize, now: Instant) -> Option<Instant> {
        self.holds(now).then(|| {
            self.held.insert(pipeline);
            self.holds_until
        })
    }

    /// Notes an answer, which came `took` after its request.
    pub(super) fn on_answer(&mut self, pipeline: usize, took: Duration) {
        self.quick_answer = took.min(self.quick_answer + took / RISE_DIVISOR);
        self.unanswered.remove(&pipeline);
    }

    /// Returns the held pipelines if the wave is answered, or no longer awaited.
    pub(super) fn release(&mut self, now: Instant) -> BTreeSet<usize> {
        match self.holds(now) {
            true => BTreeSet::new(),
            false => std::mem::take(&mut self.held),
        }
    }

    fn holds(&self, now: Instant) -> bool {
        !self.unanswered.is_empty() && now < self.holds_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quick_partitions_decide_how_long_a_slow_one_is_awaited() {
        let (mut wave, mut now, ms) = (Wave::new(), Instant::now(), Duration::from_millis);
        let mut hold_after = |answers: &[Duration]| {
            answers.iter().for_each(|it| wave.on_answer(0, *it));
            now += MAX_HOLD;
            wave.join(1, now);
            wave.hold(2, now).unwrap() - now
        };
        assert_eq!(hold_after(&[]), MAX_HOLD);
        assert_eq!(hold_after(&[ms(1)]), ms(4));
        assert_eq!(hold_after(&[ms(32)]), ms(8));
        assert_eq!(hold_after(&[ms(32), ms(1)]), ms(4));
        assert_eq!(hold_after(&[ms(3); 32]), ms(12));
        assert_eq!(hold_after(&[ms(100); 32]), MAX_HOLD);
    }
}
