//! The worker for checkpoints, and for tasks that no caller waits for.

use std::{
    io,
    sync::{
        Arc,
        atomic::Ordering,
        mpsc::{self, TryRecvError},
    },
    time::Duration,
};

use super::{
    Partitions, Stored, cached_ranges::CachedRanges, checkpoint, eraser::Eraser, scrub::Scrubber,
    shared_checkpoints::SharedCheckpoints,
};
use crate::{
    context::{Context, Task},
    io::{Schedule, Worker},
};

/// The worker that runs checkpoints and other background tasks.
struct Housekeeper {
    context: Arc<Context>,
    partitions: Partitions,
    stored: Stored,
    tasks: mpsc::Receiver<Task>,
    scrubber: Scrubber,
    eraser: Eraser,
    cached: CachedRanges,
    /// The time of the next step of the scrub.
    next_scrub_at: Option<Duration>,
    shared: SharedCheckpoints,
    /// Whether the worker's timer is set for a shared checkpoint.
    awaits_checkpoint: bool,
}

impl Worker for Housekeeper {
    fn step(&mut self, timed_out: bool) -> Schedule {
        if std::mem::take(&mut self.awaits_checkpoint) && timed_out {
            self.checkpoint();
            return Schedule::Now;
        }
        loop {
            match self.tasks.try_recv() {
                Ok(Task::SharedCheckpoint(done)) => {
                    self.shared.add(done);
                    continue;
                }
                Ok(Task::Checkpoint) => {
                    let requested = &self.context.checkpoint_requested;
                    requested.store(false, Ordering::Release);
                    self.checkpoint();
                }
                Ok(Task::CheckpointIfDue) => {
                    let context = &self.context;
                    context.checkpoint_proposed.store(false, Ordering::Release);
                    if context
                        .wal
                        .needs_checkpoint(context.config.checkpoint_bytes)
                    {
                        self.checkpoint();
                    }
                }
                Ok(Task::Cached(range)) => {
                    let (context, now) = (&self.context, self.context.clock.monotonic());
                    if context.has_lagging_reader.swap(false, Ordering::Relaxed) {
                        self.cached.note_lagging_reader(now);
                    }
                    self.cached.add(range, &context.config, now);
                }
                Ok(Task::Uploaded(range)) => self.cached.evict_unless_recent(range),
                Ok(Task::EmptyDir(removed)) => removed.empty(&*self.context.disk),
                Ok(Task::MarkDamaged(key)) => {
                    let log = self.partitions.read().get(&key).cloned();
                    log.inspect(|log| log.write_damage_marker());
                }
                Ok(Task::Stop) | Err(TryRecvError::Disconnected) => return Schedule::Never,
                Err(TryRecvError::Empty) => return self.run_due(),
            }
            return Schedule::Now;
        }
    }
}

impl Housekeeper {
    /// Runs a shared checkpoint or a step of the eraser or the scrub, if its time has come.
    fn run_due(&mut self) -> Schedule {
        let now = self.context.clock.monotonic();
        let checkpoint = self.shared.delay(now);
        let scrub = self.next_scrub_at.map(|at| at.saturating_sub(now));
        let erasure = self.eraser.next_step_at(&self.context);
        let erasure = erasure.map(|at| at.saturating_sub(now));
        let Some(delay) = [checkpoint, erasure, scrub].into_iter().flatten().min() else {
            return Schedule::WhenWoken;
        };
        let is_checkpoint = checkpoint == Some(delay);
        if !delay.is_zero() {
            self.awaits_checkpoint = is_checkpoint;
            return Schedule::After(delay);
        }
        if is_checkpoint {
            self.checkpoint();
        } else if erasure == Some(delay) {
            self.eraser.step(&self.context, &self.partitions);
        } else {
            let delay = self.scrubber.step(&self.context, &self.partitions);
            self.next_scrub_at = self.context.clock.monotonic().checked_add(delay);
        }
        Schedule::Now
    }

    fn checkpoint(&mut self) {
        let served = self.shared.begin(self.context.clock.monotonic());
        let result = checkpoint::run(
            &self.context,
            &self.partitions,
            &self.stored,
            checkpoint::Layout::Split,
        );
        if let Err(failure) = &result {
            tracing::error!(error = %failure, "a checkpoint failed");
        }
        served.into_iter().for_each(|done| done(result.clone()));
    }
}

/// Starts the worker. Only from then on does the context's queue accept tasks.
pub(super) fn start(
    context: &Arc<Context>,
    partitions: &Partitions,
    stored: &Stored,
) -> io::Result<()> {
    let (sender, tasks) = mpsc::channel();
    let housekeeper = Housekeeper {
        context: Arc::clone(context),
        partitions: Arc::clone(partitions),
        stored: Arc::clone(stored),
        tasks,
        scrubber: Scrubber::default(),
        eraser: Eraser::default(),
        cached: CachedRanges::default(),
        next_scrub_at: Some(context.clock.monotonic()),
        shared: SharedCheckpoints::default(),
        awaits_checkpoint: false,
    };
    let worker =
        context
            .wal
            .start_worker(&*context.workers, "quipu-keeper", Box::new(housekeeper))?;
    let _ = context.tasks.set((sender, worker));
    Ok(())
}
