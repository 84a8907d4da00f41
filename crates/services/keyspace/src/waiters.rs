//! The clients that wait for an element. A waiter takes nothing: it is woken, and then pops.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};

use quipu_coordinator::{Now, RequestId};

use crate::{
    promises::Promises,
    store::{Key, Kind, Object, Store},
};

/// The longest time for which an element is left to a woken waiter, whose client may be gone.
const OFFER_TIMEOUT: Duration = Duration::from_millis(100);

type Replies = Vec<(RequestId, ())>;

#[derive(Debug)]
struct Waiter {
    keys: Vec<Key>,
    kind: Kind,
    turn: u64,
    deadline: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct Waiters {
    by_id: BTreeMap<u64, Waiter>,
    /// The ids of each key's waiters, by their turns.
    lines: BTreeMap<(Key, Kind, u64), u64>,
    deadlines: BTreeSet<(Duration, u64)>,
    last_turn: u64,
    /// The number of woken waiters that have not popped yet.
    offers: BTreeMap<Key, usize>,
    offers_end: Option<Duration>,
    pub(crate) promises: Promises,
}

impl Waiters {
    pub(crate) fn count(&self) -> usize {
        self.by_id.len()
    }

    pub(crate) fn line(&self, key: &Key, kind: Kind) -> impl Iterator<Item = RequestId> {
        let turns = (key.clone(), kind, 0)..(key.clone(), kind, u64::MAX);
        self.lines.range(turns).map(|it| RequestId(*it.1))
    }

    pub(crate) fn add(&mut self, id: RequestId, keys: Vec<Key>, kind: Kind, deadline: Duration) {
        self.remove(id);
        self.last_turn += 1;
        let turn = self.last_turn;
        self.lines
            .extend(keys.iter().map(|key| ((key.clone(), kind, turn), id.0)));
        self.deadlines.insert((deadline, id.0));
        self.by_id.insert(
            id.0,
            Waiter {
                keys,
                kind,
                turn,
                deadline,
            },
        );
    }

    pub(crate) fn remove(&mut self, id: RequestId) {
        if let Some(waiter) = self.by_id.remove(&id.0) {
            self.deadlines.remove(&(waiter.deadline, id.0));
            for key in waiter.keys {
                self.lines.remove(&(key, waiter.kind, waiter.turn));
            }
        }
    }

    /// Ends one offer, because an element has left.
    pub(crate) fn settle(&mut self, key: &Key) {
        self.promises.settle(key);
        if let Some(offers) = self.offers.get_mut(key) {
            *offers = offers.saturating_sub(1);
        }
    }

    pub(crate) fn settle_all(&mut self, key: &Key) {
        self.promises.settle_all(key);
        self.offers.remove(key);
    }

    /// Wakes one waiter for each element without an offer.
    pub(crate) fn wake(&mut self, key: &Key, store: &Store, now: Now, replies: &mut Replies) {
        let Some(queue) = store.get(key, now).and_then(Object::collection) else {
            return;
        };
        let free = queue
            .len()
            .saturating_sub(self.offers.get(key).copied().unwrap_or(0));
        for id in Vec::from_iter(self.line(key, queue.kind).take(free)) {
            self.remove(id);
            replies.push((id, ()));
            self.promises.add(key, now.elapsed);
            *self.offers.entry(key.clone()).or_default() += 1;
            self.offers_end.get_or_insert(now.elapsed + OFFER_TIMEOUT);
        }
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        let first = self.deadlines.first().map(|it| it.0);
        first.into_iter().chain(self.offers_end).min()
    }

    pub(crate) fn tick(&mut self, store: &Store, now: Now, replies: &mut Replies) {
        while let Some(&(_, id)) = self.deadlines.first().filter(|it| it.0 <= now.elapsed) {
            self.remove(RequestId(id));
            replies.push((RequestId(id), ()));
        }
        if self.offers_end.take_if(|it| *it <= now.elapsed).is_some() {
            self.promises.trim(now.elapsed);
            for key in mem::take(&mut self.offers).keys() {
                self.wake(key, store, now, replies);
            }
        }
    }
}
