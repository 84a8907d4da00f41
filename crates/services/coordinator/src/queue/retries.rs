//! Keeps a record that crashes its consumer from using up the attempts of other records.
//!
//! A crash fails all records that the member holds. Records that have failed often are therefore
//! delivered in smaller responses. A record is alone in its response on its last attempt, and its
//! member receives no other failed record meanwhile. Records that have never failed are not held
//! back, because one failure does not harm them.

use super::{
    acquire::{Acquire, Retries},
    group::Group,
    range::{OffsetRange, push_range},
    settings::GroupSettings,
};
use crate::group::MemberId;

/// The number of failures from which responses shrink if the group has no limit.
const SHRINK_AFTER_WITHOUT_LIMIT: u16 = 5;

impl GroupSettings {
    /// Returns whether a record that has failed before gets no further attempt after the next one.
    pub(super) fn is_last_attempt(&self, failures: u16) -> bool {
        let is_last = |max| failures.saturating_add(1) >= max;
        failures > 0 && self.max_failures.is_some_and(is_last)
    }

    /// Returns whether a waiting record must become a dead letter instead of being delivered.
    pub(super) fn is_exhausted(&self, failures: u16) -> bool {
        self.defers_dead_letters && self.max_failures.is_some_and(|max| failures >= max)
    }

    /// Returns the maximum size of a response that contains a record. Like Kafka's, it is halved
    /// with each failure from half of the limit on.
    fn response_size(&self, failures: u16, requested: u32) -> u64 {
        let half = self.max_failures.map(|max| max.div_ceil(2).max(2));
        match failures.checked_sub(half.unwrap_or(SHRINK_AFTER_WITHOUT_LIMIT)) {
            _ if self.is_last_attempt(failures) => 1,
            None => u64::MAX,
            Some(beyond) => u64::from(requested >> beyond.min(30) >> 1).max(1),
        }
    }
}

impl Group {
    pub(super) fn holds_last_attempt(&self, member: &MemberId) -> bool {
        let offset = self.last_attempts.get(member);
        offset.is_some_and(|offset| self.locks.is_held_by(offset, member))
    }

    /// Returns the maximum number of failures of the records that a request may receive.
    pub(super) fn admitted_failures(&self, request: &Acquire<'_>, settings: &GroupSettings) -> u16 {
        match (request.retries, settings.max_failures) {
            _ if settings.keeps_order => u16::MAX,
            (Retries::Together, _) => u16::MAX,
            (Retries::Withheld, _) => 0,
            _ if self.holds_last_attempt(request.member) => 0,
            (Retries::NoLastAttempt, Some(max)) => max.saturating_sub(2),
            (Retries::NoLastAttempt | Retries::Separated, _) => u16::MAX,
        }
    }

    /// Returns the parts of a range of waiting records whose failures are admitted.
    pub(super) fn waiting_where(
        &self,
        range: OffsetRange,
        admits: impl Fn(u16) -> bool,
    ) -> impl Iterator<Item = OffsetRange> {
        let runs = self.waiting.overlapping(range);
        runs.filter_map(move |(run, counts)| admits(counts.failures).then_some(run))
    }

    /// Shortens a response to the size that its records allow. The ranges are in ascending order.
    pub(super) fn shorten(
        &self,
        ranges: Vec<OffsetRange>,
        request: &Acquire<'_>,
        settings: &GroupSettings,
    ) -> Vec<OffsetRange> {
        if request.retries == Retries::Together
            || settings.keeps_order
            || self.waiting.records() == 0
        {
            return ranges;
        }
        let runs = ranges.into_iter().flat_map(|range| {
            let waiting = self.waiting.overlapping(range);
            let waiting = waiting.map(|(run, counts)| (run, counts.failures));
            waiting.chain([(range.starting_at(self.next), 0)])
        });
        let (mut kept, mut count, mut size) = (Vec::new(), 0, u64::MAX);
        for (run, failures) in runs {
            size = size.min(settings.response_size(failures, request.max_records));
            let part = run.take(size.saturating_sub(count));
            count += part.len();
            push_range(&mut kept, part);
            if part.len() < run.len() {
                break;
            }
        }
        kept
    }
}
