//! Partitions are created, removed and recreated in one store, with crashes in between.

use std::{collections::HashMap, path::Path, sync::Arc};

use quipu_model::{Offset, PartitionKey, TopicId};
use quipu_storage::{
    PartitionLog, Store,
    io::{Disk, FaultyDisk},
};

use super::support::*;

/// A random number generator. The same seed repeats the same run.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }
}

/// The expected content of a partition.
#[derive(Default)]
struct Expected {
    /// The numbers of all records that were submitted since the partition was last created.
    records: Vec<u64>,
    acknowledged: usize,
    start: u64,
}

struct Run {
    disk: FaultyDisk,
    store: Store,
    rng: Rng,
    expected: HashMap<u32, Expected>,
    next: u64,
    term: u64,
}

impl Run {
    fn new(seed: u64) -> Self {
        let disk = FaultyDisk::new(seed);
        let (store, expected) = (open(&disk), HashMap::new());
        let rng = Rng(seed);
        Self {
            disk,
            store,
            rng,
            expected,
            next: 0,
            term: 1,
        }
    }

    fn step(&mut self) {
        let partition = self.rng.below(5) as u32;
        match self.rng.below(24) {
            0..=13 => self.append(partition),
            14..=15 => self.acknowledge_all(partition),
            16 => self.store.checkpoint().unwrap(),
            17 => self.trim(partition),
            18..=19 => {
                self.store.remove_partition(key(partition)).unwrap();
                self.expected.remove(&partition);
            }
            20 => self.truncate(partition),
            _ => self.crash(),
        }
    }

    fn log(&mut self, partition: u32) -> Arc<PartitionLog> {
        self.expected.entry(partition).or_default();
        self.store
            .create_partition(key(partition), small_segments())
            .unwrap()
    }

    fn append(&mut self, partition: u32) {
        let log = self.log(partition);
        let count = 1 + self.rng.below(3);
        let numbers: Vec<u64> = (self.next..self.next + count).collect();
        self.next += count;
        let batches = numbers.iter().map(|n| batch(&value(*n, 300))).collect();
        submit(&log, self.term, batches).unwrap();
        self.expected
            .get_mut(&partition)
            .unwrap()
            .records
            .extend(numbers);
    }

    fn acknowledge_all(&mut self, partition: u32) {
        flush(&self.log(partition));
        let expected = self.expected.get_mut(&partition).unwrap();
        expected.acknowledged = expected.records.len();
    }

    fn trim(&mut self, partition: u32) {
        self.acknowledge_all(partition);
        let log = self.log(partition);
        let end = self.expected[&partition].records.len() as u64;
        let start = self.rng.below(end + 1);
        log.trim(Offset::new(start)).unwrap();
        flush(&log);
        let expected = self.expected.get_mut(&partition).unwrap();
        expected.start = expected.start.max(start);
    }

    fn truncate(&mut self, partition: u32) {
        let log = self.log(partition);
        let expected = self.expected.get_mut(&partition).unwrap();
        let least = expected.start.max(1) as usize;
        if expected.records.len() > least {
            let keep = least + self.rng.below((expected.records.len() - least) as u64) as usize;
            expected.records.truncate(keep);
            let index = quipu_model::RaftIndex::new(keep as u64 - 1);
            let term = log.term_of(index).unwrap();
            log.truncate_after(Some(quipu_model::LogId { term, index }))
                .unwrap();
            self.term += 1;
            self.acknowledge_all(partition);
        }
    }

    fn crash(&mut self) {
        let fork = self.disk.fork(self.rng.below(1 << 30));
        fork.crash();
        self.store = open(&fork);
        self.disk = fork;
        self.term += 1;
        for (partition, expected) in &mut self.expected {
            let Some(log) = self.store.partition(key(*partition)) else {
                assert_eq!(expected.acknowledged, 0, "partition {partition} was lost");
                *expected = Expected::default();
                continue;
            };
            let kept = log.state().end_offset.get() as usize;
            assert!(
                kept >= expected.acknowledged,
                "{kept} of {}",
                expected.acknowledged
            );
            expected.records.truncate(kept);
            expected.acknowledged = kept;
        }
        self.check();
    }

