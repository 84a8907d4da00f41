//! The worker that compacts one partition at a time, at a limited rate.

use std::{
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
    context::{CompactorHandle, Context},
    io::{Schedule, Worker},
    log::{CompactionError, CompactionPass, CompactionPlan},
};

/// The interval at which the worker checks the partitions, unless a log wakes it earlier.
const POLL_INTERVAL: Duration = Duration::from_secs(15);

/// The delay after a failed pass.
const FAILURE_BACKOFF: Duration = Duration::from_secs(60);

struct Compactor {
    context: Arc<Context>,
    partitions: Partitions,
    is_stopped: Arc<AtomicBool>,
    pass: Option<CompactionPass>,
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
        pass: None,
        failed: None,
    };
    let worker =
        context
            .wal
            .start_worker(&*context.workers, "quipu-compactor", Box::new(compactor))?;
    let _ = context
        .compactor
        .set(CompactorHandle { worker, is_stopped });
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
        let Some(pass) = &mut self.pass else {
            return self.start_next_pass();
        };
        let metrics = &self.context.metrics.compaction;
        match pass.step() {
            Ok(progress) => {
                metrics.read_bytes.inc_by(progress.read_bytes);
                metrics.written_bytes.inc_by(progress.written_bytes);
                if progress.is_done {
                    metrics.passes.inc();
                    self.pass = None;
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
            Err(error) => {
                let partition = pass.log().key();
                self.pass = None;
                match error {
                    CompactionError::Changed => return Schedule::Now,
                    error => {
                        tracing::warn!(topic_id = %partition.topic, partition = %partition.partition, %error, "a compaction failed")
                    }
                }
                metrics.failures.inc();
                self.failed = Some(partition);
                Schedule::After(FAILURE_BACKOFF)
            }
        }
    }
}

impl Compactor {
    /// Starts a pass for the partition with the largest dirty ratio.
    fn start_next_pass(&mut self) -> Schedule {
        // With a clock that is ahead, compaction would remove tombstones and recent records too
        // early.
        let Some(now) = self.context.clock.confirmed() else {
            return Schedule::After(POLL_INTERVAL);
        };
        let compacted = self.context.compacted.lock().clone();
        let logs = compacted
            .iter()
            .filter_map(|key| self.partitions.read().get(key).cloned());
        let (mut dirtiest, mut is_unsealed) = (0.0_f64, false);
        let mut next: Option<(f64, Arc<PartitionLog>, CompactionPlan)> = None;
        let failed = self.failed.take();
        for log in logs {
            let mut status = log.compaction_status(now);
            dirtiest = dirtiest.max(status.dirty_ratio);
            if failed == Some(log.key()) {
                status.dirty_ratio = -1.0;
            }
            is_unsealed |= status.is_unsealed;
            if let Some(plan) = status.plan
                && next
                    .as_ref()
                    .is_none_or(|(ratio, ..)| status.dirty_ratio > *ratio)
            {
                next = Some((status.dirty_ratio, log, plan));
            }
        }
        self.context.metrics.compaction.dirty_ratio.set(dirtiest);
        if is_unsealed {
            self.context.share_checkpoint(Box::new(drop));
        }
        match next {
            Some((_, log, plan)) => {
                let memory_bytes = self.context.config.compaction_memory_bytes;
                let turn = log.take_turn();
                self.pass = turn.map(|turn| CompactionPass::begin(turn, plan, memory_bytes));
                Schedule::Now
            }
            None => Schedule::After(POLL_INTERVAL),
        }
    }
}
