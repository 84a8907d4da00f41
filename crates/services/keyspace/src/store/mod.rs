//! The objects of all databases, their memory, and the way back from each change.

mod collection;
mod element;
mod object;
mod ranked;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use quipu_coordinator::Now;

pub use self::element::scan_position;
pub(crate) use self::{
    collection::{Collection, Kind},
    element::{Element, Place},
    object::{Change, KEY_BYTES, Key, Object, Value},
};

pub const DATABASES: u8 = 16;
pub const MAX_KEY_BYTES: usize = 1024;

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Database {
    pub(crate) objects: BTreeMap<Key, Object>,
    pub(crate) expiries: BTreeSet<(i64, Key)>,
    /// The lists by their lengths.
    pub(crate) lists: BTreeSet<(usize, Key)>,
    /// The sorted sets by their lengths. Job frameworks keep retries and dead jobs in them.
    pub(crate) sorted_sets: BTreeSet<(usize, Key)>,
    bytes: usize,
}

/// What the indexes and sums of a database know about an object.
#[derive(Default)]
struct Summary {
    bytes: usize,
    expires_ms: Option<i64>,
    list_length: Option<usize>,
    sorted_length: Option<usize>,
}

impl Summary {
    fn of(key: &Key, object: Option<&Object>) -> Self {
        let length = |kind| {
            let collection = object?.collection().filter(|it| it.kind == kind);
            collection.map(Collection::len)
        };
        object.map_or_else(Self::default, |object| Self {
            bytes: object.size(key),
            expires_ms: object.expires_ms,
            list_length: length(Kind::List),
            sorted_length: length(Kind::Sorted),
        })
    }
}

fn reindex<T: Ord>(index: &mut BTreeSet<(T, Key)>, key: &Key, old: Option<T>, new: Option<T>) {
    if old != new {
        if let Some(old) = old {
            index.remove(&(old, key.clone()));
        }
        index.extend(new.map(|it| (it, key.clone())));
    }
}

impl Database {
    fn account(&mut self, key: &Key, old: Summary, new: Summary) {
        self.bytes = self.bytes + new.bytes - old.bytes;
        reindex(&mut self.expiries, key, old.expires_ms, new.expires_ms);
        reindex(&mut self.lists, key, old.list_length, new.list_length);
        reindex(
            &mut self.sorted_sets,
            key,
            old.sorted_length,
            new.sorted_length,
        );
    }

    fn replace(&mut self, key: &Key, object: Option<Object>) -> Undo {
        let new = Summary::of(key, object.as_ref());
        let old = match object {
            Some(object) => self.objects.insert(key.clone(), object),
            None => self.objects.remove(key),
        };
        self.account(key, Summary::of(key, old.as_ref()), new);
        Undo::Object(key.clone(), old)
    }

    /// Changes a collection or its expiry, if it exists.
    fn edit(&mut self, key: &Key, edit: impl FnOnce(&mut Collection, &mut Option<i64>)) {
        let Some(object) = self.objects.get_mut(key) else {
            return;
        };
        let old = Summary::of(key, Some(object));
        if let Value::Collection(collection) = &mut object.value {
            edit(collection, &mut object.expires_ms);
        }
        let new = Summary::of(key, Some(object));
        self.account(key, old, new);
    }
}

/// Reverts a part of a change.
pub(crate) enum Undo {
    Object(Key, Option<Object>),
    Change(Key, Change),
    Database(u8, Database),
}

/// Collects the way back, unless it is `None`.
pub(crate) struct Journal<'a>(pub(crate) Option<&'a mut Vec<Undo>>);

impl Journal<'_> {
    fn add(&mut self, undo: Undo) {
        if let Some(journal) = &mut self.0 {
            journal.push(undo);
        }
    }
}

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Store {
    databases: [Database; DATABASES as usize],
}

impl Store {
    pub(crate) fn databases(&self) -> &[Database; DATABASES as usize] {
        &self.databases
    }

    pub(crate) fn database(&self, database: u8) -> &Database {
        &self.databases[usize::from(database)]
    }

    pub(crate) fn bytes(&self) -> usize {
        self.databases.iter().map(|it| it.bytes).sum()
    }

    /// Returns an object even if it has expired.
    pub(crate) fn stored(&self, key: &Key) -> Option<&Object> {
        self.database(key.database).objects.get(key)
    }

    pub(crate) fn get(&self, key: &Key, now: Now) -> Option<&Object> {
        self.stored(key).filter(|it| it.is_live(now))
    }

    /// Returns the key that expires first, after its time.
    pub(crate) fn next_expiry(&self) -> Option<&(i64, Key)> {
        self.databases
            .iter()
            .filter_map(|it| it.expiries.first())
            .min()
    }

    pub(crate) fn apply(&mut self, key: &Key, change: Change, mut journal: Journal<'_>) {
        let database = &mut self.databases[usize::from(key.database)];
        let undo = |change| Undo::Change(key.clone(), change);
        match change {
            Change::Set(text, expires_ms) => {
                let value = Value::Text(text);
                journal.add(database.replace(key, Some(Object { value, expires_ms })));
            }
            Change::Delete => journal.add(database.replace(key, None)),
            Change::Expire(new) => database.edit(key, |_, expires_ms| {
                journal.add(undo(Change::Expire(mem::replace(expires_ms, new))));
            }),
            Change::Cut(first, last) => database.edit(key, |it, expires_ms| {
                journal.add(undo(Change::Put(
                    it.kind,
                    *expires_ms,
                    it.cut(&first, &last),
                )));
            }),
            Change::Put(kind, expires_ms, elements) => {
                let old = database.objects.get(key);
                if old.is_none_or(|it| it.kind() != Some(kind) || it.expires_ms != expires_ms) {
                    let value = Value::Collection(Box::new(Collection::new(kind)));

                    journal.add(database.replace(key, Some(Object { value, expires_ms })));
                }
                database.edit(key, |collection, _| {
                    for element in elements {
                        let place = journal.0.is_some().then(|| element.place.clone());
                        match (collection.put(element), place) {
                            (_, None) => {}
                            (Some(old), _) => {
                                journal.add(undo(Change::Put(kind, expires_ms, vec![old])))
                            }
                            (None, Some(it)) => journal.add(undo(Change::Cut(it.clone(), it))),
                        }
                    }
                });
            }
        }
    }

    pub(crate) fn flush(&mut self, database: u8) -> Undo {
        Undo::Database(
            database,
            mem::take(&mut self.databases[usize::from(database)]),
        )
    }

    pub(crate) fn revert(&mut self, journal: Vec<Undo>) {
        for undo in journal.into_iter().rev() {
            match undo {
                Undo::Object(key, object) => {
                    self.databases[usize::from(key.database)].replace(&key, object);
                }
                Undo::Change(key, change) => self.apply(&key, change, Journal(None)),
                Undo::Database(index, database) => self.databases[usize::from(index)] = database,
            }
        }
    }
}
