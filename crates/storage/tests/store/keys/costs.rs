//! The bytes that searches read, at one size of the log and at ten times that size.

use quipu_model::{TopicConfig, batch::Compression};
use quipu_storage::{Direction, io::FaultyDisk};

use super::harness::{Harness, INDEXER, batch, indexed};

const HISTORY: u32 = 100;
const BATCH_RECORDS: u32 = 100;
const SEARCHES: u32 = 20;

#[derive(Debug)]
struct Costs {
    last: u64,
    history: u64,
    unknown_key: u64,
}

/// Each key has the same number of records, which are spread over the whole log.
fn filled(keys: u32) -> Harness {
    let config = TopicConfig {
        segment_bytes: 1 << 20,
        ..indexed()
    };
    let mut log = Harness::new(FaultyDisk::new(1), config, 256);
    for first in (0..keys * HISTORY).step_by(BATCH_RECORDS as usize) {
        let records = (first..first + BATCH_RECORDS).map(|it| 1 + it % keys);
        log.append(vec![batch(records, Compression::None)]);
        log.commit();
        log.finish(INDEXER);
    }
    log.restart();
    log.finish(INDEXER);
    log
}

fn costs(log: &Harness, keys: u32) -> Costs {
    let mean = |first_key: u32, direction, limit: u32| {
        let before = log.disk.read_bytes();
        for key in (first_key..first_key + keys).step_by((keys / SEARCHES) as usize) {
            let max_bytes = if limit > 1 { 4 << 20 } else { 0 };
            let found = log.search(log.query(key, direction, max_bytes), limit as usize);
            assert_eq!(
                found.unwrap().len() as u32,
                if key <= keys { limit } else { 0 }
            );
        }
        (log.disk.read_bytes() - before) / u64::from(SEARCHES)
    };
    Costs {
        last: mean(1, Direction::Backward, 1),
        history: mean(1, Direction::Forward, HISTORY),
        unknown_key: mean(keys + 1, Direction::Backward, 1),
    }
}

/// Searches all runs so often that this pays for any merge.
fn search_often(log: &Harness, keys: u32) {
    for key in keys + 1..=5 * keys {
        let found = log.search(log.query(key, Direction::Backward, 0), 1);
        assert_eq!(found.unwrap(), []);
        log.finish(INDEXER);
    }
}

#[test]
fn ten_times_the_records_cost_little_more() {
    let [(first, small), (first_of_large, large)] = [200, 2000].map(|keys| {
        let log = filled(keys);
        let first = costs(&log, keys);
        search_often(&log, keys);
        (first, costs(&log, keys))
    });
    println!("first searches read {first:?}, and with ten times the records {first_of_large:?}");
    println!("later ones read {small:?} and {large:?}");
    assert!(2 * first_of_large.last <= 3 * first.last);
    assert!(2 * first_of_large.history <= 3 * first.history);
    // This search reads a few pages of each run, whose number grows with the logarithm.
    assert!(first_of_large.unknown_key <= 3 * first.unknown_key);
    assert!(2 * large.last <= 3 * small.last);
    assert!(2 * large.history <= 3 * small.history);
    assert!(2 * large.unknown_key <= 3 * small.unknown_key);
}

#[test]
fn only_searches_make_a_replica_merge_a_few_runs() {
    let log = filled(40);
    let runs = log.key_files().len();
    assert!(runs > 1, "{runs} runs");
    search_often(&log, 200);
    assert_eq!(log.key_files().len(), 1);
    log.check_all_keys();
}
