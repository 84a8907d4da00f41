//! The commands of Redis, as calls of `api::Session`.

use std::time::Duration;

use quipu_broker::{
    BrokerError, Reason,
    api::{
        Session,
        redis::{
            Acknowledge, ClaimIdle, ClaimTerms, CreateGroup, DeleteEntries, EntryId, ExpireStream,
            KeyExpiry, ListPending, MAX_ID, NewEntries, PageSize, ReadNew, ReadRange,
            RemoveConsumerWith, StreamEntry, StreamError, StreamPlace, StreamRequest, Threshold,
            TrimStream, keyspace::Reply,
        },
    },
};
use tokio::time::sleep;

use crate::{
    brokers::client::Result,
    workloads::keyspace::commands::{execute, numbers},
};

/// Longer than any run, and than any error of a clock.
const EXPIRY_MS: i64 = 86_400_000;

/// The time and the sequence number of an entry.
pub(super) type Id = (u64, u64);
/// An entry with the number that it contains.
pub(super) type Entry = (Id, usize);

/// The stream, the group and the consumer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reader<'a>(pub(super) &'a str, pub(super) &'a str, pub(super) &'a str);

#[derive(Clone, Copy, Debug)]
pub(super) enum Removal {
    MaxLength(u64),
    MinId(Id),
    Entry(Id),
}

pub(super) fn failure(error: StreamError) -> BrokerError {
    match error {
        StreamError::Failed(error) => error,
        StreamError::NoStream => BrokerError::new(Reason::UnknownTopic, "no such stream"),
        other => BrokerError::new(Reason::UnknownGroup, format!("{other:?}")),
    }
}

fn entry_id((ms, sequence): Id) -> EntryId {
    EntryId { ms, sequence }
}

fn number(text: &[u8]) -> Option<usize> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// Leaves out the entries that were removed.
fn entries(entries: Vec<StreamEntry>) -> Vec<Entry> {
    let entry = |it: StreamEntry| Some(((it.id?.ms, it.id?.sequence), number(it.fields.get(1)?)?));
    entries.into_iter().filter_map(entry).collect()
}

fn page(count: u64) -> Option<PageSize> {
    let bytes = 1 << 20;
    Some(PageSize { count, bytes })
}

fn range_from(first: Id) -> ReadRange {
    ReadRange {
        first: Some(entry_id(first)),
        last: Some(MAX_ID),
        is_reversed: false,
        page: page(500),
    }
}

async fn call<O: StreamRequest>(session: Session, key: &str, operation: O) -> Result<O::Reply> {
    let calling = session.redis().call(key.as_bytes(), operation);
    calling.await.map_err(failure)
}

async fn in_group<O: StreamRequest>(
    session: Session,
    Reader(key, group, consumer): Reader<'_>,
    operation: O,
    creates: bool,
) -> Result<O::Reply> {
    let names = (group.to_owned().into(), consumer.to_owned().into());
    let calls = session.redis();
    let calling = calls.call_in_group(key.as_bytes(), names, operation, creates);
    calling.await.map_err(failure)
}

/// `XADD` for each number, in one transaction. Returns the first id.
pub(super) async fn add(session: Session, key: &str, numbers: &[usize]) -> Result<Id> {
    let calls = session.redis();
    let attempt = || async {
        let stream = calls.open(key.as_bytes(), true, false).await?;
        let mut new = NewEntries::default();
        for text in numbers.iter().map(usize::to_string) {
            new.push([&b"n"[..], text.as_bytes()].into_iter(), stream.max_bytes());
        }
        calls.add(&stream, new).await
    };
    let mut added = attempt().await;
    if matches!(added, Err(StreamError::NoStream)) {
        calls.learn_streams().await.map_err(failure)?;
        added = attempt().await;
    }
    added.map(|id| (id.ms, id.sequence)).map_err(failure)
}

/// `XGROUP CREATE key group 0 MKSTREAM`. An existing group is no error.
pub(super) async fn create_group(session: Session, reader: Reader<'_>) -> Result<()> {
    let place = StreamPlace {
        last_id: Some(EntryId::default()),
        entries_read: None,
    };
    let creating = in_group(session, reader, CreateGroup(place), true);
    creating.await.map(drop)
}

/// `XREADGROUP` with the id `>`.
pub(super) async fn read_new(
    session: Session,
    reader: Reader<'_>,
    count: u64,
) -> Result<Vec<Entry>> {
    let read = ReadNew {
        page: page(count),
        is_finished: false,
    };
    in_group(session, reader, read, false).await.map(entries)
}

/// `XAUTOCLAIM` from the start.
pub(super) async fn claim(
    session: Session,
    reader: Reader<'_>,
    idle_ms: i64,
) -> Result<Vec<Entry>> {
    let terms = ClaimTerms {
        min_idle_ms: idle_ms,
        page: page(100),
        ..ClaimTerms::default()
    };
    let claim = ClaimIdle {
        terms: Some(terms),
        first: None,
    };
    Ok(entries(
        in_group(session, reader, claim, false).await?.entries,
    ))
}

