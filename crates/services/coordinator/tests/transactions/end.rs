//! The result of `EndTxn` in each state.

use quipu_coordinator::transaction::{
    TransactionError::{self, *},
    TransactionState::{self, *},
    TransactionVersion::{self, *},
};
use quipu_model::Decision::*;

use crate::harness::*;

/// The epoch in a reply, or `None` if the request waits.
type Answer = Option<Result<i16, TransactionError>>;

/// Brings a transaction of epoch 0 into a state.
fn reach(state: TransactionState, version: TransactionVersion) -> Harness {
    let (mut harness, producer) = Harness::started(0);
    if state != Empty {
        harness.ask(add(producer, &[0])).unwrap();
    }
    if let Ending(decision) | Ended(decision) = state {
        harness.ask(end(producer, decision, version)).unwrap();
    }
    if let Ended(_) = state {
        harness.write_markers();
        harness.advance(TIMEOUT);
    }
    harness.reload();
    assert_eq!(harness.state(), state);
    harness
}

/// Each row has a state, the epoch of the request, and the answers to a commit and to an abort.
fn check_table(version: TransactionVersion, rows: &[(TransactionState, i16, Answer, Answer)]) {
    for &(state, epoch, commit, abort) in rows {
        for (decision, expected) in [(Commit, commit), (Abort, abort)] {
            let mut harness = reach(state, version);
            let log = harness.log.clone();
            let reply = harness.send(end(identity(1, epoch), decision, version));
            let answer = reply.map(|reply| reply.map(|next| next.epoch.get()));
            assert_eq!(
                answer, expected,
                "{decision:?} of epoch {epoch} in {state:?}"
            );
            match answer {
                Some(Ok(_)) => {
                    assert!([Ending(decision), Ended(decision)].contains(&harness.state()))
                }
                _ => assert!(harness.log == log),
            }
        }
    }
}

#[test]
fn version_1_keeps_its_epoch() {
    check_table(
        V1,
        &[
            (Empty, 0, Some(Err(NotOpen)), Some(Err(NotOpen))),
            (Ongoing, 0, Some(Ok(0)), Some(Ok(0))),
            (Ongoing, 1, Some(Err(Fenced)), Some(Err(Fenced))),
            (Ending(Commit), 0, Some(Ok(0)), Some(Err(AlreadyDecided))),
            (Ending(Abort), 0, Some(Err(AlreadyDecided)), Some(Ok(0))),
            (Ended(Commit), 0, Some(Ok(0)), Some(Err(AlreadyDecided))),
            (Ended(Abort), 0, Some(Err(AlreadyDecided)), Some(Ok(0))),
        ],
    );
}

#[test]
fn version_2_has_an_epoch_for_each_transaction() {
    check_table(
        V2,
        &[
            (Empty, 0, Some(Err(NotOpen)), Some(Ok(1))),
            (Ongoing, 0, Some(Ok(1)), Some(Ok(1))),
            (Ongoing, 1, Some(Err(Fenced)), Some(Err(Fenced))),
            // The producer repeats its request.
            (Ending(Commit), 0, Some(Ok(1)), Some(Err(AlreadyDecided))),
            (Ending(Abort), 0, Some(Err(Aborted)), Some(Ok(1))),
            (Ended(Commit), 0, Some(Ok(1)), Some(Err(AlreadyDecided))),
            (Ended(Abort), 0, Some(Err(Aborted)), Some(Ok(1))),
            // The producer ends its next transaction, which has no partitions yet.
            (Ending(Commit), 1, Some(Err(NotOpen)), None),
            (Ending(Abort), 1, Some(Err(NotOpen)), None),
            (Ended(Commit), 1, Some(Err(NotOpen)), Some(Ok(2))),
            (Ended(Abort), 1, Some(Err(NotOpen)), Some(Ok(2))),
        ],
    );
}

#[test]
fn only_partitions_of_the_ongoing_transaction_are_verified() {
    let (mut harness, producer) = Harness::ongoing(0);
    assert_eq!(harness.ask(verify(producer, 0)), Ok(producer));
    assert_eq!(harness.ask(verify(producer, 1)), Err(NotRegistered));
    assert_eq!(harness.ask(verify(identity(2, 0), 0)), Err(UnknownId));
    harness.ask(end(producer, Commit, V1)).unwrap();
    assert_eq!(harness.ask(verify(producer, 0)), Err(NotRegistered));
}
