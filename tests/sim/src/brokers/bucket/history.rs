//! What the clients have written and seen. Each response is compared with it.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::replace,
    ops::Range,
};

use bytes::Bytes;
use quipu_broker::api::{Fetched, ListedOffset};
use quipu_model::{
    Isolation, LeaderEpoch, Offset, TimestampMs,
    batch::{BatchBuilder, Compression, Record, split_batches},
};

use tokio::time::Instant;

use super::{Log, PointTimes, RETENTION_BYTES};
use crate::{
    invariants::{Check, Violation, violated},
    rng::Rng,
};

/// The number of keys in the compacted topic.
const KEYS: u64 = 24;
pub(super) const END: Offset = Offset::new(u64::MAX);

#[derive(Debug, Default)]
pub(super) struct History {
    /// The records by their numbers.
    records: Vec<Sent>,
    pub(super) transactions: Vec<Transaction>,
    logs: BTreeMap<Log, Known>,
}

#[derive(Debug)]
struct Sent {
    log: Log,
    timestamp: TimestampMs,
    key: Bytes,
    value: Option<Bytes>,
    transaction: Option<usize>,
    /// The size of the batch that begins with this record, or 0.
    batch_bytes: u64,
    offset: Option<Offset>,
    /// Whether its producer had no response when the cluster was lost.
    is_orphan: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transaction {
    /// No commit was requested, or a reader has seen the abort.
    Hidden,
    Committing,
    Committed,
}

/// The known facts about a partition.
#[derive(Debug, Default)]
pub(super) struct Known {
    numbers: BTreeMap<Offset, usize>,
    pub(super) epochs: BTreeMap<Offset, LeaderEpoch>,
    /// The greatest offset that a deletion has requested.
    pub(super) deleting: Offset,
    /// The greatest offset that a deletion has confirmed.
    pub(super) deleted: Offset,
    /// The confirmed deletions with their times.
    deletions: Vec<(Instant, Offset)>,
    /// The greatest last stable offset in a response.
    pub(super) stable: Offset,
}

impl Known {
    pub(super) fn note_deleted(&mut self, before: Offset) {
        self.deleted = before;
        self.deletions.push((Instant::now(), before));
    }
}

/// The last record of each key that a reader has received.
pub(super) type Table = BTreeMap<Bytes, Offset>;

impl History {
    pub(super) fn log(&mut self, log: Log) -> &mut Known {
        self.logs.entry(log).or_default()
    }

    /// Returns a new batch and the numbers of its records. Their times are not in order.
    pub(super) fn new_batch(
        &mut self,
        log: Log,
        transaction: Option<usize>,
        now: TimestampMs,
        rng: &mut Rng,
    ) -> (BatchBuilder, Range<usize>) {
        let (mut batch, first) = (BatchBuilder::new(Compression::None), self.records.len());
        for number in first..first + rng.within(1..5) as usize {
            let timestamp = TimestampMs::new(now.get() - rng.within(0..3000) as i64);
            let key = Bytes::from(rng.within(0..KEYS).to_string());
            // The offset of a transaction's record can stay unknown, which a tombstone's must not.
            let is_tombstone = transaction.is_none() && rng.per_mille(150);
            let value = vec![rng.next() as u8; rng.within(0..400) as usize];
            let value = (!is_tombstone).then(|| Bytes::from(value));
            let number = number.to_string();
            let headers = [("number", Some(number.as_bytes()))];
            batch.append(timestamp, Some(&key), value.as_deref(), &headers);
            self.records.push(Sent {
                log,
                timestamp,
                key,
                value,
                transaction,
                batch_bytes: 0,
                offset: None,
                is_orphan: false,
            });
        }
        self.records[first].batch_bytes = batch.len_bytes() as u64;
        (batch, first..self.records.len())
    }

    pub(super) fn acknowledge(&mut self, numbers: Range<usize>, base: Offset) -> Check {
        let mut records = numbers.zip(0..);
        records.try_for_each(|(number, at)| self.place(number, base.plus(at)))
    }

    fn place(&mut self, number: usize, offset: Offset) -> Check {
        let sent = &mut self.records[number];
        let (log, first) = (sent.log, *sent.offset.get_or_insert(offset));
        if first != offset {
            let detail = format!("record {number} is in {log} at {first} and at {offset}");
            return violated("duplicate", detail);
        }
        match *self.log(log).numbers.entry(offset).or_insert(number) {
            other if other == number => Ok(()),
            other => violated(
                "unchanged",
                format!("{log} has the records {other} and {number} at {offset}"),
            ),
        }
    }

