//! The operations that Quipu needs from an object store.

use std::{fmt, ops::Range, pin::Pin};

use bytes::Bytes;

use crate::Parts;

pub type BucketFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, BucketError>> + Send + 'a>>;

/// The size at which an object ends, after its last whole batch.
pub const MAX_OBJECT_BYTES: usize = 128 << 20;

/// An object store. Paths are relative to the prefix of the cluster, with `/` between their parts.
/// A write that fails can still take effect, even much later.
pub trait Bucket: fmt::Debug + Send + Sync + 'static {
    /// Stores the concatenation of `parts` atomically and durably.
    fn put<'a>(&'a self, path: &'a str, parts: Vec<Bytes>) -> BucketFuture<'a, ()>;

    /// Returns the size of objects that the link to the store carries at present.
    fn object_bytes(&self) -> usize {
        MAX_OBJECT_BYTES
    }

    /// Stores an object unless its path is taken, and returns whether it did. A store without
    /// conditional writes always stores it.
    fn create<'a>(&'a self, path: &'a str, bytes: Bytes) -> BucketFuture<'a, bool> {
        Box::pin(async move { self.put(path, vec![bytes]).await.map(|()| true) })
    }

    /// Returns a range of an object, or all of it.
    fn get<'a>(&'a self, path: &'a str, range: Option<Range<u64>>) -> BucketFuture<'a, Bytes>;

    /// Returns consecutive ranges of an object from one request. Each has its own memory, so a
    /// cache can free them separately. If the object ends early, the last parts are short.
    fn get_parts<'a>(
        &'a self,
        path: &'a str,
        start: u64,
        sizes: &'a [usize],
    ) -> BucketFuture<'a, Vec<Bytes>> {
        Box::pin(async move {
            let mut parts = Parts::new(sizes);
            parts.extend(&self.get(path, Some(parts.range_from(start))).await?);
            Ok(parts.finish())
        })
    }

    /// Like [`Bucket::put`], with a priority. That of `put` is [`Priority::Yielding`].
    fn put_with<'a>(
        &'a self,
        path: &'a str,
        parts: Vec<Bytes>,
        _: Priority,
    ) -> BucketFuture<'a, ()> {
        self.put(path, parts)
    }

    fn copy<'a>(&'a self, from: &'a str, to: &'a str) -> BucketFuture<'a, ()>;

    /// Returns the names directly below a directory, which need not exist.
    fn list<'a>(&'a self, directory: &'a str) -> BucketFuture<'a, Listing>;

    /// Deletes an object, if it exists.
    fn delete<'a>(&'a self, path: &'a str) -> BucketFuture<'a, ()>;
}

/// How a large upload shares the processor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// Producers and readers come first.
    Yielding,
    /// The upload is behind, and gets as much as any other thread.
    Equal,
}

/// The names in a directory, in no particular order.
#[derive(Clone, Debug, Default)]
pub struct Listing {
    pub objects: Vec<String>,
    pub directories: Vec<String>,
    pub unfinished: Vec<Unfinished>,
}

/// The bytes of a write that runs or was interrupted. They cannot be read, only deleted.
#[derive(Clone, Debug)]
pub struct Unfinished {
    /// The name that the complete object would have.
    pub object: String,
    pub name: String,
}

impl Listing {
    /// Returns all that takes space: the name of its object, and the name that deletes it.
    pub fn stored(&self) -> impl Iterator<Item = (&str, &str)> {
        let unfinished = self.unfinished.iter().map(|it| (&*it.object, &*it.name));
        self.objects
            .iter()
            .map(|it| (&**it, &**it))
            .chain(unfinished)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketErrorKind {
    Missing,
    Corrupt,
    /// The store rejects the request until its settings or the credentials change.
    Refused,
    /// The same request can succeed later.
    Unavailable,
}

#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct BucketError {
    pub kind: BucketErrorKind,
    pub message: String,
}

impl BucketError {
    pub fn new(kind: BucketErrorKind, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { kind, message }
    }

    pub fn missing(path: &str) -> Self {
        let message = format!("the object {path} is missing from the bucket");
        Self::new(BucketErrorKind::Missing, message)
    }

    pub fn corrupt(path: &str, detail: impl fmt::Display) -> Self {
        let message = format!("the object {path} in the bucket is corrupt: {detail}");
        Self::new(BucketErrorKind::Corrupt, message)
    }

    /// Returns whether the store works, but lacks the bytes that were stored.
    pub fn is_damage(&self) -> bool {
        matches!(
            self.kind,
            BucketErrorKind::Missing | BucketErrorKind::Corrupt
        )
    }
}
