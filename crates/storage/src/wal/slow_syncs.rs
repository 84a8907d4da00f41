//! Notices a disk on which the number of syncs in a row decides how long a record waits.

use std::time::Duration;

/// A sync is slow if it takes this much longer than its bytes would at 5 MB/s.
const SLOW_SYNC: Duration = Duration::from_millis(100);
const NANOS_PER_BYTE: u64 = 200;
const MAX_PAUSE: Duration = Duration::from_millis(100);

/// The durations of the last two syncs of the log, without the time for their bytes.
#[derive(Debug, Default)]
pub(super) struct SlowSyncs([Duration; 2]);

impl SlowSyncs {
    pub(super) fn record(&mut self, took: Duration, bytes: u64) {
        let transfer = Duration::from_nanos(bytes.saturating_mul(NANOS_PER_BYTE));
        self.0 = [self.0[1], took.saturating_sub(transfer)];
    }

    /// Returns the pause after a flush if syncs are slow. The records that answer its completions,
    /// such as the steps of an election, would otherwise just miss the next flush.
    pub(super) fn pause(&self) -> Option<Duration> {
        let lasting = self.0[0].min(self.0[1]);
        (lasting >= SLOW_SYNC).then(|| MAX_PAUSE.min(lasting / 32))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_a_stall_nor_a_narrow_disk_counts_as_slow() {
        let mut syncs = SlowSyncs::default();
        let flushes = [(1600, 0), (1600, 0), (1, 0), (400, 8 << 20), (400, 8 << 20)];
        let pauses = flushes.map(|(millis, bytes)| {
            syncs.record(Duration::from_millis(millis), bytes);
            syncs.pause().map(|it| it.as_millis())
        });
        assert_eq!(pauses, [None, Some(50), None, None, None]);
    }
}
