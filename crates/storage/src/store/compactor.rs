//! The worker that compacts partitions, at a limited rate.
//!
//! The pass of a large partition takes hours. Much smaller partitions therefore start their passes
//! beside it, and all passes take steps in turn.

use std::{
    collections::{BTreeSet, VecDeque},
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use quipu_model::PartitionKey;

use super::Partitions;
use crate::{
    PartitionLog,
    context::{Context, StoppableWorker},
    io::{Schedule, Worker},
    log::{CompactionError, CompactionPass, CompactionPlan},
};

/// The interval at which the worker checks the partitions, unless a log wakes it earlier.
const POLL_INTERVAL: Duration = Duration::from_secs(15);

/// The delay after a failed pass.
const FAILURE_BACKOFF: Duration = Duration::from_secs(60);

/// A further pass has at most this part of the bytes of each running one, and of its memory.
const SMALLER_BY: u64 = 4;

struct RunningPass {
    pass: CompactionPass,
    log_bytes: u64,
    memory_bytes: usize,
}

struct Compactor {
    context: Arc<Context>,
    partitions: Partitions,
    is_stopped: Arc<AtomicBool>,
    /// The first one takes the next step.
    passes: VecDeque<RunningPass>,
    /// The time of the next search for a partition while a pass is running.
    search_at: Duration,
    /// The partition whose last pass failed. The next pass prefers other partitions.
    failed: Option<PartitionKey>,
}

/// Starts the worker.
pub(super) fn start(context: &Arc<Context>, partitions: &Partitions) -> io::Result<()> {
    let is_stopped = Arc::<AtomicBool>::default();
    let compactor = Compactor {
        context: Arc::clone(context),
        partitions: Arc::clone(partitions),
        is_stopped: Arc::clone(&is_stopped),
        passes: VecDeque::new(),
        search_at: Duration::ZERO,
        failed: None,
    };
    let worker =
        context
            .wal
            .start_worker(&*context.workers, "quipu-compactor", Box::new(compactor))?;
    let _ = context
        .compactor
        .set(StoppableWorker { worker, is_stopped });
    Ok(())
}

impl Worker for Compactor {
    fn is_low_priority(&self) -> bool {
        true
    }

    fn step(&mut self, _timed_out: bool) -> Schedule {
        if self.is_stopped.load(Ordering::Acquire) {
            return Schedule::Never;
        }
        let max_bytes_per_second = self.context.compaction_rate.load(Ordering::Relaxed);
        if max_bytes_per_second == 0 {
            return Schedule::WhenWoken;
        }
        let now = self.context.clock.monotonic();
        if self.passes.is_empty() || now >= self.search_at {
            self.search_at = now + POLL_INTERVAL;
            self.start_next_pass();
        }
        let Some(mut running) = self.passes.pop_front() else {
            return Schedule::After(POLL_INTERVAL);
        };
        let metrics = &self.context.metrics.compaction;
        let partition = running.pass.log().key();
        match running.pass.step() {
            Ok(progress) => {
                metrics.read_bytes.inc_by(progress.read_bytes);
                metrics.written_bytes.inc_by(progress.written_bytes);
                if progress.is_done {
                    metrics.passes.inc();
                    self.context.failing_compactions.lock().remove(&partition);
                    self.search_at = now;
                } else {
                    self.passes.push_back(running);
                }
                let bytes = progress.read_bytes + progress.written_bytes;
                let seconds = bytes as f64 / max_bytes_per_second as f64;
                let delay = Duration::from_secs_f64(seconds * self.context.disk.slowdown());
                // At an unlimited rate, continue immediately instead of starting a timer.
                if delay < Duration::from_micros(1) {
                    return Schedule::Now;
                }
                Schedule::After(delay)
            }
            Err(CompactionError::Changed) => Schedule::Now,
            Err(error) => {
                tracing::warn!(topic_id = %partition.topic, partition = %partition.partition, %error, "a compaction failed");
                let mut failing = self.context.failing_compactions.lock();
                failing.entry(partition).or_insert((now, String::new())).1 = error.to_string();
                metrics.failures.inc();
                self.failed = Some(partition);
                self.search_at = now + FAILURE_BACKOFF;
                match self.passes.is_empty() {
                    true => Schedule::After(FAILURE_BACKOFF),
                    false => Schedule::Now,
                }
            }
        }
    }
}

impl Compactor {
    /// Starts a pass for the partition with the largest dirty ratio, among those that may begin.
    fn start_next_pass(&mut self) {
        // With a clock that is ahead, compaction would remove tombstones and recent records too
        // early.
        let Some(now) = self.context.clock.confirmed() else {
            return;
        };
        let smallest = self.passes.iter().min_by_key(|it| it.memory_bytes);
        let (max_log_bytes, memory_bytes) = match smallest {
            Some(it) => (
                it.log_bytes / SMALLER_BY,
                it.memory_bytes / SMALLER_BY as usize,
            ),
            None => (u64::MAX, self.context.config.compaction_memory_bytes),
        };
        let compacted = self.context.compacted.lock().clone();
        let logs = compacted
            .iter()
            .filter_map(|key| self.partitions.read().get(key).cloned());
        let (mut dirtiest, mut is_unsealed) = (0.0_f64, false);
        let mut next: Option<(f64, Arc<PartitionLog>, CompactionPlan)> = None;
        let failed = self.failed.take();
        let mut due = BTreeSet::from_iter(self.passes.iter().map(|it| it.pass.log().key()));
        for log in logs {
            let mut status = log.compaction_status(now);
            dirtiest = dirtiest.max(status.dirty_ratio);
            if failed == Some(log.key()) {
                status.dirty_ratio = -1.0;
            }
            is_unsealed |= status.is_unsealed;
            due.extend(status.plan.is_some().then(|| log.key()));
            if let Some(plan) = status.plan
                && plan.bytes() < max_log_bytes
                && next
                    .as_ref()
                    .is_none_or(|(ratio, ..)| status.dirty_ratio > *ratio)
            {
                next = Some((status.dirty_ratio, log, plan));
            }
        }
        let failing = &self.context.failing_compactions;
        failing.lock().retain(|key, _| due.contains(key));
        self.context.metrics.compaction.dirty_ratio.set(dirtiest);
        if is_unsealed {
            self.context.share_checkpoint(Box::new(drop));
        }
        if let Some((_, log, plan)) = next
            && let Some(turn) = log.take_turn()
        {
            self.passes.push_back(RunningPass {
                log_bytes: plan.bytes(),
                memory_bytes,
                pass: CompactionPass::begin(turn, plan, memory_bytes),
            });
        }
    }
}
