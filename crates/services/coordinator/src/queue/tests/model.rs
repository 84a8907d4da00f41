//! Compares the state machine with a model that has one entry for each record. Random events and
//! crashes check that
//!
//! - each record is finished in the end (kept),
//! - no two members hold a record at the same time, not even after a crash (held),
//! - a finished record is not delivered again (settled),
//! - the deliveries of a record are numbered without a gap (counted),
//! - the state needs little memory (bounded).

use std::{collections::BTreeMap, time::Duration};

use quipu_model::Offset;
use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::IndexedRandom};

use super::harness::{Harness, member, range};
use crate::{
    group::{GroupId, MemberId},
    queue::{
        AcknowledgeKind, Acknowledgement, Acquire, AcquireMode, Effects, GroupSettings,
        OffsetRange, PendingState, ReadRange, Retries, SessionEnd,
    },
};

const MEMBERS: [&str; 3] = ["a", "b", "c"];
const GROUPS: [&str; 2] = ["first", "second"];
const TENTH: Duration = Duration::from_millis(100);

fn settings() -> GroupSettings {
    GroupSettings {
        lock_duration: 30 * TENTH,
        max_failures: Some(3),
        max_locks: 20,
        max_member_locks: 12,
        ..GroupSettings::default()
    }
}

/// A log whose batches can have gaps between them.
#[derive(Default)]
struct Log {
    start: u64,
    end: u64,
    batches: Vec<OffsetRange>,
}

impl Log {
    /// Reads whole batches, as a broker does.
    fn read(&self, wanted: OffsetRange) -> ReadRange {
        let batches = self.batches.iter().copied();
        let overlaps = |it: &OffsetRange| it.first < wanted.end && wanted.first < it.end;
        let batches: Vec<_> = batches.filter(overlaps).collect();
        let first = batches
            .first()
            .map_or(wanted.first, |it| it.first.min(wanted.first));
        let end = batches
            .last()
            .map_or(wanted.end, |it| it.end.max(wanted.end));
        let range = OffsetRange::new(first, end);
        ReadRange { range, batches }
    }
}

/// What a group knows about a record that was delivered.
#[derive(Clone, Debug, Default, PartialEq)]
struct Record {
    deliveries: u16,
    failures: u16,
    /// The member that holds the record, and until when.
    holder: Option<(MemberId, Duration)>,
    finished: bool,
}

#[derive(Default)]
struct ModelGroup {
    first: u64,
    next: u64,
    records: BTreeMap<u64, Record>,
}

impl ModelGroup {
    fn beginning_at(start: u64) -> Self {
        Self {
            first: start,
            next: start,
            ..Self::default()
        }
    }

    fn unfinished(&self) -> impl Iterator<Item = (u64, &Record)> {
        let unfinished = self.records.iter().filter(|(_, record)| !record.finished);
        unfinished.map(|(offset, record)| (*offset, record))
    }

    fn start(&self) -> u64 {
        self.unfinished()
            .next()
            .map_or(self.next, |(offset, _)| offset)
    }

    fn locked(&self) -> usize {
        self.unfinished()
            .filter(|(_, it)| it.holder.is_some())
            .count()
    }

    fn held_by(&self, member: &MemberId) -> Vec<u64> {
        let held = |record: &Record| record.holder.as_ref().is_some_and(|(it, _)| it == member);
        let offsets = self.unfinished().filter(|(_, record)| held(record));
        offsets.map(|(offset, _)| offset).collect()
    }

    fn acquire(&mut self, now: Duration, request: &Acquire<'_>) -> Vec<(u64, u16)> {
        let settings = settings();
        let returned = self.unfinished().count() - self.locked();
        let allows_new = returned < settings.max_locks as usize;
        let free = (settings.max_locks as usize - self.locked())
            .min(settings.max_member_locks as usize - self.held_by(request.member).len());
        let requested = free.min(request.max_records as usize);
        let limit = match request.mode {
            AcquireMode::Strict | AcquireMode::KeyBatches => requested,
            AcquireMode::WholeBatches => free,
        };
        let (mut acquired, mut position) = (Vec::new(), 0);
        for read in request.read {
            for offset in read.range.first.get().max(position)..read.range.end.get() {
                position = offset + 1;
                let mut batches = read.batches.iter();
                let batch = batches.find(|batch| batch.contains(Offset::new(offset)));
                let is_new = offset == self.next;
                let known = self.records.get_mut(&offset).filter(|it| !it.finished);
                let is_returned = known.as_ref().is_some_and(|it| it.holder.is_none());
                let Some(batch) = batch else {
                    if let Some(known) = known.filter(|_| is_returned) {
                        known.finished = true;
                    }
                    self.next += u64::from(is_new);
                    continue;
                };
                if batch.first.get() == offset && acquired.len() >= requested {
                    return acquired;
                }
                if acquired.len() < limit && (is_returned || is_new && allows_new) {
                    let record = self.records.entry(offset).or_default();
                    record.deliveries += 1;
                    record.holder = Some((request.member.clone(), now + settings.lock_duration));
                    acquired.push((offset, record.deliveries));
                    self.next += u64::from(is_new);
                }
            }
        }
        acquired
    }

