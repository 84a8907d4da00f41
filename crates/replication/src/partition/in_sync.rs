//! Decides whether a follower is current enough for readers.
//!
//! Lag is measured in time, because a few entries can be minutes of traffic. The questions of
//! readers take the samples, so a partition without follower reads needs no timer and no lock.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;
use quipu_model::NodeId;
use tokio::time::Instant;

/// The lag or the silence of its leader at which a follower gives up its readers.
const MAX_SERVING_LAG: Duration = Duration::from_secs(5);
/// The lag up to which a follower receives readers. It is lower, so that they do not bounce.
const MAX_REFERRAL_LAG: Duration = Duration::from_secs(2);

/// What a replica has observed of its own progress, and as a leader of its followers' progress.
#[derive(Debug, Default)]
pub(crate) struct SyncSamples {
    has_new_message: AtomicBool,
    heard_at: Mutex<Option<Instant>>,
    lags: Mutex<BTreeMap<NodeId, Lag>>,
}

impl SyncSamples {
    pub(crate) fn on_leader_message(&self) {
        self.has_new_message.store(true, Relaxed);
    }

    /// Without messages, a follower does not learn that it is behind.
    pub(crate) fn hears_leader(&self, is_quiesced: bool) -> bool {
        let mut heard_at = self.heard_at.lock();
        if self.has_new_message.swap(false, Relaxed) || is_quiesced {
            *heard_at = Some(Instant::now());
        }
        heard_at.is_some_and(|it| it.elapsed() < MAX_SERVING_LAG)
    }

    /// Records the last index that a replica has, and the last committed one.
    pub(crate) fn sample(&self, node: NodeId, reached: Option<u64>, committed: Option<u64>) -> Lag {
        let (mut lags, now) = (self.lags.lock(), Instant::now());
        let lag = lags.entry(node).or_default();
        if let Some((_, since)) = lag.awaited.take_if(|(index, _)| reached >= *index) {
            lag.complete_as_of = Some(since);
        }
        if reached >= committed {
            lag.complete_as_of = Some(now);
        } else {
            lag.awaited.get_or_insert((committed, now));
        }
        *lag
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Lag {
    /// An index that the replica lacks, and a time at which it was already committed.
    awaited: Option<(Option<u64>, Instant)>,
    /// The replica has all entries that were committed at this time.
    complete_as_of: Option<Instant>,
}

impl Lag {
    pub(crate) fn is_proven_low(self) -> bool {
        self.complete_as_of
            .is_some_and(|it| it.elapsed() < MAX_REFERRAL_LAG)
    }

    pub(crate) fn is_proven_high(self) -> bool {
        self.awaited
            .is_some_and(|(_, since)| since.elapsed() >= MAX_SERVING_LAG)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lag_decides_where_readers_go() {
        // Ten entries are committed each second.
        for (behind, receives_readers, loses_readers) in
            [(3, true, false), (30, false, false), (70, false, true)]
        {
            let (samples, mut seen) = (SyncSamples::default(), (false, false));
            for committed in (100..300).step_by(10) {
                let lag = samples.sample(NodeId::new(1), Some(committed - behind), Some(committed));
                seen = (
                    seen.0 || lag.is_proven_low(),
                    seen.1 || lag.is_proven_high(),
                );
                advance(Duration::from_secs(1)).await;
            }
            assert_eq!(seen, (receives_readers, loses_readers), "{behind}");
            let caught_up = samples.sample(NodeId::new(1), Some(300), Some(300));
            assert!(caught_up.is_proven_low() && !caught_up.is_proven_high());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_quiesced_follower_accepts_silence() {
        let samples = SyncSamples::default();
        assert!(!samples.hears_leader(false));
        samples.on_leader_message();
        assert!(samples.hears_leader(false));
        advance(MAX_SERVING_LAG).await;
        assert!(!samples.hears_leader(false));
        assert!(samples.hears_leader(true));
    }
}
