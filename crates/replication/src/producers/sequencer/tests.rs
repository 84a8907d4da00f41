//! Tests of the sequence checks.

use std::time::Duration;

use quipu_model::{
    Offset, ProducerEpoch, ProducerId, Sequence, Term, TimestampMs, TransactionNumber,
};
use quipu_storage::{ProducerBatch, ProducerEntry};
use tokio::time::Instant;

use super::{BatchSequence, MAX_IDLE_PRODUCERS, SequenceCheck, SequenceError, Sequencer};
use crate::producers::{batch_sequence::BatchKind, gaps::MAX_GAPS};

const P: ProducerId = ProducerId::new(9);

fn batch(epoch: i16, first: i32, last: i32) -> BatchSequence {
    BatchSequence {
        producer: P,
        epoch: ProducerEpoch::new(epoch),
        first: Sequence::new(first),
        last: Sequence::new(last),
        kind: BatchKind::Idempotent,
    }
}

fn early(expected: i32) -> Result<SequenceCheck<u32>, SequenceError> {
    Err(SequenceError::EarlierBatchMissing {
        expected: Sequence::new(expected),
    })
}

/// Returns a sequencer after the producer's batches 0 to 9, 10 to 19 and so on of epoch 0 were
/// appended. Their offsets equal their sequences.
fn appended(batches: i32) -> Sequencer<u32> {
    let mut sequencer = Sequencer::new();
    for n in 0..batches {
        let next = batch(0, n * 10, n * 10 + 9);
        assert_eq!(
            sequencer.check(next, Instant::now()),
            Ok(SequenceCheck::Next)
        );
        let number = sequencer.begin(next, 0);
        sequencer.complete(P, number, Offset::new(n as u64 * 10));
    }
    sequencer
}

/// Returns the results for five batches of an unknown producer. The first one has sequence 77.
fn round(
    sequencer: &mut Sequencer<u32>,
    now: Instant,
) -> Vec<Result<SequenceCheck<u32>, SequenceError>> {
    let batches = (0..5).map(|n| batch(3, 77 + n * 10, 86 + n * 10));
    batches.map(|next| sequencer.check(next, now)).collect()
}

#[test]
fn unknown_producer_may_start_anywhere_after_retry() {
    let now = Instant::now();
    let mut sequencer = Sequencer::<u32>::new();
    sequencer.load(P, None);
    assert_eq!(round(&mut sequencer, now), vec![early(0); 5]);
    // On a slow connection, batches of the first round can arrive this late.
    let later = now + Duration::from_secs(60);
    assert_eq!(sequencer.check(batch(3, 127, 136), later), early(0));
    assert_eq!(
        sequencer.check(batch(3, 0, 9), later),
        Ok(SequenceCheck::Next)
    );
    assert_eq!(
        sequencer.check(batch(3, 77, 86), later),
        Ok(SequenceCheck::Next)
    );
}

#[test]
fn gap_is_loss_only_if_retry_starts_after_it() {
    let start = Instant::now();
    let mut sequencer = appended(1);
    let round = |sequencer: &mut Sequencer<u32>, from: i32, ms: u64| {
        let now = start + Duration::from_millis(ms);
        let batches = (from..4).map(|n| batch(0, n * 10, n * 10 + 9));
        batches
            .map(|next| sequencer.check(next, now))
            .collect::<Vec<_>>()
    };
    assert_eq!(round(&mut sequencer, 2, 0), [early(10), early(10)]);
    // The missing batch may be rejected repeatedly, by this replica or another one.
    for n in 1..5 {
        sequencer.refuse(batch(0, 10, 19), start + Duration::from_secs(n));
        assert_eq!(round(&mut sequencer, 2, n * 1000), [early(10), early(10)]);
    }
    assert_eq!(round(&mut sequencer, 2, 8500), [early(10), early(10)]);
    let lost = Err(SequenceError::OutOfOrder {
        expected: Sequence::new(10),
    });
    assert_eq!(round(&mut sequencer, 2, 9000), [lost, early(10)]);
    assert_eq!(round(&mut sequencer, 1, 9000)[0], Ok(SequenceCheck::Next));
    sequencer.begin(batch(0, 10, 19), 1);
    assert_eq!(round(&mut sequencer, 3, 20_000), [early(20)], "another gap");
}

#[test]
fn gaps_in_sequence_are_rejected() {
    let now = Instant::now();
    let mut sequencer = appended(2);
    assert_eq!(
        sequencer.check(batch(0, 20, 29), now),
        Ok(SequenceCheck::Next)
    );
    assert_eq!(sequencer.check(batch(0, 21, 29), now), early(20));
    assert_eq!(sequencer.check(batch(0, 500, 509), now), early(20));
}

#[test]
fn last_five_duplicates_return_their_offsets() {
    let now = Instant::now();
    let mut sequencer = appended(7);
    for n in 2..7 {
        let again = batch(0, n * 10, n * 10 + 9);
        assert_eq!(
            sequencer.check(again, now),
            Ok(SequenceCheck::InLog(Offset::new(n as u64 * 10)))
        );
    }
    assert_eq!(
        sequencer.check(batch(0, 10, 19), now),
        Err(SequenceError::DuplicateTooOld)
    );
    assert_eq!(
        sequencer.check(batch(0, 60, 64), now),
        Err(SequenceError::DuplicateTooOld)
    );
    // A part of this batch is new. The client would lose it if the batch were reported as a
    // duplicate.
    assert_eq!(sequencer.check(batch(0, 65, 74), now), early(70));
}

