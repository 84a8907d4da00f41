//! Dead letters that return to their group.

use std::collections::BTreeSet;

use quipu_model::{Offset, TimestampMs, batch::Record, headers};
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::harness::{Harness, group, member, range};
use crate::queue::{
    AcknowledgeKind, Acquire, AcquireMode, Attributes, GroupSettings, QueueLimits, ReadRange,
    Redrive, Redriven, Retries, Wanted,
};

const END: Offset = Offset::new(100);

fn record(offset: u64, letter: &str) -> Record {
    Record {
        offset: Offset::new(offset),
        timestamp: TimestampMs::new(7),
        key: None,
        value: Some(vec![offset as u8; 2000].into()),
        headers: vec![headers::new(headers::REDRIVEN, letter.to_owned())],
    }
}

/// Lets the group finish all offsets before [`END`].
fn finish_all(mut harness: Harness) -> Harness {
    harness.create(&group(), END.get());
    harness
}

fn redrive(harness: &mut Harness, records: impl IntoIterator<Item = Record>) -> Vec<Redriven> {
    let letters = records.into_iter().map(|record| Redrive {
        record,
        attributes: Attributes::default(),
        moved: None,
    });
    let letters = letters.collect();
    let results = harness.event(|it, now, fx| it.redrive(now, &group(), letters, END, fx));
    results.unwrap()
}

/// Delivers and accepts redriven records.
fn process(harness: &mut Harness, max_records: u32) -> Vec<Record> {
    let member = &member("a");
    let wanted = harness.wanted(&group(), member, max_records, END);
    let Wanted::Redriven(records) = harness.queues.locate(&group(), wanted, usize::MAX) else {
        return Vec::new();
    };
    let read = records.iter().map(|it| ReadRange {
        range: it.offset.into(),
        batches: vec![it.offset.into()],
    });
    let request = Acquire {
        member,
        max_records,
        mode: AcquireMode::Strict,
        retries: Retries::Separated,
        lock_duration: None,
        read: &Vec::from_iter(read),
    };
    let locked = harness.event(|it, now, fx| it.acquire_redriven(now, &group(), &request, fx));
    assert!(locked.unwrap().iter().all(|it| it.deliveries == 1));
    let offsets = records.iter().map(|it| it.offset.get());
    let accepted = Vec::from_iter(offsets.map(|it| (it, it + 1, AcknowledgeKind::Accept)));
    harness.acknowledge(member, &accepted).unwrap();
    records
}

#[test]
fn letter_takes_only_a_finished_offset_and_only_once() {
    let mut harness = finish_all(Harness::new(GroupSettings::default()));
    let letters = [(5, "a"), (5, "a"), (5, "b"), (100, "c")].map(|it| record(it.0, it.1));
    for _ in 0..2 {
        use Redriven::{Occupied, Stored, Unfinished};
        let results = redrive(&mut harness, letters.clone());
        assert_eq!(results, [Stored, Stored, Occupied, Unfinished]);
    }
    assert_eq!(process(&mut harness, 10), [record(5, "a")]);
    assert_eq!(harness.view().lag(END), 0);
}

#[test]
fn read_of_the_log_neither_delivers_nor_finishes_a_redriven_record() {
    let mut harness = finish_all(Harness::new(GroupSettings::default()));
    let letters = [record(5, "in a gap"), record(15, "in a batch")];
    redrive(&mut harness, letters.clone());
    let read = [ReadRange {
        range: range(0, 20),
        batches: vec![range(10, 20)],
    }];
    let mode = AcquireMode::WholeBatches;
    assert_eq!(harness.acquire_read(&member("a"), 10, mode, &read), []);
    assert_eq!(process(&mut harness, 10), letters);
}

#[test]
fn redrive_stops_at_the_limits_of_length_and_memory() {
    let short = Harness::new(GroupSettings {
        max_length: Some(3),
        ..GroupSettings::default()
    });
    let small = Harness::adjusted(GroupSettings::default(), |queues| {
        queues.limits = QueueLimits::new(64 << 10);
    });
    for mut harness in [short, small].map(finish_all) {
        let mut next = 0;
        while next < END.get() {
            let stored = redrive(&mut harness, (next..END.get()).map(|it| record(it, "a")));
            assert!((1..20).contains(&stored.len()), "{}", stored.len());
            assert_eq!(harness.queues.full_at().filter(|it| it.offset < END), None);
            assert_eq!(process(&mut harness, 100).len(), stored.len());
            next += stored.len() as u64;
        }
    }
}

#[test]
fn redriven_records_outlast_retention_snapshots_and_crashes() {
    for seed in 0..20 {
        println!("seed {seed}");
        let mut random = SmallRng::seed_from_u64(seed);
        let mut harness = finish_all(Harness::adjusted(GroupSettings::default(), |queues| {
            queues.snapshots.min_changed_bytes = 300;
            queues.snapshots.max_chunk_runs = 4;
        }));
        let (empty, mut owed) = (harness.queues.memory_bytes(), BTreeSet::new());
        for step in 0..=END.get() {
            let offsets = [(); 4].map(|()| random.random_range(0..END.get()));
            let results = redrive(&mut harness, offsets.map(|it| record(it, "a")));
            assert_eq!(results, [Redriven::Stored; 4]);
            owed.extend(offsets);
            harness.event(|it, now, fx| it.log_start_moved(now, Offset::new(step), fx));
            if random.random_ratio(1, 3) {
                harness.restart();
            }
            let count = match step < END.get() {
                true => random.random_range(1..4),
                false => 100,
            };
            for delivered in process(&mut harness, count) {
                let offset = delivered.offset.get();
                assert!(owed.remove(&offset) && delivered == record(offset, "a"));
            }
        }
        assert_eq!(owed, BTreeSet::new());
        assert_eq!(harness.queues.memory_bytes(), empty);
    }
}