    pub(super) fn decide(&mut self, number: usize, decision: Transaction) -> Check {
        let known = replace(&mut self.transactions[number], decision);
        match known == decision || known == Transaction::Committing {
            true => Ok(()),
            false => violated(
                "atomic",
                format!("transaction {number} was {known:?}, and is {decision:?}"),
            ),
        }
    }

    /// Returns the known records in a range of offsets.
    fn within(
        &self,
        log: Log,
        range: Range<Offset>,
    ) -> impl DoubleEndedIterator<Item = (Offset, &Sent)> {
        let known = self.logs.get(&log).into_iter();
        let numbers =
            known.flat_map(move |it| it.numbers.range(range.start.min(range.end)..range.end));
        numbers.map(|(offset, number)| (*offset, &self.records[*number]))
    }

    /// Returns the offset from which a partition that ends at `end` must have all records.
    pub(super) fn retained_from(&self, log: Log, end: Offset) -> Offset {
        let deleting = self.logs.get(&log).map_or(Offset::ZERO, |it| it.deleting);
        if log != Log::RECENT {
            return deleting;
        }
        let mut bytes = 0;
        let newest_first = self.records.iter().rev();
        let first = newest_first
            .filter(|it| it.log == log && it.offset < Some(end))
            .find(|it| {
                bytes += it.batch_bytes;
                bytes >= RETENTION_BYTES
            });
        first
            .and_then(|it| it.offset)
            .unwrap_or_default()
            .max(deleting)
    }

    /// Makes the offsets of a restore point the whole history of a partition.
    pub(super) fn rewind(&mut self, log: Log, kept: Range<Offset>, point: PointTimes) -> Check {
        self.adopt_orphans(log, kept.end)?;
        let retained = self.retained_from(log, END);
        let known = self.logs.entry(log).or_default();
        known.deletions.retain(|it| it.0 < point.began);
        let deleted = known.deletions.last().map_or(Offset::ZERO, |it| it.1);
        if !(deleted..=retained).contains(&kept.start) {
            let detail = format!("a point has {kept:?} of {log}, not from {deleted} to {retained}");
            return violated(
                if kept.start < deleted {
                    "revived"
                } else {
                    "retained"
                },
                detail,
            );
        }
        for number in known.numbers.split_off(&kept.end).into_values() {
            self.records[number].batch_bytes = 0;
        }
        (known.deleting, known.deleted, known.stable) = (kept.start, kept.start, kept.end);
        // The records of a restore point get the first epoch.
        known.epochs.clear();
        Ok(())
    }

    /// A point shows a transaction as aborted in each partition in which it was still open.
    pub(super) fn reopen_transactions(&mut self, log: Log, stable_end: Offset) {
        let known = self.logs.entry(log).or_default();
        let stable: BTreeSet<_> = known.numbers.range(..stable_end).map(|it| *it.1).collect();
        let mut parts = BTreeMap::new();
        for (number, sent) in self.records.iter_mut().enumerate() {
            let is_unstable = sent.log == log && !stable.contains(&number);
            let Some(transaction) = sent.transaction.as_mut().filter(|_| is_unstable) else {
                continue;
            };
            if self.transactions[*transaction] != Transaction::Hidden {
                *transaction = *parts.entry(*transaction).or_insert_with(|| {
                    self.transactions.push(Transaction::Committing);
                    self.transactions.len() - 1
                });
            }
        }
    }