    fn check(&self) {
        for (partition, expected) in &self.expected {
            let Some(log) = self.store.partition(key(*partition)) else {
                continue;
            };
            assert_eq!(log.state().start_offset, Offset::new(expected.start));
            let records = &expected.records[expected.start as usize..];
            let wanted: Vec<_> = records.iter().map(|n| value(*n, 300)).collect();
            assert!(values(&log).unwrap() == wanted, "partition {partition}");
        }
        for key in self.store.partitions() {
            let log = self.store.partition(key).unwrap();
            let known = self.expected.contains_key(&key.partition.get());
            assert!(
                known || log.state().last.is_none(),
                "{key} exists again after its removal"
            );
        }
    }
}

#[test]
fn partitions_survive_random_operations_and_crashes() {
    for seed in 0..60 {
        let mut run = Run::new(seed);
        for _ in 0..120 {
            run.step();
        }
        run.check();
    }
}

#[test]
fn removed_partition_can_be_recreated_immediately() {
    let disk = FaultyDisk::new(1);
    let store = open(&disk);
    for round in 0..20 {
        let log = store.create_partition(key(0), small_segments()).unwrap();
        assert_eq!(log.state().last, None, "{round}");
        append(&log, round + 1, &value(round, 500));
        if round % 3 == 0 {
            store.checkpoint().unwrap();
        }
        if round < 19 {
            store.remove_partition(key(0)).unwrap();
            assert!(submit(&log, round + 1, vec![batch(b"late")]).is_err());
        }
    }
    let fork = disk.fork(1);
    fork.crash();
    drop(store);
    let store = open(&fork);
    assert_eq!(
        values(&store.partition(key(0)).unwrap()).unwrap(),
        [value(19, 500)]
    );
}

#[test]
fn removed_partitions_do_not_accumulate_without_writes() {
    const PARTITIONS: u32 = 1500;
    let disk = FaultyDisk::new(1);
    let store = open(&disk);
    let all: Vec<_> = (0..PARTITIONS)
        .map(|number| (key(number), small_segments()))
        .collect();
    store.create_partitions(&all).unwrap();
    for (key, _) in &all {
        store.remove_partition(*key).unwrap();
    }
    // The background tasks finish first.
    drop(store);
    let topic = format!("topics/{}", key(0).topic);
    let left = disk.list(Path::new(&topic)).unwrap().len();
    assert!(left <= 500, "{left} directories remain");
}

#[test]
fn directory_of_removed_topic_is_deleted() {
    let disk = FaultyDisk::new(1);
    let store = open(&disk);
    let other = PartitionKey {
        topic: TopicId::from_bytes([8; 16]),
        ..key(0)
    };
    for key in [key(0), other] {
        store.create_partition(key, small_segments()).unwrap();
    }
    store.remove_partition(key(0)).unwrap();
    store.checkpoint().unwrap();
    store.remove_partition(other).unwrap();
    let topics = disk.list(Path::new("topics")).unwrap();
    assert_eq!(topics, [other.topic.to_string()]);
}

#[test]
fn open_segment_keeps_its_limit_after_a_crash_before_the_first_checkpoint() {
    let disk = FaultyDisk::new(1);
    let store = open(&disk);
    let log = store.create_partition(key(0), small_segments()).unwrap();
    append(&log, 1, &value(0, 900));
    let crashed = disk.fork(2);
    crashed.crash();

    let store = open(&crashed);
    let log = store.create_partition(key(0), small_segments()).unwrap();
    for number in 1..6 {
        append(&log, 1, &value(number, 900));
    }
    // Four of these batches fill a segment.
    assert_eq!(log.segment_start(Offset::new(5)), Some(Offset::new(4)));
}
