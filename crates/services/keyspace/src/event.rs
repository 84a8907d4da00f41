//! The store as one step sees it: at a fixed time, within limits, and with a way back.

use std::{cell::Cell, collections::BTreeMap, ops::Range};

use bytes::Bytes;
use quipu_coordinator::Now;
use twox_hash::XxHash3_64;

use crate::{
    host::Host,
    limits::Limits,
    messages::Message,
    record::{Entry, size_of_change},
    reply::Error,
    store::{Change, Collection, Element, Journal, Key, Kind, Object, Place, Store, Undo},
};

/// A unit of work is about one visit of a small element.
pub(crate) const MAX_WORK: usize = if cfg!(test) { 200_000 } else { 20_000_000 };

/// Stands for a missing key.
static EMPTY: Collection = Collection::new(Kind::Set);

/// What a step has done so far.
#[derive(Default)]
pub(crate) struct Progress {
    pub(crate) entries: Vec<Entry>,
    pub(crate) journal: Vec<Undo>,
    pub(crate) written_bytes: usize,
    pub(crate) work: Cell<usize>,
    /// The number of elements that have left lists and sorted sets.
    pub(crate) taken_elements: usize,
    /// The first key from which it has removed what can be a job.
    pub(crate) removed_from: Option<Key>,
    /// The keys that had an expiry when they lost what can be a job, or have one after the step.
    pub(crate) expiries: BTreeMap<Key, i64>,
    pub(crate) has_script_read_values: bool,
    /// The number of elements that have left sorted sets.
    pub(crate) taken_members: usize,
    /// Whether it has replaced a collection that has expired only by this node's clock.
    needs_confirmed_time: bool,
}

impl Progress {
    /// Returns the number of elements that the step has added to lists.
    pub(crate) fn pushed_elements(&self) -> usize {
        let counts = self.entries.iter().map(|it| match it {
            Entry::Key(_, Change::Put(Kind::List, _, elements)) => elements.len(),
            _ => 0,
        });
        counts.sum()
    }

    /// Returns the sorted sets to which the step has added.
    pub(crate) fn filled_sets(&self) -> impl Iterator<Item = &Key> {
        self.entries.iter().filter_map(|it| match it {
            Entry::Key(key, Change::Put(Kind::Sorted, ..)) => Some(key),
            _ => None,
        })
    }
}

pub(crate) struct Event<'a> {
    pub(crate) limits: Limits,
    pub(crate) store: &'a mut Store,
    pub(crate) host: &'a dyn Host,
    pub(crate) now: Now,
    pub(crate) last_message: u64,
    pub(crate) random: Cell<u64>,
    pub(crate) progress: Progress,
}

