//! Drives a state machine as the runtime does, with a clock and a log in memory.

use std::{sync::Arc, time::Duration};

use quipu_model::Offset;

use crate::{
    Now, StateMachine, StoredRecord,
    group::{GroupId, MemberId},
    queue::{
        AcknowledgeKind, Acknowledgement, Acquire, AcquireMode, Effects, GroupSettings,
        OffsetRange, QueueCoordinator, QueueError, QueueLimits, QueueNotification, QueueRecord,
        QueueSettings, QueueView, ReadRange, Retries, SessionEnd,
    },
};

type StoredBytes = (Vec<u8>, Option<Vec<u8>>);

pub(super) fn group() -> GroupId {
    GroupId::new("orders").unwrap()
}

pub(super) fn member(name: &str) -> MemberId {
    MemberId::new(name).unwrap()
}

pub(super) fn range(first: u64, end: u64) -> OffsetRange {
    OffsetRange::new(Offset::new(first), Offset::new(end))
}

pub(super) struct Harness {
    pub(super) queues: QueueCoordinator,
    pub(super) log: Vec<StoredBytes>,
    pub(super) elapsed: Duration,
    pub(super) notifications: Vec<QueueNotification>,
    pub(super) retries: Retries,
    /// The offset of the first record in `log`.
    log_start: u64,
    settings: Arc<QueueSettings>,
    adjust: fn(&mut QueueCoordinator),
}

impl Harness {
    /// The high watermark of all tests that do not say otherwise.
    const HIGH_WATERMARK: u64 = 1_000_000;

    pub(super) fn new(settings: GroupSettings) -> Self {
        Self::adjusted(settings, |_| {})
    }

    /// Creates a harness that adjusts each new state machine.
    pub(super) fn adjusted(settings: GroupSettings, adjust: fn(&mut QueueCoordinator)) -> Self {
        let settings = Arc::new(QueueSettings {
            default: settings,
            ..QueueSettings::default()
        });
        let mut queues = QueueCoordinator::new(QueueLimits::default(), Arc::clone(&settings));
        adjust(&mut queues);
        Self {
            queues,
            log: Vec::new(),
            elapsed: Duration::from_secs(1_000),
            notifications: Vec::new(),
            retries: Retries::Separated,
            log_start: 0,
            settings,
            adjust,
        }
    }

    /// Creates a harness with a group that begins at offset 0.
    pub(super) fn with_group(settings: GroupSettings) -> Self {
        let mut harness = Self::new(settings);
        harness.create(&group(), 0);
        harness
    }

    pub(super) fn create(&mut self, group: &GroupId, start: u64) {
        let created =
            self.event(|queues, now, fx| queues.create(now, group, Offset::new(start), fx));
        created.unwrap();
    }

    pub(super) fn now(&self) -> Now {
        Now::at(self.elapsed)
    }

    /// Applies an event and commits its records.
    pub(super) fn event<T>(
        &mut self,
        event: impl FnOnce(&mut QueueCoordinator, Now, &mut Effects) -> T,
    ) -> T {
        let (now, mut effects) = (self.now(), Effects::default());
        let result = event(&mut self.queues, now, &mut effects);
        self.log
            .extend(effects.records.iter().map(StoredRecord::encode));
        for notification in effects.notifications {
            match notification {
                QueueNotification::SnapshotDue => {
                    let log_end = Offset::new(self.log_start + self.log.len() as u64);
                    self.queues.begin_snapshot(log_end);
                }
                QueueNotification::Superseded(offset) => {
                    let superseded = offset.get() - self.log_start;
                    self.log.drain(..superseded as usize);
                    self.log_start = offset.get();
                }
                _ => {}
            }
            self.notifications.push(notification);
        }
        result
    }

    /// Replaces the state machine by one that replays the log.
    pub(super) fn restart(&mut self) {
        let settings = Arc::clone(&self.settings);
        self.queues = QueueCoordinator::new(QueueLimits::default(), settings);
        (self.adjust)(&mut self.queues);
        for (key, value) in &self.log {
            let record = QueueRecord::decode(Some(key), value.as_deref()).unwrap();
            self.queues.replay(record.unwrap());
        }
        self.event(|queues, now, effects| queues.on_loaded(now, Arc::default(), effects));
    }

