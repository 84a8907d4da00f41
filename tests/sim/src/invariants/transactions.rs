//! Checks the history of transactions at the end of a run.
//!
//! | Invariant | Promise |
//! |---|---|
//! | `released` | The marker of its own transaction follows each record, and nothing stays open |
//! | `stable` | A record is stable only after its marker is committed, and then stays stable |
//! | `same` | All replicas list the same aborted transactions and producers |
//! | `fenced` | A producer cannot commit after its successor has started |
//! | `final` | All answers about a transaction name the same outcome |
//! | `atomic` | Readers receive all records of a transaction or none |
//! | `lost-write` | Readers receive the records of an acknowledged commit |
//! | `aborted-read` | Readers receive no record of an aborted or abandoned transaction |
//! | `no-duplicates` | Readers receive each copy at one offset, which was acknowledged |
//! | `once` | The committed transactions contain each input below the committed offset once |
//!
//! The readers check `same` and a part of `stable` during the run.

use std::collections::BTreeSet;

use quipu_model::{Decision, Offset, PartitionKey};

use super::{Check, violated};
use crate::transactions::history::{History, Log, Transaction};

pub(crate) fn check(history: &History) -> Check {
    let check_logs = |check: fn(&History, PartitionKey, &Log) -> Check| {
        history
            .logs
            .iter()
            .try_for_each(|(key, log)| check(history, *key, log))
    };
    check_logs(check_markers)?;
    forbid(history, "fenced", |it| it.is_fenced && it.is_committed())?;
    forbid(history, "final", |it| {
        !matches!(it.answers[..], [] | [Ok(_)])
    })?;
    check_logs(check_skipped)?;
    forbid(history, "aborted-read", |it| {
        it.was_read && (!it.requested_commit || it.was_answered(Decision::Abort))
    })?;
    check_logs(check_duplicates)?;
    check_inputs(history)
}

fn forbid(history: &History, invariant: &'static str, is_wrong: fn(&Transaction) -> bool) -> Check {
    match history
        .transactions
        .iter()
        .enumerate()
        .find(|(_, it)| is_wrong(it))
    {
        Some((index, it)) => violated(invariant, format!("transaction {index}: {it:?}")),
        None => Ok(()),
    }
}

fn check_markers(history: &History, key: PartitionKey, log: &Log) -> Check {
    for (offset, record) in &log.stored {
        let transaction = &history.transactions[record.transaction];
        let marker = transaction
            .number
            .and_then(|number| log.markers.get(&(transaction.producer.id, number)));
        let invariant = match marker {
            Some(marker) if *marker >= record.stable_at => "stable",
            Some(marker) if marker > offset => continue,
            None if log.is_compacted => continue,
            _ => "released",
        };
        return violated(
            invariant,
            format!("{record:?} at {offset} of {key} has the marker {marker:?}: {transaction:?}"),
        );
    }
    Ok(())
}

fn check_skipped(history: &History, key: PartitionKey, log: &Log) -> Check {
    for (offset, record) in &log.acknowledged {
        let transaction = &history.transactions[record.transaction];
        if *offset >= log.read_up_to && transaction.is_committed() {
            return violated(
                "lost-write",
                format!("{key} ends before {record:?} at {offset}"),
            );
        }
    }
    for (offset, node) in &log.skipped {
        let Some(record) = log.acknowledged.get(offset) else {
            continue;
        };
        let transaction = &history.transactions[record.transaction];
        let is_replaced = || {
            log.acknowledged.range(offset.plus(1)..).any(|(_, later)| {
                later.key == record.key && history.transactions[later.transaction].is_committed()
            })
        };
        if transaction.is_committed() && !(log.is_compacted && is_replaced()) {
            let invariant = if transaction.was_read {
                "atomic"
            } else {
                "lost-write"
            };
            return violated(
                invariant,
                format!("node {node} hides {record:?} at {offset} of {key}: {transaction:?}"),
            );
        }
    }
    Ok(())
}

fn check_duplicates(history: &History, key: PartitionKey, log: &Log) -> Check {
    let mut copies = BTreeSet::new();
    for (offset, stored) in log.stored.iter().filter(|(_, it)| it.aborted_at.is_none()) {
        let is_copy = history.transactions[stored.transaction].inputs.is_some();
        let sent = log
            .acknowledged
            .get(offset)
            .filter(|sent| sent.transaction == stored.transaction);
        if sent.is_none_or(|sent| is_copy && !copies.insert(sent.key)) {
            return violated(
                "no-duplicates",
                format!("{stored:?} at {offset} of {key} is a duplicate"),
            );
        }
    }
    Ok(())
}

fn check_inputs(history: &History) -> Check {
    for (application, end) in &history.final_offsets {
        let committed = history
            .transactions
            .iter()
            .filter(|it| it.application == *application && it.is_committed());
        let copied: Vec<_> = committed.filter_map(|it| it.inputs.as_ref()).collect();
        let reached = copied.iter().try_fold(Offset::ZERO, |next, inputs| {
            (inputs.start == next).then_some(inputs.end)
        });
        if reached != Some(*end) {
            return violated(
                "once",
                format!("{application:?} is at {end}, but has copied {copied:?}"),
            );
        }
    }
    Ok(())
}
