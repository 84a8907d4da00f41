//! Timeouts, waiting requests and the expiry of ids.

use std::time::Duration;

use quipu_coordinator::transaction::{
    Request, TransactionError::*, TransactionState::*, TransactionVersion::*,
};
use quipu_model::Decision::*;

use crate::harness::*;

const MOMENT: Duration = Duration::from_millis(1);
const DAY: Duration = Duration::from_hours(24);

#[test]
fn timeout_counts_from_the_first_partition_even_after_a_reload() {
    for reloads in [false, true] {
        let (mut harness, producer) = Harness::started(0);
        harness.advance(DAY);
        harness.ask(add(producer, &[0])).unwrap();
        harness.advance(TIMEOUT / 2);
        harness.ask(add(producer, &[1])).unwrap();
        if reloads {
            harness.reload();
        }
        harness.advance((TIMEOUT / 2).saturating_sub(MOMENT));
        assert_eq!(harness.state(), Ongoing);
        harness.advance(MOMENT);
        assert_eq!(harness.state(), Ending(Abort));
        assert_eq!(harness.orders[0].participants, [key(0), key(1)]);
    }
}

#[test]
fn unconfirmed_clock_does_not_shorten_a_timeout() {
    let (mut harness, _) = Harness::ongoing(0);
    harness.now = at(DAY);
    harness.now.confirmed = false;
    harness.reload();
    harness.advance(TIMEOUT / 2);
    assert_eq!(harness.state(), Ongoing);
    harness.advance(TIMEOUT / 2);
    assert_eq!(harness.state(), Ending(Abort));
}

#[test]
fn producer_continues_after_a_timeout_unless_it_has_a_successor() {
    let (mut harness, old) = Harness::ongoing(0);
    harness.advance(TIMEOUT);
    harness.write_markers();
    for request in [add(old, &[0]), end(old, Commit, V1), end(old, Commit, V2)] {
        assert_eq!(harness.ask(request), Err(Aborted));
    }
    let mut replaced = harness.clone();
    replaced.ask(init(None)).unwrap();
    for request in [end(old, Abort, V2), init(Some(old))] {
        assert_eq!(harness.clone().ask(request.clone()), Ok(identity(1, 1)));
        assert_eq!(replaced.ask(request), Err(Fenced));
    }
}

#[test]
fn decided_transaction_cannot_be_aborted_or_expire() {
    let (mut harness, producer) = Harness::ongoing(0);
    harness.ask(end(producer, Commit, V2)).unwrap();
    harness.advance(30 * DAY);
    assert_eq!(harness.ask(Request::Abort), Err(NotOpen));
    let orders = harness.orders.clone();
    harness.reload();
    assert_eq!((harness.state(), harness.orders), (Ending(Commit), orders));
}

#[test]
fn waiting_requests_resume_with_one_record() {
    let (mut harness, producer) = Harness::ongoing(0);
    let next = harness.ask(end(producer, Commit, V2)).unwrap();
    for request in [Request::AwaitMarkers, add(next, &[1]), add(next, &[2])] {
        assert_eq!(harness.send(request), None);
    }
    let effects = harness.write_markers();
    assert_eq!(replies(&effects), [Ok(next); 3]);
    assert_eq!(effects.records.len(), 1);
    harness.reload();
    harness.ask(Request::Abort).unwrap();
    assert_eq!(harness.orders[0].participants, [key(1), key(2)]);
}

#[test]
fn request_gives_up_after_five_seconds() {
    let (mut harness, producer) = Harness::ongoing(0);
    harness.ask(end(producer, Commit, V1)).unwrap();
    for _ in 0..2 {
        assert_eq!(harness.send(add(producer, &[1])), None);
        assert_eq!(replies(&harness.advance(4999 * MOMENT)), []);
        assert_eq!(replies(&harness.advance(MOMENT)), [Err(StillEnding)]);
    }
    assert_eq!(replies(&harness.write_markers()), []);
    assert_eq!(harness.state(), Ended(Commit));
}

#[test]
fn ids_expire_after_an_unused_week_on_a_confirmed_clock() {
    let (mut harness, producer) = Harness::started(0);
    for id in 0..600 {
        harness.select(&id.to_string()).ask(init(None)).unwrap();
    }
    harness.advance(6 * DAY);
    harness.select("a").ask(end(producer, Abort, V2)).unwrap();
    harness.now.confirmed = false;
    harness.advance(2 * DAY);
    assert_eq!(harness.ids().len(), 601);
    harness.now.confirmed = true;
    harness.advance(DAY);
    harness.reload();
    assert_eq!(harness.ids(), ["a"]);
}