impl Event<'_> {
    pub(crate) fn now_ms(&self) -> i64 {
        self.now.wall.get()
    }

    pub(crate) fn random_below(&self, end: u64) -> u64 {
        self.random
            .update(|it| XxHash3_64::oneshot(&it.to_le_bytes()));
        self.random.get() % end
    }

    /// Once this fails, it fails for the rest of the step, which is then undone.
    pub(crate) fn check_limits(&self) -> Result<(), Error> {
        if self.progress.needs_confirmed_time {
            let text = "TRYAGAIN a key has expired at a time that most nodes do not confirm, so \
                nothing was changed: retry shortly, and check the clocks of the nodes";
            return Err(Error(text.into()));
        }
        self.limits.check_step(self.progress.written_bytes)?;
        match self.progress.work.get() <= MAX_WORK {
            true => Ok(()),
            false => Err(Error::limit(
                "the command, transaction or script reads too much, so nothing was changed: use \
                 smaller ranges, shorter patterns or SCAN",
            )),
        }
    }

    pub(crate) fn spend(&self, work: usize) -> Result<(), Error> {
        self.progress.work.update(|it| it.saturating_add(work));
        self.check_limits()
    }

    pub(crate) fn get(&self, key: &Key) -> Option<&Object> {
        self.store.get(key, self.now)
    }

    /// Like [`Event::get`], but fails for the key of a stream.
    pub(crate) fn object(&self, key: &Key) -> Result<Option<&Object>, Error> {
        match self.get(key) {
            None if key.database == 0 && self.host.is_stream(&key.name) => Err(Error::wrong_type()),
            object => Ok(object),
        }
    }

    pub(crate) fn text(&self, key: &Key) -> Result<Option<Bytes>, Error> {
        let text = self
            .object(key)?
            .map(|it| it.text().ok_or_else(Error::wrong_type));
        Ok(text.transpose()?.cloned())
    }

    /// A missing key has an empty collection.
    pub(crate) fn collection(&self, key: &Key, kind: Kind) -> Result<&Collection, Error> {
        let Some(object) = self.object(key)? else {
            return Ok(&EMPTY);
        };
        let found = object.collection().filter(|it| it.kind == kind);
        found.ok_or_else(Error::wrong_type)
    }

    /// Like [`Event::collection`], for a command that looks for a rank.
    pub(crate) fn ranked(&self, key: &Key, kind: Kind) -> Result<&Collection, Error> {
        let collection = self.collection(key, kind)?;
        self.spend(collection.len() >> 12).map(|()| collection)
    }

    /// Like [`Event::collection`], for a command that visits all elements.
    pub(crate) fn whole(&self, key: &Key, kind: Kind) -> Result<&Collection, Error> {
        let collection = self.collection(key, kind)?;
        self.spend(collection.work()).map(|()| collection)
    }

    pub(crate) fn log(&mut self, entry: Entry) -> Result<(), Error> {
        self.progress.written_bytes += entry.size();
        self.progress.entries.push(entry);
        self.check_limits()
    }

    /// Returns whether a collection has expired only by this node's clock.
    fn is_expiry_in_doubt(&self, key: &Key) -> bool {
        let is_hidden = |it: &Object| it.kind().is_some() && !it.is_live(self.now);
        !self.now.confirmed && self.store.stored(key).is_some_and(is_hidden)
    }

    /// Returns whether a key can get elements of a kind.
    pub(crate) fn accepts(&self, key: &Key, kind: Kind) -> bool {
        self.collection(key, kind).is_ok() && !self.is_expiry_in_doubt(key)
    }

    fn can_have_jobs(&self, key: &Key) -> bool {
        let kind = self.get(key).and_then(Object::kind);
        matches!(kind, Some(Kind::List | Kind::Sorted | Kind::Set))
    }

    fn change(&mut self, key: &Key, change: Change) -> Result<(), Error> {
        self.progress.needs_confirmed_time |= self.is_expiry_in_doubt(key);
        if matches!(change, Change::Cut(..) | Change::Delete | Change::Set(..))
            && self.can_have_jobs(key)
        {
            self.progress
                .removed_from
                .get_or_insert_with(|| key.clone());
            if let Some(at) = self.get(key).and_then(|it| it.expires_ms) {
                self.progress.expiries.insert(key.clone(), at);
            }
        }
        let (progress, size) = (&mut self.progress, size_of_change(&change));
        self.store
            .apply(key, change.clone(), Journal(Some(&mut progress.journal)));
        match (progress.entries.last_mut(), change) {
            (Some(Entry::Key(last, Change::Put(.., all))), Change::Put(.., more))
                if last == key =>
            {
                all.extend(more);
                progress.written_bytes += size;
                self.check_limits()
            }
            (_, change) => self.log(Entry::Key(key.clone(), change)),
        }
    }

    pub(crate) fn set(
        &mut self,
        key: &Key,
        value: &[u8],
        expires_ms: Option<i64>,
    ) -> Result<(), Error> {
        // A slice would keep the whole request in memory.
        self.change(key, Change::Set(Bytes::copy_from_slice(value), expires_ms))
    }

    /// Sets a string, and keeps its expiry.
    pub(crate) fn update(&mut self, key: &Key, value: &[u8]) -> Result<(), Error> {
        self.set(key, value, self.get(key).and_then(|it| it.expires_ms))
    }

    /// Returns whether the key has existed.
    pub(crate) fn delete(&mut self, key: &Key) -> Result<bool, Error> {
        match self.get(key) {
            Some(_) => self.change(key, Change::Delete).map(|()| true),
            None => Ok(false),
        }
    }

    /// Changes the expiry of an existing key. A time that has passed deletes it.
    pub(crate) fn expire(&mut self, key: &Key, expires_ms: Option<i64>) -> Result<(), Error> {
        let change = match self.get(key).and_then(Object::text) {
            _ if expires_ms.is_some_and(|it| it <= self.now_ms()) => Change::Delete,
            Some(text) => Change::Set(text.clone(), expires_ms),
            None => Change::Expire(expires_ms),
        };
        self.change(key, change)
    }

    /// Adds or replaces an element. The caller has checked the type of the key.
    pub(crate) fn put(&mut self, key: &Key, kind: Kind, element: Element) -> Result<(), Error> {
        let expires_ms = self.get(key).and_then(|it| it.expires_ms);
        self.change(key, Change::Put(kind, expires_ms, vec![element]))
    }

    /// Removes the `count` elements between two places. The last element takes the key with it.
    fn cut(&mut self, key: &Key, places: (Place, Place), count: usize) -> Result<(), Error> {
        let collection = self.get(key).and_then(Object::collection).unwrap_or(&EMPTY);
        let change = match collection.len() == count {
            true => Change::Delete,
            false => Change::Cut(places.0, places.1),
        };
        let kind = collection.kind;
        if kind.is_queue() {
            self.progress.taken_elements += count;
        }
        if kind == Kind::Sorted {
            self.progress.taken_members += count;
        }
        self.spend(count)?;
        self.change(key, change)
    }

    /// Removes an existing element.
    pub(crate) fn remove(&mut self, key: &Key, place: Place) -> Result<(), Error> {
        self.cut(key, (place.clone(), place), 1)
    }

    pub(crate) fn remove_ranks(
        &mut self,
        key: &Key,
        kind: Kind,
        ranks: Range<usize>,
    ) -> Result<(), Error> {
        let elements = &self.ranked(key, kind)?.elements;
        let place = |rank| Some(elements.at(rank)?.place.clone());
        match place(ranks.start).zip(ranks.clone().next_back().and_then(place)) {
            Some(places) => self.cut(key, places, ranks.len()),
            None => Ok(()),
        }
    }

    /// Replaces any object with a collection. Without elements, the key is deleted.
    pub(crate) fn replace(
        &mut self,
        key: &Key,
        kind: Kind,
        elements: Vec<Element>,
    ) -> Result<(), Error> {
        self.object(key)?;
        self.delete(key)?;
        elements
            .into_iter()
            .try_for_each(|it| self.put(key, kind, it))
    }

    pub(crate) fn flush(&mut self, database: u8) -> Result<(), Error> {
        if self.progress.removed_from.is_none() {
            let keys = self.store.database(database).objects.keys();
            let first = keys
                .filter(|it| self.can_have_jobs(it))
                .min_by_key(|it| &it.name);
            self.progress.removed_from = first.cloned();
        }
        self.progress.journal.push(self.store.flush(database));
        self.log(Entry::Flush(database))
    }

    /// Lets the expiries that the step has set or removed replace those that its keys had.
    pub(crate) fn note_last_expiries(&mut self) {
        let mut expiries = std::mem::take(&mut self.progress.expiries);
        let keys = Vec::from_iter(expiries.keys().chain(&self.progress.removed_from).cloned());
        for key in keys.into_iter().filter(|it| self.can_have_jobs(it)) {
            match self.get(&key).and_then(|it| it.expires_ms) {
                Some(at) => expiries.insert(key, at),
                None => expiries.remove(&key),
            };
        }
        self.progress.expiries = expiries;
    }

    pub(crate) fn publish(&mut self, channel: &[u8], payload: &[u8]) -> Result<(), Error> {
        self.last_message += 1;
        self.log(Entry::Message(Message {
            number: self.last_message,
            channel: Bytes::copy_from_slice(channel),
            payload: Bytes::copy_from_slice(payload),
        }))
    }
}
