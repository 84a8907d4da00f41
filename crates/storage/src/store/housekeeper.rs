//! The worker for tasks that no caller waits for.

use std::{
    collections::VecDeque,
    io,
    sync::{
        Arc,
        atomic::Ordering,
        mpsc::{self, TryRecvError},
    },
    time::Duration,
};

use super::{Partitions, checkpoint, scrub::Scrubber};
use crate::{
    context::{Context, Task},
    io::{Schedule, Worker},
    wal::WrittenRange,
};

/// The worker that runs checkpoints and other background tasks.
struct Housekeeper {
    context: Arc<Context>,
    partitions: Partitions,
    tasks: mpsc::Receiver<Task>,
    scrubber: Scrubber,
    cached: CachedRanges,
    /// The time of the next step of the scrub.
    next_scrub_at: Option<Duration>,
}

impl Worker for Housekeeper {
    fn step(&mut self, _timed_out: bool) -> Schedule {
        let context = &self.context;
        match self.tasks.try_recv() {
            Ok(Task::Stop) | Err(TryRecvError::Disconnected) => return Schedule::Never,
            Ok(Task::Cached(range)) => self.cached.add(range, context.config.cached_bytes),
            Ok(task) => run_task(task, context, &self.partitions),
            Err(TryRecvError::Empty) => {
                let now = context.clock.monotonic();
                match self.next_scrub_at {
                    None => return Schedule::WhenWoken,
                    Some(next_scrub_at) if next_scrub_at > now => {
                        return Schedule::After(next_scrub_at - now);
                    }
                    Some(_) => {
                        let delay = self.scrubber.step(context, &self.partitions);
                        self.next_scrub_at = context.clock.monotonic().checked_add(delay);
                    }
                }
            }
        }
        Schedule::Now
    }
}

/// Starts the worker. Only from then on does the context's queue accept tasks.
pub(super) fn start(context: &Arc<Context>, partitions: &Partitions) -> io::Result<()> {
    let (sender, tasks) = mpsc::channel();
    let housekeeper = Housekeeper {
        context: Arc::clone(context),
        partitions: Arc::clone(partitions),
        tasks,
        scrubber: Scrubber::default(),
        cached: CachedRanges::default(),
        next_scrub_at: Some(context.clock.monotonic()),
    };
    let worker =
        context
            .wal
            .start_worker(&*context.workers, "quipu-keeper", Box::new(housekeeper))?;
    let _ = context.tasks.set((sender, worker));
    Ok(())
}

/// The most recently written ranges. They stay in the page cache for readers that follow the end of
/// the log.
#[derive(Default)]
struct CachedRanges {
    ranges: VecDeque<WrittenRange>,
    bytes: u64,
}

impl CachedRanges {
    /// Adds a range. If the total exceeds the limit, evicts the oldest ranges. New data then reuses
    /// their memory, which is much cheaper than memory that was never used.
    fn add(&mut self, range: WrittenRange, max_bytes: u64) {
        self.bytes += range.2;
        self.ranges.push_back(range);
        while self.bytes > max_bytes
            && let Some((file, position, len)) = self.ranges.pop_front()
        {
            if let Some(file) = file.upgrade() {
                file.evict_from_cache(position, len);
            }
            self.bytes -= len;
        }
    }
}

fn run_task(task: Task, context: &Arc<Context>, partitions: &Partitions) {
    match task {
        Task::Checkpoint => {
            context.checkpoint_requested.store(false, Ordering::Release);
            if let Err(failure) = checkpoint::run(context, partitions, checkpoint::Layout::Split) {
                tracing::error!(error = %failure, "a checkpoint failed");
            }
        }
        Task::EmptyDir(removed) => removed.empty(&*context.disk),
        Task::MarkDamaged(key) => {
            let log = partitions.read().get(&key).cloned();
            if let Some(log) = log {
                log.write_damage_marker();
            }
        }
        Task::Cached(_) | Task::Stop => {}
    }
}