/// `XACK`
pub(super) async fn acknowledge(session: Session, reader: Reader<'_>, ids: &[Id]) -> Result<()> {
    let ids = ids.iter().copied().map(entry_id).collect();
    in_group(session, reader, Acknowledge(ids), false)
        .await
        .map(drop)
}

/// `XPENDING` for the entries of a consumer.
pub(super) async fn pending(session: Session, reader: Reader<'_>) -> Result<Vec<EntryId>> {
    let list = ListPending {
        last: Some(MAX_ID),
        count: u64::MAX,
        is_of_consumer: true,
        ..ListPending::default()
    };
    let listed = in_group(session, reader, list, false).await?.0;
    Ok(listed.into_iter().filter_map(|it| it.entry?.id).collect())
}

/// `XGROUP DELCONSUMER` in a transaction at whose start the consumer had these entries.
pub(super) async fn remove_consumer(
    session: Session,
    reader: Reader<'_>,
    ids: &[EntryId],
) -> Result<()> {
    in_group(session, reader, RemoveConsumerWith(ids.to_vec()), false)
        .await
        .map(drop)
}

/// `XTRIM` or `XDEL`
pub(super) async fn remove(session: Session, key: &str, removal: Removal) -> Result<()> {
    let threshold = Some(match removal {
        Removal::MaxLength(count) => Threshold::MaxLength(count),
        Removal::MinId(id) => Threshold::MinId(entry_id(id)),
        Removal::Entry(id) => {
            let delete = DeleteEntries(vec![entry_id(id)]);
            return call(session, key, delete).await.map(drop);
        }
    });
    let trim = TrimStream {
        threshold,
        ..TrimStream::default()
    };
    call(session, key, trim).await.map(drop)
}

/// `XRANGE key first + COUNT 500`. A missing stream has no entries.
pub(super) async fn range_if_any(session: Session, key: &str, first: Id) -> Result<Vec<Entry>> {
    match call(session, key, range_from(first)).await {
        Err(error) if error.reason == Reason::UnknownTopic => Ok(Vec::new()),
        page => Ok(entries(page?.entries)),
    }
}

/// `XRANGE`, and after a pause `XTRIM key MAXLEN 0`, as in a transaction. `note` gets the entries.
pub(super) async fn read_and_trim(
    session: Session,
    key: &str,
    pause: Duration,
    note: impl Fn(&[Entry]),
) -> Result<()> {
    let Some(stream) = session.redis().stream_id(key.as_bytes()) else {
        return Ok(());
    };
    let calls = session.redis().only(stream);
    let page = calls.call(key.as_bytes(), range_from((0, 0))).await;
    let read = entries(page.map_err(failure)?.entries);
    note(&read);
    sleep(pause).await;
    let trim = TrimStream {
        threshold: Some(Threshold::MaxLength(0)),
        end: Some(read.last().map_or(0, |(id, _)| id.1)),
        ..TrimStream::default()
    };
    let trimming = calls.call(key.as_bytes(), trim);
    trimming.await.map(drop).map_err(failure)
}

/// `PEXPIRE`, or `PERSIST` without a time. Returns whether the stream exists.
pub(super) async fn expire(session: Session, key: &str, ms: Option<u64>) -> Result<bool> {
    let expire = ExpireStream {
        expiry: ms.map(|ms| KeyExpiry {
            ms: ms.cast_signed(),
            is_absolute: false,
        }),
        ..ExpireStream::default()
    };
    match call(session, key, expire).await {
        Err(error) if error.reason == Reason::UnknownTopic => Ok(false),
        reply => reply,
    }
}

/// `EXPIRE key 0` in a transaction that has read the entries up to `last`.
pub(super) async fn expire_up_to(session: Session, key: &str, last: Id) -> Result<()> {
    let expire = ExpireStream {
        expiry: Some(KeyExpiry::default()),
        last_read: Some(entry_id(last)),
        ..ExpireStream::default()
    };
    match call(session, key, expire).await {
        Err(error) if error.reason == Reason::UnknownTopic => Ok(()),
        reply => reply.map(drop),
    }
}

/// `DEL` of a stream. It succeeds if the stream is gone.
pub(super) async fn delete_stream(session: Session, key: &str) -> Result<()> {
    delete_up_to(session, key, None).await
}

/// `DEL` in a transaction that has read the entries up to `last`.
pub(super) async fn delete_up_to(session: Session, key: &str, last: Option<Id>) -> Result<()> {
    let last = last.map(entry_id);
    match session.redis().delete_stream(key.as_bytes(), last).await {
        Err(StreamError::NoStream) => Ok(()),
        deleted => deleted.map_err(failure),
    }
}

/// `SET`, with `NX` if `is_new`. Returns whether it has set the value.
pub(super) async fn set(session: Session, key: &str, value: usize, is_new: bool) -> Result<bool> {
    let condition = if is_new { " NX" } else { "" };
    let line = format!("SET {key} {value} PX {EXPIRY_MS}{condition}");
    Ok(execute(session, vec![line]).await? == Reply::OK)
}

/// `GET`
pub(super) async fn get(session: Session, key: &str) -> Result<Option<usize>> {
    Ok(numbers(&execute(session, vec![format!("GET {key}")]).await?).pop())
}
