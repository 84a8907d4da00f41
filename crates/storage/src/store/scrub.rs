//! The scrub. It regularly reads all segments to find corrupt data while other replicas still
//! have the correct data.

use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
    time::Duration,
};

use super::Partitions;
use crate::{PartitionLog, context::Context, log::Segment};

/// The number of bytes that are read at a time. A waiting checkpoint is delayed by at most one such
/// read.
const SCRUB_CHUNK_BYTES: usize = 1 << 20;

/// The minimum interval between searches for segments to check.
const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// The progress of the scrub. It holds only weak references, so that removed segments are closed.
#[derive(Debug, Default)]
pub(super) struct Scrubber {
    due: VecDeque<(Weak<PartitionLog>, Weak<Segment>)>,
    /// The position in the first segment of `due`.
    position: u64,
    /// The time of the first step. Recovery has checked some segments just before.
    started_at: Option<Duration>,
}

impl Scrubber {
    /// Checks the next chunk, and returns the delay until the next step.
    pub(super) fn step(&mut self, context: &Context, partitions: &Partitions) -> Duration {
        let (config, now) = (&context.config, context.clock.monotonic());
        if config.scrub_bytes_per_second == 0 {
            return Duration::MAX;
        }
        if self.due.is_empty() {
            let delay = self.find_due_segments(partitions, now, config.scrub_interval);
            if self.due.is_empty() {
                return delay.max(MIN_SCAN_INTERVAL);
            }
        }
        let read = self.scrub_chunk(now);
        Duration::from_secs_f64(read as f64 / config.scrub_bytes_per_second as f64)
    }

    /// Adds the segments that are due to the queue. Returns the time until the next one is due.
    fn find_due_segments(
        &mut self,
        partitions: &Partitions,
        now: Duration,
        interval: Duration,
    ) -> Duration {
        let (mut delay, started_at) = (interval, *self.started_at.get_or_insert(now));
        let logs: Vec<_> = partitions.read().values().cloned().collect();
        for log in logs {
            if log.damage().is_some() {
                // Check again soon: after its repair, the partition may still have other corrupt
                // segments.
                delay = Duration::ZERO;
                continue;
            }
            for segment in log.all_segments() {
                let recovered_at = (!segment.is_unread_at_start()).then_some(started_at);
                match segment
                    .scrubbed_at()
                    .or(recovered_at)
                    .map(|at| at + interval)
                {
                    Some(due) if due > now => delay = delay.min(due - now),
                    _ => self
                        .due
                        .push_back((Arc::downgrade(&log), Arc::downgrade(&segment))),
                }
            }
        }
        delay
    }

    /// Checks the next chunk of the first segment, and returns its size.
    fn scrub_chunk(&mut self, now: Duration) -> usize {
        let Some((log, segment)) = self.due.front() else {
            return 0;
        };
        let mut last_chunk = 0;
        if let (Some(log), Some(segment)) = (log.upgrade(), segment.upgrade())
            && let Some(read) = log.scrub(&segment, self.position, SCRUB_CHUNK_BYTES)
        {
            self.position += read as u64;
            if self.position < segment.len() {
                return read;
            }
            segment.set_scrubbed_at(now);
            last_chunk = read;
        }
        self.due.pop_front();
        self.position = 0;
        last_chunk
    }
}