    /// Accounts for the batches whose producers were stopped before they had a response.
    fn adopt_orphans(&mut self, log: Log, end: Offset) -> Check {
        for number in 0..self.records.len() {
            let sent = &mut self.records[number];
            if sent.log != log || sent.offset.is_some() || replace(&mut sent.is_orphan, true) {
                continue;
            }
            let (key, is_tombstone) = (sent.key.clone(), sent.value.is_none());
            let numbers = &mut self.logs.entry(log).or_default().numbers;
            let next = numbers
                .last_key_value()
                .map_or(Offset::ZERO, |it| it.0.plus(1));
            match log {
                // Retention counts the batch if it is stored. The only producer has no other.
                Log::RECENT if next < end => self.place(number, next)?,
                Log::RECENT => self.records[number].batch_bytes = 0,
                Log::TABLE if is_tombstone => numbers.retain(|_, it| self.records[*it].key != key),
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns the offset and the time of a retained record.
    pub(super) fn any_record(&self, log: Log, rng: &mut Rng) -> Option<(Offset, TimestampMs)> {
        let first = self.retained_from(log, END);
        let (last, _) = self.within(log, first..END).next_back()?;
        let from = Offset::new(rng.within(first.get()..last.get() + 1));
        let (offset, sent) = self.within(log, from..END).next()?;
        Some((offset, sent.timestamp))
    }

    fn identify(&mut self, log: Log, record: &Record) -> Result<usize, Violation> {
        let text = record.headers.first().and_then(|it| it.value.as_deref());
        let number = text.and_then(|it| str::from_utf8(it).ok()?.parse::<usize>().ok());
        let is_equal = |it: &Sent| {
            (it.log, it.timestamp, Some(&it.key), &it.value)
                == (log, record.timestamp, record.key.as_ref(), &record.value)
        };
        match number.filter(|it| self.records.get(*it).is_some_and(is_equal)) {
            Some(number) => self.place(number, record.offset).map(|()| number),
            None => violated("unchanged", format!("no client sent {record:?} to {log}")),
        }
    }

    /// Checks a response, and adds its visible records to the table.
    pub(super) fn check_fetch(
        &mut self,
        (log, from, isolation): (Log, Offset, Isolation),
        fetched: &Fetched,
        table: &mut Table,
    ) -> Check {
        let invalid = |error| Violation {
            invariant: "unchanged",
            detail: format!("{log} has an invalid batch after {from}: {error}"),
        };
        let mut received = BTreeSet::new();
        for batch in split_batches(fetched.batches.clone()) {
            let batch = batch.map_err(invalid)?;
            let header = batch.header();
            if header.is_control() {
                continue;
            }
            let is_aborted = fetched.aborted.iter().any(|it| {
                it.producer == header.producer_id
                    && (it.first_offset..it.marker_offset).contains(&header.base_offset)
            });
            for record in batch.records().map_err(invalid)? {
                let record = record.map_err(invalid)?;
                let number = self.identify(log, &record)?;
                received.insert(record.offset);
                let transaction = self.records[number].transaction;
                if let Some(number) = transaction.filter(|_| isolation == Isolation::ReadCommitted)
                {
                    let decision = match is_aborted {
                        true => Transaction::Hidden,
                        false => Transaction::Committed,
                    };
                    self.decide(number, decision).map_err(|it| Violation {
                        detail: format!("{} in {log} at {}", it.detail, record.offset),
                        ..it
                    })?;
                }
                if !is_aborted {
                    table.insert(self.records[number].key.clone(), record.offset);
                }
            }
        }
        let mut known = self.within(log, from..fetched.next_offset);
        match known.find(|it| log != Log::TABLE && !received.contains(&it.0)) {
            Some((offset, _)) => violated("skipped", format!("a read of {log} skips {offset}")),
            None => Ok(()),
        }
    }

    /// Checks what a reader of the whole compacted topic has received. A copy can have the
    /// `unstable` records, which it may show as aborted.
    pub(super) fn check_table(&self, table: &Table, unstable: Range<Offset>) -> Check {
        let is_visible = |it: &Sent| {
            it.transaction
                .is_none_or(|it| self.transactions[it] == Transaction::Committed)
        };
        // The compaction of the copy removes such a tombstone with all records of its key.
        let (stable, later) = (unstable.start, self.within(Log::TABLE, unstable));
        let deletes = later.filter(|it| it.1.value.is_none() && !table.contains_key(&it.1.key));
        let mut seen: BTreeSet<_> = deletes.map(|it| &it.1.key).collect();
        for (offset, sent) in self.within(Log::TABLE, Offset::ZERO..stable).rev() {
            if is_visible(sent) && seen.insert(&sent.key) {
                let read = table.get(&sent.key);
                if read.map_or(sent.value.is_some(), |it| *it < offset) {
                    let key = &sent.key;
                    let detail = format!("up to {stable}, {key:?} is at {offset}, not at {read:?}");
                    return violated("compacted", detail);
                }
            }
        }
        Ok(())
    }

    /// The partition must have the records from `retained` on.
    pub(super) fn check_lookup(
        &self,
        log: Log,
        retained: Offset,
        time: TimestampMs,
        found: ListedOffset,
    ) -> Check {
        let mut before = self.within(log, retained..found.offset);
        let earlier = before.find(|it| it.1.timestamp >= time).map(|it| it.0);
        let at = self.within(log, found.offset..found.offset.plus(1)).next();
        let is_wrong = found
            .timestamp
            .is_some_and(|found| found < time || at.is_some_and(|it| it.1.timestamp != found));
        match earlier.is_some() || is_wrong {
            true => violated(
                "lookup",
                format!("the lookup of {time} in {log} finds {found:?}, not {earlier:?}"),
            ),
            false => Ok(()),
        }
    }

    /// Returns the greatest time of the known records in a range.
    pub(super) fn newest_time(&self, log: Log, range: Range<Offset>) -> Option<TimestampMs> {
        self.within(log, range).map(|it| it.1.timestamp).max()
    }
}
