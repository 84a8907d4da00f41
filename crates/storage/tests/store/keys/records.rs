//! A search takes single records out of a large batch, and checks them.

use std::path::{Path, PathBuf};

use quipu_model::{TopicConfig, batch::Compression};
use quipu_storage::{
    Direction, KeySearch,
    io::{Disk, FaultyDisk},
};

use super::harness::{Harness, INDEXER, batch, indexed};
use crate::support;

const KEYS: u32 = 3000;

/// Returns a log whose only batch is not in memory.
fn one_batch(keys: impl IntoIterator<Item = u32>) -> Harness {
    let config = TopicConfig {
        segment_bytes: 1 << 20,
        ..indexed()
    };
    let mut log = Harness::new(FaultyDisk::new(1), config, 64);
    log.append(vec![batch(keys, Compression::None)]);
    log.commit();
    log.restart();
    log.finish(INDEXER);
    log
}

fn segment_file(log: &Harness) -> PathBuf {
    let dir = support::dir(0);
    let names = log.disk.list(dir.as_ref()).unwrap();
    let is_segment = |it: &&String| it.starts_with('0') && it.ends_with(".log");
    Path::new(&dir).join(names.iter().find(is_segment).unwrap())
}

#[test]
fn a_record_costs_the_same_in_a_batch_of_any_size() {
    let log = one_batch(1..=KEYS);
    let scanned = log.scan();
    for key in [1, 2, KEYS / 2, KEYS] {
        let before = log.disk.read_bytes();
        log.check(&scanned, log.query(key, Direction::Backward, 0));
        let read = log.disk.read_bytes() - before;
        assert!(read < 12 << 10, "{read} bytes for key {key}");
    }
}

#[test]
fn a_batch_full_of_one_key_is_read_at_once() {
    let log = one_batch([1; 9000]);
    let mut search = KeySearch::new(log.query(1, Direction::Forward, 4 << 20));
    log.log.search_key(&mut search).unwrap();
    let found = search.finish();
    assert!(found.batches.len() == 1 && found.rest.is_empty());
}

#[test]
fn damage_to_a_record_or_its_header_is_never_returned() {
    let first_record = 61..61 + 101;
    // The length and the epoch of the batch say nothing about its records.
    for position in (0..8).chain(16..61).chain(first_record) {
        let log = one_batch(1..=KEYS);
        log.disk.flip_bit(segment_file(&log), position, 0);
        let found = log.search(log.query(1, Direction::Backward, 0), 1);
        assert!(found.is_err(), "byte {position}: {found:?}");
        assert!(log.log.damage().is_some());
    }
}
