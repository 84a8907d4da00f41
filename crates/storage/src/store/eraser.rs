//! Erases deleted records from the files that outlive them: the write-ahead log, and a segment
//! within which its log starts. Without deletions, it sets no timer.

use std::{sync::Arc, time::Duration};

use quipu_model::{Backoff, PartitionKey};

use super::Partitions;
use crate::{
    context::{Context, DeletedHead},
    log::{CompactionError, HeadErasure, HeadStatus},
    wal::Clearing,
};

/// The first look at the clearing of the write-ahead log follows after this time.
const FIRST_POLL: Duration = Duration::from_millis(100);
/// Work that has to wait is tried so many times within `erase_within`.
const ATTEMPTS: u32 = 60;
/// The rate at which a segment is read and written in total.
const BYTES_PER_SECOND: f64 = (64 << 20) as f64;

#[derive(Default)]
pub(super) struct Eraser {
    /// The time of the next look at the write-ahead log, while it is cleared.
    poll_at: Option<Duration>,
    polls: u32,
    rewrite: Option<Rewrite>,
}

struct Rewrite {
    key: PartitionKey,
    head: DeletedHead,
    erasure: HeadErasure,
    step_at: Duration,
}

impl Eraser {
    /// Returns the time of the next step, by the monotonic clock.
    pub(super) fn next_step_at(&self, context: &Context) -> Option<Duration> {
        let due = match &self.rewrite {
            Some(rewrite) => Some(rewrite.step_at),
            None => context.deletions.lock().next_due,
        };
        due.into_iter().chain(self.poll_at).min()
    }

    pub(super) fn step(&mut self, context: &Arc<Context>, partitions: &Partitions) {
        let now = context.clock.monotonic();
        self.clear_wal(context, now);
        match self.rewrite.take() {
            Some(rewrite) if rewrite.step_at > now => self.rewrite = Some(rewrite),
            Some(rewrite) => self.rewrite = rewrite.step(context),
            None => self.rewrite = begin_rewrite(context, partitions, now),
        }
        let deletions = &mut *context.deletions.lock();
        let heads = deletions.heads.values().map(|it| it.due);
        deletions.next_due = heads.chain(deletions.wal_due).min();
    }

    fn clear_wal(&mut self, context: &Context, now: Duration) {
        let due = context.deletions.lock().wal_due.take_if(|it| *it <= now);
        // A deleted record can still be queued. The store reports its own failure.
        if due.is_some() && context.flush().is_ok() {
            context.wal.begin_clearing();
            (self.poll_at, self.polls) = (Some(now), 0);
            // The files of deleted segments stay until a checkpoint, too.
            context.share_checkpoint(Box::new(drop));
        }
        if self.poll_at.take_if(|it| *it <= now).is_none() {
            return;
        }
        match context.wal.advance_clearing() {
            Clearing::Done => return,
            Clearing::Checkpoint => context.share_checkpoint(Box::new(drop)),
            Clearing::Workers => {}
        }
        self.polls += 1;
        let backoff = Backoff::new(FIRST_POLL, retry_delay(context));
        self.poll_at = Some(now + backoff.after(self.polls));
    }
}

fn begin_rewrite(context: &Context, partitions: &Partitions, now: Duration) -> Option<Rewrite> {
    loop {
        let (key, head) = {
            let heads = &mut context.deletions.lock().heads;
            heads.extract_if(.., |_, it| it.due <= now).next()?
        };
        let log = partitions.read().get(&key).cloned();
        match log.map_or(HeadStatus::Clean, |it| it.begin_head_erasure()) {
            HeadStatus::Clean => {}
            HeadStatus::Waits => retry(context, key, head),
            HeadStatus::Ready(erasure) => {
                return Some(Rewrite {
                    key,
                    head,
                    erasure: *erasure,
                    step_at: now,
                });
            }
        }
    }
}

impl Rewrite {
    fn step(mut self, context: &Context) -> Option<Self> {
        match self.erasure.step() {
            Ok(progress) if progress.is_done => None,
            Ok(progress) => {
                let bytes = (progress.read_bytes + progress.written_bytes) as f64;
                let seconds = bytes / BYTES_PER_SECOND * context.disk.slowdown();
                self.step_at = context.clock.monotonic() + Duration::from_secs_f64(seconds);
                Some(self)
            }
            Err(error) => {
                if !matches!(error, CompactionError::Changed) {
                    tracing::warn!(topic_id = %self.key.topic, partition = %self.key.partition, %error, "could not erase deleted records from their segment: retrying");
                }
                retry(context, self.key, self.head);
                None
            }
        }
    }
}

fn retry(context: &Context, key: PartitionKey, head: DeletedHead) {
    let due = context.clock.monotonic() + retry_delay(context);
    let heads = &mut context.deletions.lock().heads;
    if heads.get(&key).is_none_or(|it| it.base == head.base) {
        heads.insert(key, DeletedHead { due, ..head });
    }
}

fn retry_delay(context: &Context) -> Duration {
    (context.config.erase_within / ATTEMPTS).max(Duration::from_millis(1))
}
