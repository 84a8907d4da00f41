//! The selection of segments for compaction, and the decision when it is due.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use quipu_model::{LogId, Offset, RaftIndex, TimestampMs, TopicConfig};

use crate::log::{
    PartitionLog,
    core::{ClosedSegment, LogCore},
    segment::Segment,
};

/// A copy has ended if it takes no step for this time. Its leader resumes it every ten seconds.
const COPY_TIMEOUT: Duration = Duration::from_secs(30);

/// The time for which passes must fail before that counts as a problem. A disk can be full briefly.
const STALL_TIME: Duration = Duration::from_secs(10 * 60);

/// The task of a compaction pass.
#[derive(Debug)]
pub(crate) struct CompactionPlan {
    /// All segments that can be compacted, oldest first.
    pub(super) segments: Vec<Arc<Segment>>,
    /// The offset up to which the log was already compacted.
    pub(super) first_dirty_offset: Offset,
    /// The log's install count when the plan was made. If another replica's log has been installed
    /// since, the plan is invalid.
    pub(super) install_count: u64,
    pub(super) now: TimestampMs,
    pub(super) config: TopicConfig,
}

impl CompactionPlan {
    pub(crate) fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.len()).sum()
    }
}

/// The compaction state of a partition.
#[derive(Debug, Default)]
pub(crate) struct CompactionStatus {
    /// The proportion of the compactable bytes that was not compacted yet.
    pub(crate) dirty_ratio: f64,
    /// The plan, if compaction is due.
    pub(crate) plan: Option<CompactionPlan>,
    /// Whether compaction would be due if the segments were sealed.
    pub(crate) is_unsealed: bool,
}

/// The segments that can be compacted, and whether compaction is due.
struct CompactableRange {
    /// The number of closed segments.
    segments: usize,
    dirty_ratio: f64,
    is_due: bool,
}

impl PartitionLog {
    /// Keeps the segments unchanged for the next steps of a copy from or to this log. The copy of a
    /// segment that compaction rewrites would start again.
    pub fn hold_compaction(&self) {
        let until = self.context.clock.monotonic() + COPY_TIMEOUT;
        self.compaction_held_until
            .store(until.as_millis() as u64, Relaxed);
    }

    pub(super) fn is_compaction_held(&self) -> bool {
        let until = Duration::from_millis(self.compaction_held_until.load(Relaxed));
        self.context.clock.monotonic() < until
    }

    /// Returns the last cause if each pass of the last ten minutes has failed.
    pub fn compaction_stall(&self) -> Option<String> {
        let failing = self.context.failing_compactions.lock();
        let (since, cause) = failing.get(&self.key)?;
        (self.context.clock.monotonic() >= *since + STALL_TIME).then(|| cause.clone())
    }

    /// Returns the compaction state of the partition.
    pub(crate) fn compaction_status(&self, now: TimestampMs) -> CompactionStatus {
        let inner = self.inner.lock();
        let core = &inner.core;
        if !core.config.cleanup.compact || self.damage().is_some() || inner.stop_reason.is_some() {
            return CompactionStatus::default();
        }
        let purged = core.last_purged.map(|id| id.index);
        let purgeable = core.compactable_range(now, |_, last| Some(last) <= purged);
        let sealed = core.compactable_range(now, |segment, last| {
            segment.is_sealed() && Some(last) <= purged
        });
        let may_begin =
            sealed.is_due && !self.is_compaction_held() && !self.is_turn_taken.load(Relaxed);
        let plan = may_begin.then(|| CompactionPlan {
            segments: core.closed[..sealed.segments]
                .iter()
                .map(|closed| Arc::clone(&closed.segment))
                .collect(),
            first_dirty_offset: core.compacted_to,
            install_count: core.install_count,
            now,
            config: TopicConfig {
                delete_retention_ms: core.delete_retention_ms(),
                ..core.config.clone()
            },
        });
        CompactionStatus {
            dirty_ratio: sealed.dirty_ratio,
            is_unsealed: purgeable.is_due && !sealed.is_due,
            plan,
        }
    }

    /// Returns the entry up to which the Raft log must be purged before compaction can continue,
    /// and the offset after it. The entry is applied, and all records up to it are below
    /// `committed`. Returns `None` if compaction needs no purge or is not due.
    ///
    /// The membership at that entry must be durable before the entry is purged.
    pub fn compaction_purge_point(
        &self,
        committed: Offset,
        now: TimestampMs,
    ) -> Option<(LogId, Offset)> {
        self.set_committed(committed);
        let inner = self.inner.lock();
        let core = &inner.core;
        if !core.config.cleanup.compact {
            return None;
        }
        let applied = inner.applied.0?.index;
        let compactable_range = core.compactable_range(now, |segment, last| {
            segment.next_offset() <= committed && last <= applied
        });
        let (_, last) = core.closed_with_last_index(compactable_range.segments.checked_sub(1)?)?;
        let purged = core.last_purged.map(|id| id.index);
        if !compactable_range.is_due || Some(last) <= purged {
            return None;
        }
        let term = core.raft.term_of(last)?;
        let id = LogId { term, index: last };
        Some((
            id,
            core.closed
                .get(compactable_range.segments - 1)?
                .segment
                .next_offset(),
        ))
    }
}

impl LogCore {
    /// Returns a closed segment, and the last Raft index before the next segment.
    pub(super) fn closed_with_last_index(&self, at: usize) -> Option<(&ClosedSegment, RaftIndex)> {
        let closed = self.closed.get(at)?;
        let next = match self.closed.get(at + 1) {
            Some(next) => Some(&next.segment),
            None => self.active.as_ref().map(|active| &active.segment),
        };
        let last = match next {
            Some(next) => RaftIndex::new(next.first_index.get().checked_sub(1)?),
            None => self.last?.index,
        };
        Some((closed, last))
    }

    /// Returns the range of stable segments that are old enough and for which `may` returns true.
    fn compactable_range(
        &self,
        now: TimestampMs,
        may: impl Fn(&Segment, RaftIndex) -> bool,
    ) -> CompactableRange {
        let age_ms = |since: i64| u64::try_from(now.get().saturating_sub(since)).unwrap_or(0);
        let config = &self.config;
        let (mut clean, mut dirty, mut segments) = (0, 0, 0);
        let mut is_overdue = false;
        while let Some((ClosedSegment { segment, .. }, last)) =
            self.closed_with_last_index(segments)
        {
            let young = age_ms(self.max_timestamp_ms(segments, now)) < config.min_compaction_lag_ms;
            let is_unstable = self.producers.unstable().any_below(segment.next_offset());
            if young
                || is_unstable
                || self.awaits_upload(segment)
                || segment.is_newly_truncated()
                || !may(segment, last)
            {
                break;
            }
            if segment.next_offset() > self.compacted_to {
                dirty += segment.len();
                is_overdue |= age_ms(segment.created.get()) >= config.max_compaction_lag_ms;
            } else {
                clean += segment.len();
            }
            is_overdue |= segment.compacted().is_some_and(|compacted| {
                compacted.tombstones > 0 && age_ms(compacted.at.get()) >= self.delete_retention_ms()
            });
            segments += 1;
        }
        let dirty_ratio = match dirty {
            0 => 0.0,
            dirty => dirty as f64 / (clean + dirty) as f64,
        };
        let is_dirty = dirty > 0 && dirty_ratio >= config.min_cleanable_dirty_ratio.as_f64();
        CompactableRange {
            segments,
            dirty_ratio,
            is_due: is_dirty || is_overdue,
        }
    }
}