    /// Lets time pass and processes the timeouts.
    pub(super) fn advance(&mut self, time: Duration) {
        self.elapsed += time;
        while self
            .queues
            .next_deadline()
            .is_some_and(|due| due <= self.elapsed)
        {
            self.event(|queues, now, effects| queues.tick(now, effects));
        }
    }

    /// Acquires records from a log without gaps whose batches have ten records. Returns the first
    /// offset, the end and the number of deliveries of each range.
    pub(super) fn acquire(&mut self, member: &MemberId, max_records: u32) -> Vec<(u64, u64, u16)> {
        self.acquire_in(member, max_records, AcquireMode::Strict)
    }

    pub(super) fn acquire_in(
        &mut self,
        member: &MemberId,
        max_records: u32,
        mode: AcquireMode,
    ) -> Vec<(u64, u64, u16)> {
        let read: Vec<_> = self
            .deliverable(member, max_records)
            .into_iter()
            .map(|(first, end)| {
                let batches = (first / 10..end.div_ceil(10)).map(|i| range(10 * i, 10 * i + 10));
                ReadRange {
                    range: range(first / 10 * 10, end.next_multiple_of(10)),
                    batches: batches.collect(),
                }
            })
            .collect();
        self.acquire_read(member, max_records, mode, &read)
    }

    pub(super) fn acquire_read(
        &mut self,
        member: &MemberId,
        max_records: u32,
        mode: AcquireMode,
        read: &[ReadRange],
    ) -> Vec<(u64, u64, u16)> {
        let request = Acquire {
            retries: self.retries,
            lock_duration: None,
            member,
            max_records,
            mode,
            read,
        };
        let acquired = self.event(|queues, now, fx| queues.acquire(now, &group(), &request, fx));
        let acquired = acquired.unwrap().into_iter();
        let plain = acquired.map(|it| (it.range.first.get(), it.range.end.get(), it.deliveries));
        plain.collect()
    }

    pub(super) fn deliverable(&mut self, member: &MemberId, max_records: u32) -> Vec<(u64, u64)> {
        let end = Offset::new(Self::HIGH_WATERMARK);
        let ranges = self.wanted(&group(), member, max_records, end).into_iter();
        ranges.map(|it| (it.first.get(), it.end.get())).collect()
    }

    pub(super) fn wanted(
        &mut self,
        group: &GroupId,
        member: &MemberId,
        max_records: u32,
        end: Offset,
    ) -> Vec<OffsetRange> {
        let request = Acquire {
            retries: self.retries,
            member,
            max_records,
            mode: AcquireMode::Strict,
            lock_duration: None,
            read: &[],
        };
        loop {
            let wanted =
                self.event(|queues, now, fx| queues.deliverable(now, group, &request, end, fx));
            if let Some(wanted) = wanted.unwrap() {
                return wanted;
            }
        }
    }

    /// Acknowledges ranges, each given by its first offset, its end and the kind.
    pub(super) fn acknowledge(
        &mut self,
        member: &MemberId,
        ranges: &[(u64, u64, AcknowledgeKind)],
    ) -> Result<(), QueueError> {
        let acknowledgements = ranges.iter().map(|(first, end, kind)| Acknowledgement {
            range: range(*first, *end),
            kind: *kind,
        });
        let acknowledgements: Vec<_> = acknowledgements.collect();
        self.event(|queues, now, effects| {
            queues.acknowledge(now, &group(), member, &acknowledgements, effects)
        })
    }

    pub(super) fn end_session(&mut self, member: &MemberId, end: SessionEnd) {
        self.event(|queues, now, effects| {
            queues.end_session(now, &group(), member, end, effects);
        });
    }

    pub(super) fn view(&self) -> QueueView {
        self.queues.describe(&group()).unwrap()
    }

    pub(super) fn start(&self) -> u64 {
        self.view().start.get()
    }

    /// Returns whether waiting members were notified to retry since the last call.
    pub(super) fn woke(&mut self) -> bool {
        let available = QueueNotification::Available(group());
        std::mem::take(&mut self.notifications).contains(&available)
    }
}
