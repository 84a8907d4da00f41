//! Limits the removals of a transaction to the entries that it has seen.
//!
//! Other clients can add entries between an `XRANGE` and the `DEL` or `XTRIM` of one transaction.
//! In Redis, those entries come after both, and stay.

mod groups;

use std::collections::HashMap;

use bytes::Bytes;
use parking_lot::Mutex;
use quipu_broker::api::redis::{DescribeStream, EntryId, RedisCalls, StreamEntry, StreamId};

use self::groups::Groups;
pub(crate) use self::groups::pending_of;
use crate::error::{Error, OrMissing, shown};

/// A command that can remove or skip the entries of a stream.
pub(crate) struct Removal<'a> {
    pub(crate) key: &'a [u8],
    /// The group and the consumer that it removes.
    pub(crate) consumer: Option<(Bytes, Bytes)>,
}

#[derive(Debug, Default)]
struct Mark {
    /// The newest entry that the transaction may remove, once it has read the stream.
    last: Option<EntryId>,
    /// The stream that has `last`. Another client can replace it during the transaction.
    stream: Option<StreamId>,
    /// Whether the first read has ended.
    is_read: bool,
    is_shortened: bool,
    groups: Groups,
}

/// Has each stream whose entries the running transaction can remove or skip after a read.
#[derive(Debug, Default)]
pub(crate) struct Seen(Option<Mutex<HashMap<Vec<u8>, Mark>>>);

impl Seen {
    /// `removals` are those that follow the first read of a transaction.
    pub(crate) fn of<'a>(removals: impl Iterator<Item = Removal<'a>>) -> Self {
        let mut streams = HashMap::<_, Mark>::new();
        for Removal { key, consumer } in removals {
            let mark = streams.entry(key.to_vec()).or_default();
            mark.groups.expect_removal(consumer);
        }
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

    /// Returns `None` before the first read, or if no removal follows it.
    pub(crate) fn last(&self, key: &[u8]) -> Option<EntryId> {
        self.with(key, |it| it.last)?
    }

    /// Returns the calls for a removal, and the newest entry that it may remove. The transaction
    /// has seen no entry of a stream that has replaced the one that it read.
    pub(crate) fn limit<'a>(
        &self,
        calls: RedisCalls<'a>,
        key: &[u8],
    ) -> (RedisCalls<'a>, Option<EntryId>) {
        match self.with(key, |it| (it.last, it.stream)) {
            None | Some((None, _)) => (calls, None),
            Some((last, Some(read))) if calls.stream_id(key) == Some(read) => {
                (calls.only(read), last)
            }
            Some(_) => (calls, Some(EntryId::default())),
        }
    }

    /// Lets the transaction remove the existing entries, also those that its read does not ask for.
    /// The limit is set before the read, so that it also holds if the read fails.
    pub(crate) async fn before_read(&self, calls: RedisCalls<'_>, key: &[u8]) -> Result<(), Error> {
        if self.with(key, |it| it.last.is_none()) != Some(true) {
            return Ok(());
        }
        let mut stream = calls.stream_id(key);
        let mut found = last_id(calls, key).await;
        // The request can have told this node of a new stream.
        if stream != calls.stream_id(key) {
            stream = calls.stream_id(key);
            found = last_id(calls, key).await;
        }
        let last = found.as_ref().ok().copied().unwrap_or_default();
        self.with(key, |it| (it.stream, it.last) = (stream, Some(last)));
        match found {
            Err(error) if hides_entries(&error) => Err(error),
            _ => Ok(()),
        }
    }

    /// Only the first read raises the limit. It lacks the newer entries that a later one finds.
    pub(crate) fn note_entries(&self, key: &[u8], entries: &[StreamEntry]) {
        self.with(key, |it| {
            if !it.is_read {
                it.last = entries.iter().map(|it| it.id).fold(it.last, Ord::max);
            }
        });
    }

    pub(crate) fn after_read(&self, key: &[u8]) {
        self.with(key, |it| it.is_read = true);
    }

    /// Keeps the entries after `last`, or all, because a reply lacks some that were asked for.
    pub(crate) fn keep_after(&self, key: &[u8], last: Option<EntryId>) {
        let last = last.unwrap_or_default();
        self.with(key, |it| {
            it.last = Some(it.last.unwrap_or(last).min(last));
            it.is_shortened = true;
        });
    }

    pub(crate) fn note_failed(&self, key: &[u8], error: &Error) {
        if hides_entries(error) {
            self.keep_after(key, None);
        }
    }

    /// Refuses to settle entries that a reply has left out.
    pub(crate) fn check(&self, key: &[u8], ids: &[EntryId]) -> Result<(), Error> {
        let skips = |it: &mut Mark| it.is_shortened && ids.iter().max() > it.last.as_ref();
        match self.with(key, skips) {
            Some(true) => Err(Error::refused(format!(
                "not run, because the transaction has not read all requested entries of '{}': read the rest first",
                shown(key)
            ))),
            _ => Ok(()),
        }
    }

    /// Notes entries of the transaction itself, unless one of another client precedes them.
    pub(crate) fn note_added(&self, key: &[u8], stream: StreamId, first: EntryId, count: u64) {
        self.with(key, |it| {
            let follows = |last: EntryId| {
                first.sequence == 1
                    || it.stream == Some(stream) && first.sequence == last.sequence + 1
            };
            if it.last.is_some_and(follows) {
                let sequence = first.sequence + count - 1;
                (it.stream, it.last) = (Some(stream), Some(EntryId { sequence, ..first }));
            }
        });
    }
}

/// Returns whether Redis might have answered a read that has failed. An error that Redis has too
/// does not stop a removal there either.
fn hides_entries(error: &Error) -> bool {
    let codes = ["TRYAGAIN", "OOM", "NOPERM"];
    error.is_indefinite() || codes.iter().any(|it| error.0.starts_with(it))
}

async fn last_id(calls: RedisCalls<'_>, key: &[u8]) -> Result<EntryId, Error> {
    let described = calls.call(key, DescribeStream::default()).await;
    let last = described.map(|it| it.last_id).or_missing(|| Ok(None))?;
    Ok(last.unwrap_or_default())
}