    fn settle(&mut self, now: Duration, offset: u64, kind: AcknowledgeKind) {
        let Some(record) = self.records.get_mut(&offset) else {
            return;
        };
        match kind {
            AcknowledgeKind::Renew => {
                let until = now + settings().lock_duration;
                record.holder = record.holder.take().map(|(member, _)| (member, until));
            }
            AcknowledgeKind::Release => {
                record.holder = None;
                record.failures += 1;
                record.finished = Some(record.failures) == settings().max_failures;
            }
            _ => (record.holder, record.finished) = (None, true),
        }
    }
}

struct Driver {
    harness: Harness,
    random: SmallRng,
    log: Log,
    groups: BTreeMap<GroupId, ModelGroup>,
}

impl Driver {
    fn new(seed: u64) -> Self {
        // Small snapshots with many chunks are always in progress.
        let mut harness = Harness::adjusted(settings(), |queues| {
            queues.snapshots.min_changed_bytes = 300;
            queues.snapshots.max_chunk_runs = 2;
        });
        // `retries.rs` tests the separation of failed records.
        harness.retries = Retries::Together;
        let mut groups = BTreeMap::new();
        for name in GROUPS {
            let group = GroupId::new(name).unwrap();
            harness.create(&group, 0);
            groups.insert(group, ModelGroup::default());
        }
        Self {
            harness,
            random: SmallRng::seed_from_u64(seed),
            log: Log::default(),
            groups,
        }
    }

    fn step(&mut self) {
        let group = GroupId::new(GROUPS.choose(&mut self.random).unwrap()).unwrap();
        let member = member(MEMBERS.choose(&mut self.random).unwrap());
        match self.random.random_range(0..100) {
            0..20 => self.append(),
            20..50 => self.fetch(&group, &member),
            50..75 => self.acknowledge(&group, &member),
            75..79 => self.end_session(&group, &member),
            79..90 => {
                let tenths = self.random.random_range(0..15);
                self.advance(tenths * TENTH);
            }
            90..92 => self.delete_old_records(),
            92..94 => self.reset(&group),
            _ => self.restart(&group, &member),
        }
        self.check();
    }

    fn append(&mut self) {
        let first = self.log.end + self.random.random_range(0..4) * self.random.random_range(0..2);
        self.log.end = first + self.random.random_range(1..12);
        self.log.batches.push(range(first, self.log.end));
    }

    fn fetch(&mut self, group: &GroupId, member: &MemberId) {
        let max_records = self.random.random_range(1..15);
        let end = Offset::new(self.log.end);
        let wanted = self.harness.wanted(group, member, max_records, end);
        let mut read: Vec<_> = wanted.into_iter().map(|it| self.log.read(it)).collect();
        // The response may have no space for everything.
        let kept = self.random.random_range(0..2 * read.len() + 1);
        read.truncate(kept);
        let mode = match self.random.random() {
            true => AcquireMode::Strict,
            false => AcquireMode::WholeBatches,
        };
        let request = Acquire {
            retries: Retries::Together,
            lock_duration: None,
            member,
            max_records,
            mode,
            read: &read,
        };
        let model = self.groups.get_mut(group).unwrap();
        let before = model.records.clone();
        let expected = model.acquire(self.harness.elapsed, &request);
        for (offset, _) in &expected {
            let earlier = before.get(offset);
            assert!(earlier.is_none_or(|it| !it.finished && it.holder.is_none()));
        }
        let acquired = self
            .harness
            .event(|it, now, fx| it.acquire(now, group, &request, fx));
        let acquired = acquired.unwrap().into_iter().flat_map(|it| {
            let offsets = it.range.first.get()..it.range.end.get();
            offsets.map(move |offset| (offset, it.deliveries))
        });
        assert_eq!(acquired.collect::<Vec<_>>(), expected);
    }

