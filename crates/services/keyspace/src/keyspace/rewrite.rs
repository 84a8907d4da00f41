//! Writes the state again in portions, between which other events run.
//!
//! Everything that exists from the first portion to the last one keeps its place, so the cursor
//! passes it. Everything else has records of its own in that time. The log before the first portion
//! is then not needed.

use bytes::Bytes;
use quipu_coordinator::Rewritten;

use super::{Effects, Keyspace};
use crate::{
    packing::{Packer, Unpacker},
    record::{Entry, pack_place, unpack_database, unpack_place},
    store::{Change, Key, Object, Place, Value},
};

/// The tests use small portions, so that the cursor often rests inside a collection.
const PORTION_BYTES: usize = if cfg!(test) { 700 } else { 512 << 10 };

/// The next item to write. The parts of the state come in this order.
enum Cursor {
    Key(Key, Place),
    Script(String),
    Outcome(u64, u64),
}

impl Cursor {
    fn pack(&self) -> Bytes {
        let mut out = Packer::default();
        match self {
            Self::Key(key, place) => {
                pack_place(place, out.byte(b'k').byte(key.database).bytes(&key.name))
            }
            Self::Script(hash) => out.byte(b's').rest(hash.as_bytes()),
            Self::Outcome(session, number) => out.byte(b'o').number(*session).number(*number),
        };
        out.finish()
    }

    fn unpack(input: &mut Unpacker<'_>) -> Option<Self> {
        Some(match input.byte()? {
            b'k' => Self::Key(
                Key::new(unpack_database(input)?, input.bytes()?),
                unpack_place(input)?,
            ),
            b's' => Self::Script(str::from_utf8(input.0).ok()?.to_owned()),
            b'o' => Self::Outcome(input.number()?, input.number()?),
            _ => return None,
        })
    }
}

#[derive(Default)]
struct Portion {
    entries: Vec<Entry>,
    bytes: usize,
}

impl Portion {
    fn is_full(&self) -> bool {
        self.bytes >= PORTION_BYTES
    }

    fn add(&mut self, entry: Entry) {
        self.bytes += entry.weight();
        self.entries.push(entry);
    }

    /// Returns the place at which the next portion continues, unless the object is complete.
    fn add_object(&mut self, key: &Key, object: &Object, from: Place) -> Option<Place> {
        let entry = |change| Entry::Key(key.clone(), change);
        let collection = match &object.value {
            _ if self.is_full() => return Some(from),
            Value::Collection(collection) => collection,
            Value::Text(text) => {
                self.add(entry(Change::Set(text.clone(), object.expires_ms)));
                return None;
            }
        };
        let mut rest = collection.elements.since(from.order, &from.name);
        let (mut elements, mut bytes) = (Vec::new(), self.bytes);
        while bytes < PORTION_BYTES
            && let Some(element) = rest.next()
        {
            bytes += collection.kind.size_of(element);
            elements.push(element.clone());
        }
        self.add(entry(Change::Put(
            collection.kind,
            object.expires_ms,
            elements,
        )));
        rest.next().map(|it| it.place.clone())
    }
}

impl Rewritten for Keyspace {
    /// Returns the weight of the log since the start of the last rewrite, and the bytes in memory.
    fn sizes(&self) -> (usize, usize) {
        let owed: usize = self.holds.entries().map(|it| it.weight()).sum();
        (
            self.logged_bytes,
            self.used_bytes() + self.outcomes.parked_bytes() + owed,
        )
    }

    /// Writes the portion at a cursor, or the first one. Returns the next cursor, or `None` at the
    /// end. A cursor stays valid when the state is loaded again.
    fn rewrite(&mut self, after: Option<Bytes>, effects: &mut Effects) -> Option<Bytes> {
        let mut portion = Portion::default();
        let cursor = after.and_then(|it| Cursor::unpack(&mut Unpacker(&it)));
        if cursor.is_none() {
            self.logged_bytes = 0;
            if self.messages.last() > 0 {
                portion.add(Entry::LastMessage(self.messages.last()));
            }
            self.returns.entries().for_each(|it| portion.add(it));
            self.holds.entries().for_each(|it| portion.add(it));
        }
        let next = match cursor {
            None => self.fill_from_key(&Key::default(), &Place::default(), &mut portion),
            Some(Cursor::Key(key, place)) => self.fill_from_key(&key, &place, &mut portion),
            Some(Cursor::Script(hash)) => self.fill_from_script(hash, &mut portion),
            Some(Cursor::Outcome(session, number)) => {
                self.fill_from_outcome((session, number), &mut portion)
            }
        };
        for entry in portion.entries {
            self.log(entry, effects);
        }
        next.as_ref().map(Cursor::pack)
    }
}

impl Keyspace {
    fn fill_from_key(&self, first: &Key, place: &Place, portion: &mut Portion) -> Option<Cursor> {
        let databases = self.store.databases().iter();
        for (key, object) in databases.flat_map(|it| it.objects.range(first..)) {
            let from = if key == first {
                place.clone()
            } else {
                Place::default()
            };
            if let Some(next) = portion.add_object(key, object, from) {
                return Some(Cursor::Key(key.clone(), next));
            }
        }
        self.fill_from_script(String::new(), portion)
    }

    fn fill_from_script(&self, first: String, portion: &mut Portion) -> Option<Cursor> {
        for (hash, source) in self.scripts.sources.by_hash.range(first..) {
            if portion.is_full() {
                return Some(Cursor::Script(hash.clone()));
            }
            portion.add(Entry::Script(source.clone()));
        }
        self.fill_from_outcome((0, 0), portion)
    }

    fn fill_from_outcome(&self, first: (u64, u64), portion: &mut Portion) -> Option<Cursor> {
        for ((session, number), entry) in self.outcomes.entries(first) {
            if portion.is_full() {
                return Some(Cursor::Outcome(session, number));
            }
            portion.add(entry);
        }
        None
    }
}
