//! New epochs and new producer ids.

use std::time::Duration;

use quipu_coordinator::transaction::{
    Limits, MAX_TRANSACTION_TIMEOUT, RECOVERY_GAP, Request, TransactionError::*,
    TransactionState::*, TransactionVersion::*,
};
use quipu_model::{Decision::*, ProducerId};

use crate::harness::*;

#[test]
fn successor_fences_immediately_and_starts_after_the_abort() {
    let (mut harness, old) = Harness::ongoing(0);
    assert_eq!(harness.send(init(None)), None);
    let marker = harness.orders[0].marker;
    assert_eq!((marker.producer, marker.decision), (identity(1, 1), Abort));
    for request in [
        add(old, &[1]),
        verify(old, 0),
        end(old, Commit, V1),
        end(old, Abort, V2),
        init(Some(old)),
    ] {
        assert_eq!(harness.ask(request), Err(Fenced));
    }
    assert_eq!(replies(&harness.write_markers()), [Ok(identity(1, 2))]);
    assert_eq!(harness.state(), Empty);
}

#[test]
fn successor_lets_a_decided_commit_complete() {
    let (mut harness, old) = Harness::ongoing(0);
    harness.ask(end(old, Commit, V1)).unwrap();
    assert_eq!(harness.send(init(None)), None);
    assert_eq!(harness.state(), Ending(Commit));
    assert_eq!(replies(&harness.write_markers()), [Ok(identity(1, 1))]);
}

#[test]
fn producer_can_repeat_its_bump_until_it_uses_the_new_epoch() {
    let (mut harness, old) = Harness::ongoing(0);
    let new = identity(1, 1);
    assert_eq!(harness.send(init(Some(old))), None);
    assert_eq!(replies(&harness.write_markers()), [Ok(new)]);
    assert_eq!(harness.ask(init(Some(old))), Ok(new));
    harness.ask(add(new, &[0])).unwrap();
    assert_eq!(harness.ask(init(Some(old))), Err(Fenced));
    assert_eq!(harness.state(), Ongoing);
}

#[test]
fn producer_of_an_expired_id_can_repeat_its_init() {
    let mut harness = Harness::new(Limits::default());
    let old = identity(9, 4);
    assert_eq!(harness.ask(add(old, &[0])), Err(UnknownId));
    assert_eq!(harness.ask(init(Some(old))), Ok(identity(1, 0)));
    harness.reload();
    assert_eq!(harness.ask(init(Some(old))), Ok(identity(1, 0)));
}

#[test]
fn invalid_timeout_fences_no_producer() {
    let (mut harness, _) = Harness::started(0);
    for (timeout, expected) in [
        (Duration::ZERO, Err(InvalidTimeout)),
        (
            MAX_TRANSACTION_TIMEOUT + Duration::from_millis(1),
            Err(InvalidTimeout),
        ),
        (MAX_TRANSACTION_TIMEOUT, Ok(identity(1, 1))),
    ] {
        let request = Request::Init {
            timeout,
            current: None,
            spare_id: None,
        };
        assert_eq!(harness.ask(request), expected);
    }
}

#[test]
fn last_epoch_is_followed_by_a_new_producer_id() {
    let (ongoing, old) = Harness::ongoing(LAST_EPOCH);
    let new = Ok(identity(2, 0));
    for (times_out, request) in [
        (false, end(old, Commit, V2)),
        (false, init(Some(old))),
        (false, init(None)),
        (true, end(old, Abort, V2)),
        (true, init(Some(old))),
        (true, init(None)),
    ] {
        let mut harness = ongoing.clone();
        if times_out {
            harness.advance(TIMEOUT);
        }
        let reply = harness.send(request.clone());
        assert_eq!(harness.orders[0].marker.producer, identity(1, i16::MAX));
        let resumed = replies(&harness.write_markers()).pop();
        assert_eq!(reply.or(resumed), Some(new), "{request:?}");
        harness.reload();
        if request != init(None) {
            assert_eq!(harness.ask(request), new);
        }
    }
}

#[test]
fn an_id_from_before_a_forced_recovery_is_replaced_after_its_abort() {
    for (spare, expected) in [(1000, 1), (RECOVERY_GAP + 2, RECOVERY_GAP + 2)] {
        let (mut harness, old) = Harness::ongoing(0);
        let request = Request::Init {
            timeout: TIMEOUT,
            current: None,
            spare_id: Some(ProducerId::new(spare)),
        };
        assert_eq!(harness.send(request), None);
        assert_eq!(harness.orders[0].marker.producer.id, old.id);
        let new = replies(&harness.write_markers()).pop().unwrap().unwrap();
        assert_eq!(new.id.get(), expected);
    }
}
