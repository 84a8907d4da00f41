//! Limits the removals of a transaction to the entries that it has seen.
//!
//! Other clients can add entries between an `XRANGE` and the `DEL` or `XTRIM` of one transaction.
//! In Redis, those entries come after both, and stay.

use std::collections::HashMap;

use parking_lot::Mutex;
use quipu_broker::api::redis::{DescribeStream, EntryId, RedisCalls, StreamEntry};

use crate::{
    error::{Error, OrMissing, shown},
    table::Command,
};

#[derive(Debug, Default)]
struct Mark {
    /// The newest entry that the transaction may remove, once it has read the stream.
    last: Option<EntryId>,
    is_shortened: bool,
}

/// Has each stream whose entries the running transaction can remove or skip after a read.
#[derive(Debug, Default)]
pub(crate) struct Seen(Option<Mutex<HashMap<Vec<u8>, Mark>>>);

impl Seen {
    pub(crate) fn of(transaction: &[Command]) -> Self {
        let later = transaction
            .iter()
            .skip_while(|it| !it.spec.kind.reads_entries());
        let keys = later.flat_map(|it| {
            let (first, count) = match it.spec.name {
                "del" | "unlink" => (1, usize::MAX),
                "xtrim" | "xdel" | "xack" => (1, 1),
                "xgroup" => (2, 1),
                _ => (1, 0),
            };
            it.request.words(0).skip(first).take(count)
        });
        let streams = HashMap::from_iter(keys.map(|it| (it.to_vec(), Mark::default())));
        Self((!streams.is_empty()).then(|| Mutex::new(streams)))
    }

    fn with<T>(&self, key: &[u8], access: impl FnOnce(&mut Mark) -> T) -> Option<T> {
        self.0.as_ref()?.lock().get_mut(key).map(access)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub(crate) fn watches(&self, key: &[u8]) -> bool {
        self.with(key, |_| ()).is_some()
    }

    /// Returns `None` if a removal has no limit.
    pub(crate) fn last(&self, key: &[u8]) -> Option<EntryId> {
        self.with(key, |it| it.last)?
    }

    /// Lets the transaction remove the existing entries, also those that its read does not ask for.
    /// Returns whether this is its first read of the stream.
    pub(crate) async fn before_read(
        &self,
        calls: RedisCalls<'_>,
        key: &[u8],
    ) -> Result<bool, Error> {
        let is_first = self.with(key, |it| it.last.is_none()) == Some(true);
        if is_first {
            let last = last_id(calls, key).await?;
            self.with(key, |it| it.last = Some(last));
        }
        Ok(is_first)
    }

    /// Only the first read raises the limit. It lacks the newer entries that a later one finds.
    pub(crate) fn note_first_read(&self, key: &[u8], entries: &[StreamEntry]) {
        self.with(key, |Mark { last, .. }| {
            *last = entries.iter().map(|it| it.id).fold(*last, Ord::max);
        });
    }

    /// Keeps the entries after `last`, or all, because a reply lacks some that were asked for.
    pub(crate) fn keep_after(&self, key: &[u8], last: Option<EntryId>) {
        let last = last.unwrap_or_default();
        self.with(key, |it| {
            it.last = Some(it.last.unwrap_or(last).min(last));
            it.is_shortened = true;
        });
    }

    /// An error that Redis has too does not stop a removal there either.
    pub(crate) fn note_failed(&self, key: &[u8], error: &Error) {
        let codes = ["TRYAGAIN", "OOM", "NOPERM"];
        if error.is_indefinite() || codes.iter().any(|it| error.0.starts_with(it)) {
            self.keep_after(key, None);
        }
    }

    /// Refuses to settle entries that a reply has left out.
    pub(crate) fn check(&self, key: &[u8], ids: &[EntryId]) -> Result<(), Error> {
        let skips = |it: &mut Mark| it.is_shortened && ids.iter().max() > it.last.as_ref();
        match self.with(key, skips) {
            Some(true) => Err(Error::new(format!(
                "not run, because the transaction has not read all requested entries of '{}': read the rest first",
                shown(key)
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the id that `$` means after a read. The transaction can have deleted the stream.
    pub(crate) async fn end(
        &self,
        calls: RedisCalls<'_>,
        key: &[u8],
    ) -> Result<Option<EntryId>, Error> {
        match self.last(key) {
            Some(last) => Ok(Some(last.min(last_id(calls, key).await?))),
            None => Ok(None),
        }
    }

    /// Notes an entry of the transaction itself, unless one of another client precedes it.
    pub(crate) fn note_added(&self, key: &[u8], id: EntryId) {
        self.with(key, |Mark { last, .. }| {
            if last.is_some_and(|it| [1, it.sequence + 1].contains(&id.sequence)) {
                *last = Some(id);
            }
        });
    }
}

async fn last_id(calls: RedisCalls<'_>, key: &[u8]) -> Result<EntryId, Error> {
    let described = calls.call(key, DescribeStream::default()).await;
    let last = described.map(|it| it.last_id).or_missing(|| Ok(None))?;
    Ok(last.unwrap_or_default())
}
