//! The scrub. It regularly reads all segments to find corrupt data while other replicas still
//! have the correct data.

use std::{
    collections::VecDeque,
    path::Path,
    sync::{Arc, Weak},
    time::Duration,
};

use quipu_model::{Offset, PartitionId, PartitionKey, TopicId};

use super::Partitions;
use crate::{
    PartitionLog,
    context::Context,
    io::{Disk, is_disk_full, read_file, write_file},
    log::Segment,
};

/// The number of bytes that are read at a time. A waiting checkpoint is delayed by at most one such
/// read.
const SCRUB_CHUNK_BYTES: usize = 1 << 20;

/// The minimum interval between searches for segments to check.
const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// Names the segment at which the scrub of the next start begins. It is only a hint.
const PLACE_FILE: &str = "scrub";
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// A partition and the base offset of a segment. The scrub goes through them in order.
type Place = (PartitionKey, Offset);

/// The progress of the scrub. It holds only weak references, so that removed segments are closed.
#[derive(Debug, Default)]
pub(super) struct Scrubber {
    due: VecDeque<(Place, Weak<PartitionLog>, Weak<Segment>)>,
    /// The position in the first segment of `due`.
    position: u64,
    /// The size of all segments at the last search.
    stored_bytes: u64,
    /// The time of the first step. Recovery has checked some segments just before.
    started_at: Option<Duration>,
    saved_at: Duration,
}

impl Scrubber {
    /// Checks the next chunk, and returns the delay until the next step.
    pub(super) fn step(&mut self, context: &Context, partitions: &Partitions) -> Duration {
        let (config, now) = (&context.config, context.clock.monotonic());
        if config.scrub_bytes_per_second == 0 {
            return Duration::MAX;
        }
        if self.due.is_empty() {
            let is_first = self.started_at.is_none();
            let delay = self.find_due_segments(partitions, now, config.scrub_interval);
            if self.due.is_empty() {
                return delay.max(MIN_SCAN_INTERVAL);
            }
            self.saved_at = now;
            if is_first && let Some(place) = read_place(&*context.disk) {
                let passed = self.due.partition_point(|it| it.0 < place);
                self.due.rotate_left(passed);
            }
        }
        let read = self.scrub_chunk(now) as f64;
        self.save_place(context, now);
        let at_least = read / config.scrub_bytes_per_second as f64;
        // Beyond its minimum rate, the scrub yields to producers.
        let share = read / self.stored_bytes.max(1) as f64;
        let in_time = share * config.scrub_interval.as_secs_f64();
        Duration::from_secs_f64(match in_time < at_least {
            true => at_least.min(in_time * context.disk.slowdown()),
            false => at_least,
        })
    }

    fn save_place(&mut self, context: &Context, now: Duration) {
        let Some(((key, base), ..)) = self.due.front() else {
            return;
        };
        if now < self.saved_at + SAVE_INTERVAL {
            return;
        }
        self.saved_at = now;
        let line = format!("{} {} {base}\n", key.topic, key.partition);
        let path = Path::new(PLACE_FILE);
        let written = write_file(&*context.disk, path, line.as_bytes());
        if let Some(error) = written.err().filter(|error| !is_disk_full(error)) {
            context.wal.fail("write", path, error);
        }
    }

    /// Adds the segments that are due to the queue. Returns the time until the next one is due.
    fn find_due_segments(
        &mut self,
        partitions: &Partitions,
        now: Duration,
        interval: Duration,
    ) -> Duration {
        let (mut delay, started_at) = (interval, *self.started_at.get_or_insert(now));
        let mut logs: Vec<_> = partitions.read().values().cloned().collect();
        logs.sort_unstable_by_key(|log| log.key());
        self.stored_bytes = 0;
        for log in logs {
            if log.damage().is_some() {
                // Check again soon: after its repair, the partition may still have other corrupt
                // segments.
                delay = Duration::ZERO;
                continue;
            }
            for segment in log.all_segments() {
                self.stored_bytes += segment.len();
                let recovered_at = (!segment.is_unread_at_start()).then_some(started_at);
                let checked_at = segment.scrubbed_at().or(recovered_at);
                match checked_at.map(|at| at + interval) {
                    Some(due) if due > now => delay = delay.min(due - now),
                    _ => self.due.push_back((
                        (log.key(), segment.base()),
                        Arc::downgrade(&log),
                        Arc::downgrade(&segment),
                    )),
                }
            }
        }
        delay
    }

    /// Checks the next chunk of the first segment, and returns its size.
    fn scrub_chunk(&mut self, now: Duration) -> usize {
        let Some((_, log, segment)) = self.due.front() else {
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

fn read_place(disk: &dyn Disk) -> Option<Place> {
    let line = String::from_utf8(read_file(disk, Path::new(PLACE_FILE)).ok()?).ok()?;
    let mut fields = line.split_whitespace();
    let topic = TopicId::parse(fields.next()?)?;
    let partition = PartitionId::new(fields.next()?.parse().ok()?);
    let base = Offset::new(fields.next()?.parse().ok()?);
    Some((PartitionKey { topic, partition }, base))
}
