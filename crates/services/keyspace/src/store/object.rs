//! A key, what it holds, and the changes of that.

use std::sync::Arc;

use bytes::Bytes;
use quipu_coordinator::Now;

use super::{
    collection::{Collection, Kind},
    element::{Element, Place, scan_position},
};

/// The memory of a key beside its name and its value.
pub(crate) const KEY_BYTES: usize = 256;

/// The keys of a database are in the order of `SCAN`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) database: u8,
    pub(crate) position: u64,
    pub(crate) name: Arc<[u8]>,
}

impl Key {
    pub(crate) fn new(database: u8, name: &[u8]) -> Self {
        Self {
            database,
            position: scan_position(name),
            name: name.into(),
        }
    }

    pub(crate) fn to_bytes(&self) -> Bytes {
        Bytes::from_owner(Arc::clone(&self.name))
    }
}

#[derive(Debug, PartialEq)]
pub(crate) enum Value {
    Text(Bytes),
    Collection(Box<Collection>),
}

#[derive(Debug, PartialEq)]
pub(crate) struct Object {
    pub(crate) value: Value,
    pub(crate) expires_ms: Option<i64>,
}

impl Object {
    pub(crate) fn text(&self) -> Option<&Bytes> {
        match &self.value {
            Value::Text(text) => Some(text),
            Value::Collection(_) => None,
        }
    }

    pub(crate) fn collection(&self) -> Option<&Collection> {
        match &self.value {
            Value::Text(_) => None,
            Value::Collection(collection) => Some(collection),
        }
    }

    pub(crate) fn kind(&self) -> Option<Kind> {
        self.collection().map(|it| it.kind)
    }

    pub(crate) fn type_name(&self) -> &'static str {
        match self.kind() {
            None => "string",
            Some(Kind::List) => "list",
            Some(Kind::Hash) => "hash",
            Some(Kind::Set) => "set",
            Some(Kind::Sorted) => "zset",
        }
    }

    pub(crate) fn is_live(&self, now: Now) -> bool {
        self.expires_ms.is_none_or(|it| it > now.wall.get())
    }

    /// Returns the memory of the object with its key.
    pub(crate) fn size(&self, key: &Key) -> usize {
        let value = match &self.value {
            Value::Text(text) => text.len(),
            Value::Collection(collection) => collection.bytes,
        };
        KEY_BYTES + key.name.len() + value
    }
}

/// A change of one key.
///
/// Each change is absolute: it names places and contents, never ranks or differences. A replay
/// that starts in the middle of the log therefore holds a part of the true state at each record,
/// and the records of a rewrite complete it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Change {
    /// Replaces the object with a string that has this expiry.
    Set(Bytes, Option<i64>),
    Delete,
    /// Sets the expiry of a collection, if it exists.
    Expire(Option<i64>),
    /// Adds or replaces elements in the collection of this kind and this expiry. A new collection
    /// replaces any other object. The successor of an expired one begins without an expiry, so a
    /// replay keeps the two apart although the removal has no record.
    Put(Kind, Option<i64>, Vec<Element>),
    /// Removes the elements between two places, including both. The collection remains.
    Cut(Place, Place),
}