#[test]
fn duplicate_in_flight_returns_original() {
    let now = Instant::now();
    let mut sequencer = appended(1);
    sequencer.begin(batch(0, 10, 19), 41);
    sequencer.begin(batch(0, 20, 29), 42);
    assert_eq!(
        sequencer.check(batch(0, 10, 19), now),
        Ok(SequenceCheck::InFlight(41))
    );
    assert_eq!(
        sequencer.check(batch(0, 20, 29), now),
        Ok(SequenceCheck::InFlight(42))
    );
    assert_eq!(
        sequencer.check(batch(0, 30, 39), now),
        Ok(SequenceCheck::Next)
    );
}

#[test]
fn new_epoch_fences_old_and_starts_at_zero() {
    let now = Instant::now();
    let mut sequencer = appended(1);
    assert_eq!(sequencer.check(batch(1, 10, 19), now), early(0));
    assert_eq!(
        sequencer.check(batch(1, 0, 9), now),
        Ok(SequenceCheck::Next)
    );
    let number = sequencer.begin(batch(1, 0, 9), 1);
    let fenced = Err(SequenceError::Fenced {
        current: ProducerEpoch::new(1),
    });
    assert_eq!(sequencer.check(batch(0, 10, 19), now), fenced);
    sequencer.complete(P, number, Offset::new(10));
    assert_eq!(sequencer.check(batch(0, 0, 9), now), fenced);
    assert_eq!(
        sequencer.check(batch(1, 0, 9), now),
        Ok(SequenceCheck::InLog(Offset::new(10)))
    );
}

#[test]
fn sequences_wrap_to_zero() {
    let now = Instant::now();
    let mut sequencer = Sequencer::<u32>::new();
    sequencer.load(
        P,
        Some(ProducerEntry {
            open_since: None,
            last_ended: TransactionNumber::default(),
            last_write: TimestampMs::NONE,
            epoch: ProducerEpoch::new(0),
            batches: vec![ProducerBatch {
                first: Sequence::new(i32::MAX - 3),
                last: Sequence::new(i32::MAX),
                base_offset: Offset::new(5),
            }],
        }),
    );
    assert_eq!(
        sequencer.check(batch(0, 0, 9), now),
        Ok(SequenceCheck::Next)
    );
    assert_eq!(sequencer.check(batch(0, 1, 9), now), early(0));
    assert_eq!(
        sequencer.check(batch(0, i32::MAX - 9, i32::MAX - 4), now),
        Err(SequenceError::DuplicateTooOld)
    );
    sequencer.begin(batch(0, 0, 9), 1);
    assert_eq!(
        sequencer.check(batch(0, 10, 19), now),
        Ok(SequenceCheck::Next)
    );
}

#[test]
fn failed_batch_cancels_later_ones_and_is_retryable() {
    let now = Instant::now();
    let mut sequencer = appended(1);
    let failing = sequencer.begin(batch(0, 10, 19), 1);
    sequencer.begin(batch(0, 20, 29), 2);
    sequencer.begin(batch(0, 30, 39), 3);
    assert_eq!(sequencer.fail(P, failing, now), vec![2, 3]);
    assert_eq!(sequencer.check(batch(0, 20, 29), now), early(10));
    assert_eq!(
        sequencer.check(batch(0, 10, 19), now),
        Ok(SequenceCheck::Next)
    );
    // The retry is a new batch in flight. A late failure of the first attempt does not affect
    // it.
    sequencer.begin(batch(0, 10, 19), 4);
    assert_eq!(sequencer.fail(P, failing, now), Vec::<u32>::new());
    assert_eq!(
        sequencer.check(batch(0, 10, 19), now),
        Ok(SequenceCheck::InFlight(4))
    );
}

#[test]
fn batches_after_rejected_first_batch_are_rejected() {
    let now = Instant::now();
    let mut sequencer = Sequencer::<u32>::new();
    sequencer.refuse(batch(0, 0, 9), now);
    sequencer.refuse(batch(0, 10, 19), now);
    sequencer.load(P, None);
    assert_eq!(sequencer.check(batch(0, 20, 29), now), early(0));
    assert_eq!(
        sequencer.check(batch(0, 0, 9), now),
        Ok(SequenceCheck::Next)
    );
    let failing = sequencer.begin(batch(0, 0, 9), 1);
    sequencer.begin(batch(0, 10, 19), 2);
    assert_eq!(sequencer.fail(P, failing, now), vec![2]);
    sequencer.enter_term(Term::new(3));
    assert_eq!(sequencer.check(batch(0, 20, 29), now), early(0));
    // A gap of an old epoch does not affect a new epoch.
    assert_eq!(
        sequencer.check(batch(1, 0, 9), now),
        Ok(SequenceCheck::Next)
    );
    for id in 0..10_000 {
        let mut other = batch(0, 0, 9);
        other.producer = ProducerId::new(100 + id);
        sequencer.refuse(other, now);
    }
    assert!(sequencer.gaps.len() <= MAX_GAPS);
}

#[test]
fn new_term_reloads_producers_from_log() {
    let mut sequencer = appended(1);
    let number = sequencer.begin(batch(0, 10, 19), 1);
    sequencer.enter_term(Term::new(2));
    assert!(!sequencer.knows(P));
    sequencer.complete(P, number, Offset::new(10));
    assert!(
        !sequencer.knows(P),
        "a new term should discard the in-flight batches of an earlier one"
    );
}

#[test]
fn only_idle_producers_are_evicted() {
    let now = Instant::now();
    let mut sequencer = Sequencer::<u32>::new();
    sequencer.load(P, None);
    sequencer.begin(batch(0, 0, 9), 1);
    for id in 0..10_000 {
        sequencer.load(ProducerId::new(100 + id), None);
    }
    assert!(sequencer.producers.len() <= 2 * MAX_IDLE_PRODUCERS);
    assert_eq!(
        sequencer.check(batch(0, 0, 9), now),
        Ok(SequenceCheck::InFlight(1))
    );
}
