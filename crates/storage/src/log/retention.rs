//! Closes segments by age, and finds those that retention may delete.

use quipu_model::{Offset, TimestampMs};

use super::{AppendError, Inner, PartitionLog, core::ClosedSegment, types::RetentionPolicy};

impl PartitionLog {
    /// Returns the offset up to which the policy allows records to be deleted. This is always the
    /// end of a closed segment, and never beyond the [last stable offset](Self::set_committed).
    /// Returns `None` if all segments must be retained.
    pub fn retention_point(&self, policy: RetentionPolicy, now: TimestampMs) -> Option<Offset> {
        let inner = self.inner.lock();
        let unstable = inner.core.producers.unstable();
        inner.retention_point(policy, now, |end| unstable.any_below(end))
    }

    /// Returns the first offset of the local segment that has an offset.
    pub fn segment_start(&self, offset: Offset) -> Option<Offset> {
        self.inner.lock().core.segment_at(offset).map(|it| it.base)
    }

    /// Returns `false` if neither [`Self::roll_if_due`] nor [`Self::retention_point`] would have a
    /// result. Does not block.
    pub fn may_need_retention(&self, policy: RetentionPolicy, now: TimestampMs) -> bool {
        self.inner.try_lock().is_none_or(|inner| {
            inner.is_roll_due(now)
                || inner.core.lacks_close_time()
                || inner.retention_point(policy, now, |_| false).is_some()
        })
    }

    /// Closes the active segment if it is old enough (`segment.ms`, `retention.ms`,
    /// `max.compaction.lag.ms`) or if it reaches a retention limit by itself. Retention and
    /// compaction can then process its records, even if no new records arrive. Blocks.
    ///
    /// # Errors
    /// Returns an error if the partition or the store has failed.
    pub fn roll_if_due(&self, now: TimestampMs) -> Result<(), AppendError> {
        self.check_undamaged()?;
        self.inner.lock().note_close(self.context.clock.now());
        self.close_active_if(|inner| inner.is_roll_due(now))
    }

    /// Closes the active segment if `is_due` says so. If the disk has no space for the reserved
    /// bytes in the next segment, the active segment stays open. Blocks.
    pub(super) fn close_active_if(
        &self,
        is_due: impl Fn(&Inner) -> bool,
    ) -> Result<(), AppendError> {
        // The check comes first, because an append must wait for `files` to start a segment.
        let inner = self.inner.lock();
        inner.check_writable()?;
        if !is_due(&inner) {
            return Ok(());
        }
        drop(inner);
        let files = self.lock_files()?;
        let Some(mut inner) = self
            .lock_with_next_space(&files, 0)?
            .filter(|it| is_due(it))
        else {
            return Ok(());
        };
        inner.core.close_active();
        inner.note_close(self.context.clock.now());
        Ok(())
    }
}

impl Inner {
    /// Lets the last segment count as closed at `now`, unless it is open or has such a time.
    fn note_close(&mut self, now: TimestampMs) {
        if self.core.lacks_close_time() {
            self.core.recollection.closed_at = Some(now);
            self.is_captured = false;
        }
    }

    fn retention_point(
        &self,
        policy: RetentionPolicy,
        now: TimestampMs,
        is_unstable: impl Fn(Offset) -> bool,
    ) -> Option<Offset> {
        let mut bytes = self.core.size_bytes();
        let (mut point, is_past_objects) = self.core.evicted_retention_point(policy, now);
        if !is_past_objects {
            return point;
        }
        for (at, ClosedSegment { segment, .. }) in self.core.closed.iter().enumerate() {
            let age_ms = now
                .get()
                .saturating_sub(self.core.max_timestamp_ms(at, now));
            let too_old = policy
                .max_age_ms
                .is_some_and(|most| age_ms > 0 && age_ms as u64 > most);
            let too_large = policy
                .max_bytes
                .is_some_and(|most| bytes - segment.len() >= most);
            let too_many = policy
                .max_records
                .is_some_and(|most| self.core.end_offset.since(segment.next_offset()) >= most);
            if !(too_old || too_large || too_many) || is_unstable(segment.next_offset()) {
                break;
            }
            bytes -= segment.len();
            point = Some(segment.next_offset());
        }
        point
    }

    fn is_roll_due(&self, now: TimestampMs) -> bool {
        let is_old = self.core.active.as_ref().is_some_and(|active| {
            let age_ms = now.get().saturating_sub(active.segment.created.get());
            age_ms > 0 && age_ms as u64 >= self.core.segment_lifetime_ms()
        });
        is_old || self.core.active_exceeds_retention()
    }
}
