//! Decides when a partition refuses records, because one of its groups is full.

use quipu_model::{Offset, OffsetGaps};

use super::{
    coordinator::{Effects, QueueCoordinator, QueueNotification},
    full::{FullAt, Lack},
    group::Group,
    message_ids::MessageIds,
    settings::{GroupSettings, Overflow},
};

impl Group {
    fn full_by_length(&self, settings: &GroupSettings, gaps: &OffsetGaps) -> Option<Offset> {
        let max = settings.max_length;
        let max = max.filter(|_| settings.overflow == Overflow::Reject)?;
        let length = self.tracked_records() - self.dead.records();
        Some(gaps.after(self.next, max.saturating_sub(length)))
    }

    fn full_by_memory(&self, settings: &GroupSettings, gaps: &OffsetGaps) -> Option<Offset> {
        if settings.scans && !self.account.takes_records() {
            return Some(Offset::ZERO);
        }
        // Producers can outrun the scans. A group that begins behind them must not stop them.
        let ids = (self.account.room_to_scan() / MessageIds::BYTES) as u64;
        (self.has_caught_up && !self.ids.is_empty()).then(|| gaps.after(self.next, ids))
    }
}

impl QueueCoordinator {
    /// Returns the limit that was reported last.
    pub fn full_at(&self) -> Option<&FullAt> {
        self.full_at.as_ref()
    }

    /// Reports the limit of the partition if it has changed.
    pub(super) fn report_full_at(&mut self, effects: &mut Effects) {
        let limits = self.groups.iter().flat_map(|(id, group)| {
            let settings = self.settings.of(id);
            [
                group
                    .full_by_length(settings, &self.gaps)
                    .map(|it| (it, id, Lack::Length)),
                group
                    .full_by_memory(settings, &self.gaps)
                    .map(|it| (it, id, Lack::Memory)),
            ]
        });
        let full_at = limits.flatten().min().map(|(offset, group, lack)| FullAt {
            offset,
            group: group.clone(),
            lack,
        });
        if full_at != self.full_at {
            self.full_at.clone_from(&full_at);
            let notification = QueueNotification::FullAt(full_at);
            effects.notifications.push(notification);
        }
    }
}
