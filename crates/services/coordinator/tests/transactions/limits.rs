//! The limits of a coordinator.

use std::time::Duration;

use quipu_coordinator::transaction::{Limits, TransactionError::*, TransactionVersion::*};
use quipu_model::Decision::*;

use crate::harness::*;

const LIMITS: Limits = Limits {
    ids: 2,
    participants: 2,
    total_participants: 3,
    waiting: 2,
};

#[test]
fn new_id_replaces_the_oldest_one_that_was_unused_for_an_hour() {
    let mut harness = Harness::new(LIMITS);
    for id in ["b", "a"] {
        harness.select(id).ask(init(None)).unwrap();
        harness.advance(Duration::from_mins(29));
    }
    assert_eq!(harness.select("c").ask(init(None)), Err(CoordinatorFull));
    harness.advance(Duration::from_hours(1));
    harness.ask(init(None)).unwrap();
    harness.reload();
    assert_eq!(harness.ids(), ["a", "c"]);
}

#[test]
fn partitions_count_until_their_markers_are_written() {
    let mut harness = Harness::new(LIMITS);
    let a = harness.ask(init(None)).unwrap();
    harness.ask(add(a, &[0])).unwrap();
    assert_eq!(harness.ask(add(a, &[1, 2])), Err(TooManyPartitions(2)));
    assert_eq!(harness.ask(verify(a, 1)), Err(NotRegistered));
    harness.ask(add(a, &[0, 1])).unwrap();
    harness.ask(end(a, Commit, V1)).unwrap();
    let b = harness.select("b").ask(init(None)).unwrap();
    assert_eq!(harness.ask(add(b, &[0, 1])), Err(CoordinatorFull));
    harness.reload();
    assert_eq!(harness.ask(add(b, &[0, 1])), Err(CoordinatorFull));
    harness.write_markers();
    assert_eq!(harness.ask(add(b, &[0, 1])), Ok(b));
}

#[test]
fn requests_beyond_the_limit_do_not_wait() {
    let mut harness = Harness::new(Limits {
        total_participants: 10,
        ..LIMITS
    });
    let producer = harness.ask(init(None)).unwrap();
    harness.ask(add(producer, &[0])).unwrap();
    for _ in 0..2 {
        harness.ask(end(producer, Commit, V1)).unwrap();
        assert_eq!(harness.send(add(producer, &[0, 1])), None);
        assert_eq!(harness.ask(add(producer, &[0])), Err(StillEnding));
        assert_eq!(replies(&harness.write_markers()), [Ok(producer)]);
    }
}