    fn acknowledge(&mut self, group: &GroupId, member: &MemberId) {
        let model = self.groups.get_mut(group).unwrap();
        let mut acknowledgements: Vec<Acknowledgement> = Vec::new();
        for offset in model.held_by(member) {
            let kind = match self.random.random_range(0..12) {
                0..6 => AcknowledgeKind::Accept,
                6 => AcknowledgeKind::Reject,
                7 => AcknowledgeKind::Gap,
                8 => AcknowledgeKind::Renew,
                9 => AcknowledgeKind::Release,
                _ => continue,
            };
            // Some acknowledgements contain records that the member may not hold.
            let count = if self.random.random_ratio(1, 40) {
                3
            } else {
                1
            };
            let range = range(offset, offset + count);
            match acknowledgements.last_mut() {
                Some(last) if last.range.end > range.first => {}
                Some(last) if last.range.end == range.first && last.kind == kind => {
                    last.range.end = range.end;
                }
                _ => acknowledgements.push(Acknowledgement { range, kind }),
            }
        }
        let start = model.start();
        let offsets = acknowledgements.iter().flat_map(|it| {
            let offsets = it.range.first.get()..it.range.end.get();
            offsets.map(|offset| (offset, it.kind))
        });
        let offsets: Vec<_> = offsets.filter(|(offset, _)| *offset >= start).collect();
        let held = model.held_by(member);
        let valid = offsets.iter().all(|(offset, _)| held.contains(offset));
        if valid {
            for (offset, kind) in offsets {
                model.settle(self.harness.elapsed, offset, kind);
            }
        }
        let acknowledged = self.harness.event(|queues, now, effects| {
            queues.acknowledge(now, group, member, &acknowledgements, effects)
        });
        assert_eq!(acknowledged.is_ok(), valid, "{acknowledged:?}");
    }

    fn end_session(&mut self, group: &GroupId, member: &MemberId) {
        let model = self.groups.get_mut(group).unwrap();
        let end = match self.random.random() {
            true => SessionEnd::Closed,
            false => SessionEnd::Lost,
        };
        for offset in model.held_by(member) {
            match end {
                SessionEnd::Closed => model.records.get_mut(&offset).unwrap().holder = None,
                SessionEnd::Lost => {
                    model.settle(self.harness.elapsed, offset, AcknowledgeKind::Release);
                }
            }
        }
        self.harness.event(|queues, now, effects| {
            queues.end_session(now, group, member, end, effects);
        });
    }

    fn advance(&mut self, time: Duration) {
        self.harness.advance(time);
        let now = self.harness.elapsed;
        for model in self.groups.values_mut() {
            let expired = model.unfinished().filter(|(_, record)| {
                record
                    .holder
                    .as_ref()
                    .is_some_and(|(_, until)| *until <= now)
            });
            for offset in expired.map(|(offset, _)| offset).collect::<Vec<_>>() {
                model.settle(now, offset, AcknowledgeKind::Release);
            }
        }
    }

    fn delete_old_records(&mut self) {
        let deleted = self.log.batches.len() / 2;
        self.log.batches.drain(..deleted);
        self.log.start = self
            .log
            .batches
            .first()
            .map_or(self.log.end, |it| it.first.get());
        let start = self.log.start;
        for model in self.groups.values_mut() {
            for (_, record) in model.records.range_mut(..start) {
                (record.holder, record.finished) = (None, true);
            }
            model.next = model.next.max(start);
        }
        self.harness.event(|queues, now, effects| {
            queues.log_start_moved(now, Offset::new(start), effects);
        });
    }

    fn reset(&mut self, group: &GroupId) {
        let start = self.random.random_range(self.log.start..=self.log.end);
        let offset = Offset::new(start);
        let deletes = self.random.random();
        let reset = self.harness.event(|queues, now, effects| match deletes {
            true => {
                queues.delete(now, group, effects)?;
                queues.create(now, group, offset, effects)
            }
            false => queues.reset(now, group, offset, effects),
        });
        let model = self.groups.get_mut(group).unwrap();
        assert_eq!(reset.is_ok(), model.locked() == 0);
        if reset.is_ok() {
            *model = ModelGroup::beginning_at(start);
        }
    }

