//! The worker that keeps up the key indexes. Without one, it sets no timer.
//!
//! It has the normal priority, because searches scan whatever it has not reached.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use super::Partitions;
use crate::{
    context::{Context, StoppableWorker},
    io::{Schedule, Worker},
};

/// The interval at which the worker looks for deletions, and repeats what has failed.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(15);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The worker rests after each step as if it had read at this rate.
const BYTES_PER_SECOND: f64 = (1 << 30) as f64;
const MIN_REST: Duration = Duration::from_millis(1);

struct Indexer {
    context: Arc<Context>,
    partitions: Partitions,
    is_stopped: Arc<AtomicBool>,
    poll_at: Duration,
}

/// Starts the worker.
pub(super) fn start(context: &Arc<Context>, partitions: &Partitions) -> io::Result<()> {
    let is_stopped = Arc::<AtomicBool>::default();
    let indexer = Box::new(Indexer {
        context: Arc::clone(context),
        partitions: Arc::clone(partitions),
        is_stopped: Arc::clone(&is_stopped),
        poll_at: Duration::ZERO,
    });
    let workers = &*context.workers;
    let worker = context
        .wal
        .start_worker(workers, "quipu-indexer", indexer)?;
    let handle = StoppableWorker { worker, is_stopped };
    let _ = context.indexing.worker.set(handle);
    Ok(())
}

impl Worker for Indexer {
    fn step(&mut self, _timed_out: bool) -> Schedule {
        if self.is_stopped.load(Ordering::Acquire) {
            return Schedule::Never;
        }
        let (indexing, now) = (&self.context.indexing, self.context.clock.monotonic());
        if now >= self.poll_at {
            let interval = self.context.config.erase_within / 8;
            self.poll_at = now + interval.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
            indexing.make_all_due();
        }
        let Some(key) = indexing.take_due() else {
            return match indexing.is_used() {
                true => Schedule::After(self.poll_at - now),
                false => Schedule::WhenWoken,
            };
        };
        let log = self.partitions.read().get(&key).cloned();
        let Some(read_bytes) = log.and_then(|it| it.maintain_key_index()) else {
            return Schedule::Now;
        };
        indexing.keep_due(key);
        let seconds = read_bytes as f64 / BYTES_PER_SECOND * self.context.disk.slowdown();
        let rest = Duration::from_secs_f64(seconds);
        match rest < MIN_REST {
            true => Schedule::Now,
            false => Schedule::After(rest),
        }
    }
}
