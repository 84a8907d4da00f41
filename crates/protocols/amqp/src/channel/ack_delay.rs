//! Decides whether the acknowledgements of a channel wait for further ones.
//!
//! No client waits for an acknowledgement, but its sync delays the next message. A wait gains
//! nothing if no delivery follows, as in an ordered queue, whose next message needs that sync.

use std::time::Duration;

use tokio::time::Instant;

const DELAY: Duration = Duration::from_millis(4);
/// This many acknowledgements are worth a sync of their own.
const ENOUGH: usize = 32;
/// The requests that start at once after a wait without a delivery.
const PAUSE: u32 = 256;

#[derive(Debug, Default)]
pub(super) struct AckDelay {
    /// The end of the wait, and the number of deliveries at its start.
    waiting: Option<(Instant, u64)>,
    pause: u32,
}

impl AckDelay {
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.waiting.map(|it| it.0)
    }

    /// Returns whether `acks` acknowledgements wait. `deliveries` counts those of the channel.
    pub(super) fn holds(&mut self, acks: usize, deliveries: u64) -> bool {
        if acks >= ENOUGH || self.pause > 0 {
            self.pause = self.pause.saturating_sub(1);
            return false;
        }
        let now = Instant::now();
        let (deadline, before) = *self.waiting.get_or_insert((now + DELAY, deliveries));
        if now >= deadline && deliveries == before {
            self.pause = PAUSE;
        }
        now < deadline
    }

    pub(super) fn end(&mut self) {
        self.waiting = None;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn acknowledgements_wait_only_while_deliveries_continue() {
        let mut delay = AckDelay::default();
        assert!(!delay.holds(ENOUGH, 0));
        for deliveries in [2, 1] {
            assert!(delay.holds(1, 1));
            advance(DELAY).await;
            assert!(!delay.holds(1, deliveries));
            delay.end();
        }
        assert!((0..PAUSE).all(|_| !delay.holds(1, 1)));
        assert!(delay.holds(1, 1));
    }
}