    /// Crashes after an event whose records are lost, so its result was never sent.
    fn restart(&mut self, group: &GroupId, member: &MemberId) {
        let request = Acquire {
            retries: Retries::Together,
            lock_duration: None,
            member,
            max_records: 5,
            mode: AcquireMode::Strict,
            read: &[self.log.read(range(self.log.start, self.log.end))],
        };
        let (now, mut lost) = (self.harness.now(), Effects::default());
        let _ = self.harness.queues.acquire(now, group, &request, &mut lost);
        self.harness.restart();
        // A restored lock may last longer than its holder knows, but not shorter.
        for (id, model) in &mut self.groups {
            let all = self
                .harness
                .queues
                .pending(now, id, Offset::ZERO, usize::MAX);
            for run in all.unwrap() {
                let PendingState::Locked(_, left) = run.state else {
                    continue;
                };
                assert!(left <= settings().lock_duration);
                for offset in run.range.first.get()..run.range.end.get() {
                    let record = model.records.get_mut(&offset).unwrap();
                    let (_, until) = record.holder.as_mut().unwrap();
                    assert!(now.elapsed + left >= *until);
                    *until = now.elapsed + left;
                }
            }
        }
    }

    /// Compares the state of all groups with the model.
    fn check(&self) {
        let now = self.harness.now();
        let mut max_bytes = 0;
        for (id, model) in &self.groups {
            let view = self.harness.queues.describe(id).unwrap();
            assert_eq!(
                (view.start.get(), view.next.get()),
                (model.start(), model.next)
            );
            assert_eq!(view.locked, model.locked() as u64);
            assert!(view.locked <= settings().max_locks.into());
            assert!(view.waiting < 2 * u64::from(settings().max_locks));
            let mut pending = Vec::new();
            let mut from = Offset::ZERO;
            loop {
                let page = self.harness.queues.pending(now, id, from, 4).unwrap();
                let Some(last) = page.last() else { break };
                from = last.range.end;
                for run in page {
                    let record = Record {
                        deliveries: run.deliveries,
                        failures: run.failures,
                        holder: match run.state {
                            PendingState::Locked(member, left) => {
                                Some((member, now.elapsed + left))
                            }
                            _ => None,
                        },
                        finished: false,
                    };
                    let offsets = run.range.first.get()..run.range.end.get();
                    pending.extend(offsets.map(|offset| (offset, record.clone())));
                }
            }
            let expected = model
                .unfinished()
                .map(|(offset, record)| (offset, record.clone()));
            assert_eq!(pending, expected.collect::<Vec<_>>());
            max_bytes += 1_200 + 100 * (view.locked + view.waiting) as usize;
        }
        assert!(self.harness.queues.memory_bytes() <= max_bytes);
    }

    /// Accepts everything that is left, and checks that no record was forgotten.
    fn finish(&mut self) {
        self.advance(settings().lock_duration);
        let member = member("last");
        for group in self.groups.keys().cloned().collect::<Vec<_>>() {
            while self.groups[&group].start() < self.log.end {
                self.fetch(&group, &member);
                let model = self.groups.get_mut(&group).unwrap();
                for offset in model.held_by(&member) {
                    model.settle(self.harness.elapsed, offset, AcknowledgeKind::Accept);
                    let acknowledgement = Acknowledgement {
                        range: range(offset, offset + 1),
                        kind: AcknowledgeKind::Accept,
                    };
                    let accepted = self.harness.event(|queues, now, effects| {
                        queues.acknowledge(now, &group, &member, &[acknowledgement], effects)
                    });
                    accepted.unwrap();
                }
            }
            let model = &self.groups[&group];
            let batches = self.log.batches.iter();
            for offset in batches.flat_map(|it| it.first.get()..it.end.get()) {
                let finished = model.records.get(&offset).is_some_and(|it| it.finished);
                assert!(
                    finished || offset < model.first,
                    "offset {offset} was skipped"
                );
            }
        }
        self.check();
    }
}

/// Prints the seed of a failed run.
struct Seed(u64);

impl Drop for Seed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the seed is {}", self.0);
        }
    }
}

#[test]
fn random_events_match_the_model() {
    for seed in 0..60 {
        let _seed = Seed(seed);
        let mut driver = Driver::new(seed);
        for _ in 0..300 {
            driver.step();
        }
        driver.finish();
    }
}
