//! Decides whether the disk's bandwidth is too scarce to write batches twice.
//!
//! A reference saves a write and costs a sync. That pays for small appends only if flushes wait for
//! the bytes instead of for the sync. A busy processor makes flushes slow too, so the writer keeps
//! references only while they carry more than the log did.

use std::time::Duration;

/// The shortest time over which flushes are judged.
const MIN_PERIOD: Duration = Duration::from_secs(2);
/// The second write of a batch can wait for a checkpoint. A rate with two writes is therefore
/// measured over the bytes between two checkpoints.
const CYCLE_BYTES: u64 = 256 << 20;
/// A saturated disk spends at least this share of the time on flushes, beyond their syncs.
const MIN_TRANSFER_SHARE: f64 = 0.7;
/// The factor by which references must raise the rate.
const MIN_GAIN: f64 = 1.2;
/// The number of saturated cycles before references are tried. The first one still fills the page
/// cache. Each futile trial doubles the number.
const MIN_CYCLES: u32 = 2;
const MAX_CYCLES: u32 = 256;

#[derive(Debug)]
pub(super) struct Bandwidth {
    mode: Mode,
    needed_cycles: u32,
    /// The limit that references have exceeded the last time. It spares the next burst the cycles.
    known_limit: Option<f64>,
    period: Period,
    /// The duration of the fastest flush, which is that of a sync without bytes.
    fastest: Duration,
}

/// `limit` is the rate at which the disk was saturated with two writes, in bytes per second.
#[derive(Clone, Copy, Debug)]
enum Mode {
    WriteTwice {
        saturated_cycles: u32,
    },
    /// The first references also sync the second copies of earlier batches.
    Settling {
        limit: f64,
    },
    Trial {
        limit: f64,
    },
    WriteOnce {
        limit: f64,
    },
}

const UNSATURATED: Mode = Mode::WriteTwice {
    saturated_cycles: 0,
};

#[derive(Debug, Default)]
struct Period {
    start: Option<Duration>,
    bytes: u64,
    flushes: u32,
    busy: Duration,
}

impl Bandwidth {
    pub(super) fn new() -> Self {
        Self {
            mode: UNSATURATED,
            needed_cycles: MIN_CYCLES,
            known_limit: None,
            period: Period::default(),
            fastest: Duration::MAX,
        }
    }

    pub(super) fn is_scarce(&self) -> bool {
        !matches!(self.mode, Mode::WriteTwice { .. })
    }

    /// Counts a flush that made `bytes` bytes durable, in the log or in segments.
    pub(super) fn record(&mut self, started: Duration, took: Duration, bytes: u64) {
        self.fastest = self.fastest.min(took);
        let period = &mut self.period;
        period.bytes += bytes;
        period.flushes += 1;
        period.busy += took;
        let length = (started + took).saturating_sub(*period.start.get_or_insert(started));
        if length < MIN_PERIOD {
            return;
        }
        let transfer = period.busy.saturating_sub(self.fastest * period.flushes);
        let rate = period.bytes as f64 / length.as_secs_f64();
        self.mode = match self.mode {
            Mode::WriteTwice { .. } if transfer < length.mul_f64(MIN_TRANSFER_SHARE) => UNSATURATED,
            Mode::WriteTwice { .. } if let Some(limit) = self.known_limit => {
                Mode::Settling { limit }
            }
            Mode::WriteTwice { .. } if period.bytes < CYCLE_BYTES => return,
            Mode::WriteTwice { saturated_cycles } => match saturated_cycles + 1 {
                cycles if cycles >= self.needed_cycles => Mode::Settling { limit: rate },
                saturated_cycles => Mode::WriteTwice { saturated_cycles },
            },
            Mode::Settling { limit } => Mode::Trial { limit },
            Mode::Trial { limit } | Mode::WriteOnce { limit } if rate >= limit * MIN_GAIN => {
                self.needed_cycles = MIN_CYCLES;
                self.known_limit = Some(limit);
                Mode::WriteOnce { limit }
            }
            Mode::Trial { .. } => {
                self.known_limit = None;
                self.needed_cycles = MAX_CYCLES.min(self.needed_cycles * 2);
                UNSATURATED
            }
            Mode::WriteOnce { .. } => UNSATURATED,
        };
        self.period = Period::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SYNC: f64 = 0.001;
    const GROUP: f64 = 1e6;

    /// A disk with producers that send one group after another.
    struct Run {
        bandwidth: Bandwidth,
        now: Duration,
    }

    impl Run {
        fn new() -> Self {
            let (mut bandwidth, now) = (Bandwidth::new(), Duration::ZERO);
            bandwidth.record(now, Duration::from_secs_f64(SYNC), 100);
            Self { bandwidth, now }
        }

        /// Flushes for some seconds. A flush takes `twice` or `once` seconds, and one begins at
        /// most every `interval`. Returns the share of the time with references.
        fn flush(&mut self, seconds: u64, [twice, once, interval]: [f64; 3]) -> f64 {
            let (end, mut scarce) = (self.now + Duration::from_secs(seconds), 0.0);
            while self.now < end {
                let is_scarce = self.bandwidth.is_scarce();
                let took = if is_scarce { once } else { twice };
                let flush = Duration::from_secs_f64(took);
                self.bandwidth.record(self.now, flush, GROUP as u64);
                self.now += Duration::from_secs_f64(took.max(interval));
                scarce += f64::from(is_scarce) * took.max(interval);
            }
            scarce / seconds as f64
        }
    }

    /// A disk with 125 MB/s.
    const TWICE: f64 = SYNC + 2.0 * GROUP / 125e6;
    const ONCE: f64 = 2.0 * SYNC + GROUP / 125e6;

    #[test]
    fn saturated_disk_gets_one_write_until_the_load_falls() {
        let mut run = Run::new();
        run.flush(12, [TWICE, ONCE, 0.0]);
        assert!(run.flush(60, [TWICE, ONCE, 0.0]) > 0.999);
        run.flush(5, [TWICE, ONCE, 3.0 * TWICE]);
        assert_eq!(run.flush(60, [TWICE, ONCE, 3.0 * TWICE]), 0.0);
        // The next burst switches after one period, and the rest of an earlier one.
        assert!(run.flush(20, [TWICE, ONCE, 0.0]) > 0.8);
    }

    #[test]
    fn disk_that_waits_for_syncs_keeps_the_log() {
        assert_eq!(Run::new().flush(60, [1.5 * SYNC, ONCE, 0.0]), 0.0);
    }

    #[test]
    fn references_that_gain_nothing_are_tried_ever_more_rarely() {
        let mut run = Run::new();
        assert!(run.flush(600, [TWICE, TWICE, 0.0]) > 0.0);
        assert!(run.flush(3600, [TWICE, TWICE, 0.0]) < 0.01);
    }
}
