//! The items that were sent, and the work that each consumer owes for them.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;

use super::{Consumer, Input, Kind};
use crate::{
    brokers::bucket::PointTimes,
    invariants::{Check, violated},
};

#[derive(Clone, Debug, Default)]
pub(super) struct Account {
    /// The items by their numbers.
    pub(super) items: Vec<Item>,
    /// The lives of each consumer, the oldest first.
    lives: BTreeMap<&'static str, Vec<Life>>,
    /// The number of lives so far, including those that a restore has undone.
    births: usize,
}

/// Each time is that of a confirmation, unless its comment says otherwise.
#[derive(Clone, Copy, Debug)]
pub(super) struct Item {
    pub(super) input: Input,
    pub(super) stored: Option<Instant>,
    /// The time of the request.
    pub(super) removing: Option<Instant>,
    pub(super) removed: Option<Instant>,
}

/// A group or a queue from its creation to its deletion. It starts at the first item.
#[derive(Clone, Debug)]
pub(super) struct Life {
    pub(super) number: usize,
    /// The time of the first request.
    creating: Instant,
    pub(super) created: Option<Instant>,
    /// The time of the first request.
    pub(super) deleting: Option<Instant>,
    pub(super) deleted: Option<Instant>,
    settled: BTreeMap<usize, Instant>,
    /// The number of restores that may have repeated each item.
    repeats: BTreeMap<usize, usize>,
}

impl Account {
    /// Returns the numbers of new items.
    pub(super) fn add(&mut self, input: Input, count: usize) -> std::ops::Range<usize> {
        let item = Item {
            input,
            stored: None,
            removing: None,
            removed: None,
        };
        let numbers = self.items.len()..self.items.len() + count;
        self.items.resize(numbers.end, item);
        numbers
    }

    pub(super) fn begin_life(&mut self, consumer: Consumer) {
        self.births += 1;
        self.lives.entry(consumer.name).or_default().push(Life {
            number: self.births,
            creating: Instant::now(),
            created: None,
            deleting: None,
            deleted: None,
            settled: BTreeMap::new(),
            repeats: BTreeMap::new(),
        });
    }

    /// Returns the newest life. Each consumer has one from before the first restore point.
    pub(super) fn life(&mut self, consumer: Consumer) -> &mut Life {
        let lives = self.lives.entry(consumer.name).or_default();
        let newest = lives.len() - 1;
        &mut lives[newest]
    }

    pub(super) fn settle(&mut self, consumer: Consumer, items: impl Iterator<Item = usize>) {
        let settled = items.map(|it| (it, Instant::now()));
        self.life(consumer).settled.extend(settled);
    }

    pub(super) fn check_delivery(&mut self, consumer: Consumer, items: &[usize]) -> Check {
        let life = self.life(consumer);
        match items.iter().find(|it| life.settled.contains_key(it)) {
            Some(item) => violated(
                "revived",
                format!("{} receives the settled item {item}", consumer.name),
            ),
            None => Ok(()),
        }
    }

    /// Keeps only the facts that a restore point must have.
    pub(super) fn rewind(&mut self, point: PointTimes) {
        for item in &mut self.items {
            item.stored.take_if(|it| *it >= point.began);
            item.removing.take_if(|it| *it > point.stored);
            item.removed.take_if(|it| *it >= point.positions);
        }
        for lives in self.lives.values_mut() {
            lives.retain(|it| it.creating <= point.stored);
            let Some(life) = lives.last_mut() else {
                continue;
            };
            life.deleting.take_if(|it| *it > point.stored);
            life.deleted.take_if(|it| *it >= point.positions);
            // The point may or may not have this life, so the consumer deletes it.
            if life.created.is_none_or(|it| it >= point.began) {
                life.deleting = Some(life.creating);
            }
            life.settled.retain(|_, at| *at < point.positions);
            for item in (0..self.items.len()).filter(|it| !life.settled.contains_key(it)) {
                *life.repeats.entry(item).or_default() += 1;
            }
        }
    }

    /// Compares the items that an input has with this account from before they were read.
    pub(super) fn check_input(&self, input: Input, present: &BTreeSet<usize>) -> Check {
        let items = self.items.iter().enumerate();
        for (number, item) in items.filter(|it| it.1.input == input) {
            let (invariant, verb) = match present.contains(&number) {
                true if item.removed.is_some() => ("revived", "has"),
                false if item.stored.is_some() && item.removing.is_none() => ("kept", "lacks"),
                _ => continue,
            };
            return violated(invariant, format!("{input:?} {verb} {number}: {item:?}"));
        }
        Ok(())
    }

    /// Checks the number of outputs of each item below `end`.
    pub(super) fn check_output(
        &mut self,
        consumer: Consumer,
        end: usize,
        present: &BTreeSet<usize>,
        outputs: &BTreeMap<usize, usize>,
    ) -> Check {
        for number in 0..end {
            let item = self.items[number];
            let is_owed = item.input == consumer.input
                && item.removing.is_none()
                && (item.stored.is_some() || present.contains(&number));
            let life = self.life(consumer);
            let most = 1 + life.repeats.get(&number).unwrap_or(&0);
            let count = outputs.get(&number).copied().unwrap_or(0);
            let invariant = match count {
                0 if is_owed => "continued",
                _ if count > most && consumer.kind == Kind::Copier => "once",
                _ => continue,
            };
            let (name, life) = (consumer.name, life.number);
            let detail = format!("life {life} of {name} has {count} outputs for item {number}");
            return violated(invariant, detail);
        }
        Ok(())
    }
}
