//! Compares what the copiers have reported with what `read_committed` readers have received.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};

/// The transaction name in the copies of a worker, which does not show its transactions.
pub(super) const UNNAMED: &str = "-";

/// A partition and an offset.
pub(super) type Position = (u32, u64);

/// A record of the output topic.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Output {
    pub(super) position: Position,
    pub(super) group: String,
    pub(super) input: Position,
    transaction: String,
}

impl Output {
    /// Parses a value of the form `GROUP PARTITION OFFSET TRANSACTION`.
    pub(super) fn parse(position: Position, value: &str) -> Result<Self> {
        let [group, partition, offset, transaction] = value.split(' ').collect::<Vec<_>>()[..]
        else {
            bail!("no copier has written the value {value:?} at {position:?}");
        };
        Ok(Self {
            position,
            group: group.to_owned(),
            input: (partition.parse()?, offset.parse()?),
            transaction: transaction.to_owned(),
        })
    }
}

/// What a copier knows about a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// The copier has sent all records and offsets, and has received the responses.
    Open,
    /// The copier is about to commit. Without a later report, both outcomes are correct.
    Committing,
    Committed,
    Aborted,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Anomaly {
    /// A reader received a record of a transaction that was aborted or never asked to commit.
    AbortedRead,
    /// A reader received only some records of a transaction.
    Torn,
    /// A committed transaction or the copy of an input is missing.
    Lost,
    Duplicated,
    /// A reader received the records of a partition out of order.
    Reordered,
    /// Two readers received different records.
    Diverged,
}

#[derive(Debug)]
struct Transaction {
    stage: Stage,
    records: usize,
    trial: u32,
}

/// The last report on each transaction, and the records of the live reader.
#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) trial: u32,
    pub(super) live: Vec<Output>,
    transactions: BTreeMap<String, Transaction>,
}

type Violations = Vec<(Anomaly, String)>;

impl History {
    /// Records a line of the form `STAGE TRANSACTION RECORDS`. Returns `None` for other lines.
    pub(super) fn report(&mut self, line: &str) -> Option<Stage> {
        let (stage, rest) = line.split_once(' ')?;
        let (name, records) = rest.split_once(' ')?;
        let stage = match stage {
            "open" => Stage::Open,
            "committing" => Stage::Committing,
            "committed" => Stage::Committed,
            "aborted" => Stage::Aborted,
            _ => return None,
        };
        let transaction = Transaction {
            stage,
            records: records.parse().ok()?,
            trial: self.trial,
        };
        self.transactions.insert(name.to_owned(), transaction);
        Some(stage)
    }

    /// Returns the number of transactions by their last report.
    pub(super) fn counts(&self) -> BTreeMap<Stage, usize> {
        tally(self.transactions.values().map(|known| known.stage))
    }

    /// Checks a complete reading of the output. Each group must have copied each input partition up
    /// to its offset in `ends`.
    pub(super) fn check(&self, read: &[Output], groups: &[&str], ends: &[u64]) -> Violations {
        let mut violations = self.check_transactions(read);
        violations.extend(check_inputs(read, groups, ends));
        let mut last = BTreeMap::new();
        for output in read {
            let (partition, offset) = output.position;
            if last.insert(partition, offset) >= Some(offset) {
                violations.push((Anomaly::Reordered, format!("{output:?}")));
            }
        }
        let (live, read) = (BTreeSet::from_iter(&self.live), BTreeSet::from_iter(read));
        let differing = live.symmetric_difference(&read);
        violations.extend(differing.map(|output| (Anomaly::Diverged, format!("{output:?}"))));
        violations
    }

    fn check_transactions(&self, read: &[Output]) -> Violations {
        let mut received = tally(read.iter().map(|output| output.transaction.as_str()));
        received.remove(UNNAMED);
        let mut violations = Vec::new();
        for (name, known) in &self.transactions {
            let count = received.remove(name.as_str()).unwrap_or(0);
            let anomaly = match (known.stage, count) {
                (Stage::Committed, 0) => Anomaly::Lost,
                (Stage::Open | Stage::Aborted, 1..) => Anomaly::AbortedRead,
                (_, 1..) if count < known.records => Anomaly::Torn,
                _ => continue,
            };
            let text = format!(
                "{count} of the {} records of {name} were read ({:?} in trial {})",
                known.records, known.stage, known.trial
            );
            violations.push((anomaly, text));
        }
        for name in received.keys() {
            violations.push((Anomaly::AbortedRead, format!("{name} was never completed")));
        }
        violations
    }
}

fn check_inputs(read: &[Output], groups: &[&str], ends: &[u64]) -> Violations {
    let copies = tally(read.iter().map(|copy| (copy.group.as_str(), copy.input)));
    let partitions = (0..).zip(ends);
    let inputs = partitions.flat_map(|(partition, &end)| (0..end).map(move |at| (partition, at)));
    let mut violations = Vec::new();
    for input in inputs {
        for &group in groups {
            let count = copies.get(&(group, input)).copied().unwrap_or(0);
            let anomaly = match count {
                0 => Anomaly::Lost,
                1 => continue,
                _ => Anomaly::Duplicated,
            };
            let text = format!("group {group} has {count} copies of the input {input:?}");
            violations.push((anomaly, text));
        }
    }
    violations
}

fn tally<T: Ord>(items: impl Iterator<Item = T>) -> BTreeMap<T, usize> {
    let mut counts = BTreeMap::new();
    for item in items {
        *counts.entry(item).or_default() += 1;
    }
    counts
}
