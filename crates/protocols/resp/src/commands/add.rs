//! `XADD`. The consecutive commands for a stream share a batch.

use std::collections::HashMap;

use futures::{StreamExt, stream};
use quipu_broker::api::redis::{
    EntryId, NewEntries, StreamError, StreamId, TRIM_STEP, Threshold, TrimStream,
};

use super::trim::parse_options;
use crate::{
    arguments::{Arguments, parse_id},
    client::Context,
    error::{Error, Reply},
    table::Command,
    wire::{Request, Value},
};

/// The number of streams of a run that are written at the same time.
pub(super) const MAX_STREAMS: usize = 256;

pub(super) struct Addition<'a> {
    /// The place of the command in its run.
    pub(super) index: usize,
    pub(super) request: &'a Request,
    pub(super) first_field: usize,
    pub(super) creates: bool,
    pub(super) trim: Option<TrimStream>,
}

impl Addition<'_> {
    /// Returns the reply, if the batch has `number` entries before this one.
    pub(super) fn reply(&self, first: &Result<EntryId, StreamError>, number: u64) -> Reply {
        match first {
            Ok(id) => Ok(Value::Id(EntryId {
                sequence: id.sequence + number,
                ..*id
            })),
            Err(StreamError::NoStream) if !self.creates => Ok(Value::Null),
            Err(StreamError::NoStream) => Err(Error(
                "TRYAGAIN the stream was deleted while the entry was added".into(),
            )),
            Err(error) => Err(Error::from(error.clone()).into_refusal()),
        }
    }
}

pub(super) fn parse(index: usize, request: &Request) -> Result<Addition<'_>, Error> {
    let mut arguments = Arguments::from(request, 2);
    let (trim, needs_stream) = parse_options(&mut arguments)?;
    let id = arguments.word();
    if id != b"*" && arguments.position <= request.count() {
        parse_id(id.strip_suffix(b"-*").unwrap_or(id), 0)?;
    }
    if arguments.left() == 0 || arguments.left() % 2 == 1 {
        return Err(Error::arity("xadd"));
    }
    if id != b"*" {
        return Err(Error::refused(
            "Quipu assigns the ids of entries: use * instead of an id, and put your own id into a field",
        ));
    }
    Ok(Addition {
        index,
        request,
        first_field: arguments.position,
        creates: !needs_stream,
        trim,
    })
}

pub(crate) fn trims(request: &Request) -> bool {
    parse(0, request).is_ok_and(|it| it.trim.is_some())
}

pub(crate) fn creates(request: &Request) -> bool {
    parse(0, request).is_ok_and(|it| it.creates)
}

pub(crate) async fn perform(context: Context<'_>, run: &[Command]) -> Vec<Reply> {
    let (mut replies, mut additions) =
        (Vec::with_capacity(run.len()), Vec::with_capacity(run.len()));
    for (index, command) in run.iter().enumerate() {
        replies.push(
            parse(index, &command.request)
                .map(|it| additions.push(it))
                .map(|()| Value::Null),
        );
    }
    let has_one_key = additions
        .windows(2)
        .all(|it| it[0].request.word(1) == it[1].request.word(1));
    if has_one_key {
        add_to_stream(context, &additions, |index, reply| replies[index] = reply).await;
    } else {
        Box::pin(add_to_streams(context, additions, &mut replies)).await;
    }
    replies
}

async fn add_to_streams(context: Context<'_>, additions: Vec<Addition<'_>>, replies: &mut [Reply]) {
    let mut by_key = HashMap::<_, Vec<_>>::new();
    for addition in additions {
        by_key
            .entry(addition.request.word(1))
            .or_default()
            .push(addition);
    }
    let replies = &parking_lot::Mutex::new(replies);
    let adding = Vec::from_iter(
        by_key
            .values()
            .map(|it| add_to_stream(context, it, |index, reply| replies.lock()[index] = reply)),
    );
    stream::iter(adding)
        .for_each_concurrent(MAX_STREAMS, std::convert::identity)
        .await;
}

async fn add_to_stream(
    context: Context<'_>,
    mut rest: &[Addition<'_>],
    mut reply: impl FnMut(usize, Reply),
) {
    while !rest.is_empty() {
        let (count, first) = add_batch(context, rest).await;
        for (number, addition) in (0..).zip(&rest[..count]) {
            reply(addition.index, addition.reply(&first, number));
        }
        rest = &rest[count..];
    }
}

/// Stores the first entries together. Returns their number, and the id of the first one.
async fn add_batch(
    context: Context<'_>,
    all: &[Addition<'_>],
) -> (usize, Result<EntryId, StreamError>) {
    let (calls, key, creates) = (context.calls(), all[0].request.word(1), all[0].creates);
    let mut trims = all.iter().any(|it| it.trim.is_some());
    let mut opened = calls.open(key, creates, trims).await;
    // The client may lack only the right to trim.
    if opened.is_err() && trims && all[0].trim.is_none() {
        (trims, opened) = (false, Box::pin(calls.open(key, creates, false)).await);
    }
    let stream = match opened {
        Ok(stream) => stream,
        Err(error) => {
            let is_alike = |it: &&Addition<'_>| it.creates == creates && it.trim.is_some() == trims;
            return (all.iter().take_while(is_alike).count(), Err(error));
        }
    };
    if let Some(Err(error)) = all[0].trim.map(|it| stream.check(&it)) {
        return (1, Err(error));
    }
    let mut entries = NewEntries::default();
    let fits = |it: &&Addition<'_>| {
        it.trim.is_none_or(|it| trims && stream.check(&it).is_ok())
            && entries.push(it.request.words(it.first_field), stream.max_bytes())
    };
    let added = &all[..all.iter().take_while(fits).count()];
    let mut stored = calls
        .add(&stream, entries)
        .await
        .map(|it| (stream.id(), it));
    if matches!(stored, Err(StreamError::NoStream)) {
        stored = Box::pin(add_to_successor(context, added, trims)).await;
    }
    if let Ok((stream, first)) = stored {
        context
            .client
            .seen
            .note_added(key, stream, first, added.len() as u64);
        if trims {
            Box::pin(trim(context, stream, added, first.sequence)).await;
        }
    }
    (added.len(), stored.map(|it| it.1))
}

/// Stores entries again whose stream has expired or was deleted.
async fn add_to_successor(
    context: Context<'_>,
    all: &[Addition<'_>],
    trims: bool,
) -> Result<(StreamId, EntryId), StreamError> {
    let (calls, creates) = (context.calls(), all[0].creates);
    calls.learn_streams().await?;
    let stream = calls.open(all[0].request.word(1), creates, trims).await?;
    let mut entries = NewEntries::default();
    let fits =
        |it: &Addition<'_>| entries.push(it.request.words(it.first_field), stream.max_bytes());
    match all.iter().all(fits) {
        true => Ok((stream.id(), calls.add(&stream, entries).await?)),
        false => Err(StreamError::NoStream),
    }
}

/// Performs the trims of stored entries. Of consecutive equal ones, only the last has an effect.
pub(super) async fn trim(
    context: Context<'_>,
    stream: StreamId,
    added: &[Addition<'_>],
    first_sequence: u64,
) {
    let mut end = first_sequence - 1;
    let kind = |it: &Addition<'_>| {
        it.trim.map(|it| {
            (
                it.is_approximate,
                it.threshold.map(|it| match it {
                    Threshold::MaxLength(length) => Some(length),
                    // Programs compute it from their clocks, so it rises with each entry.
                    Threshold::MinId(_) => None,
                }),
            )
        })
    };
    for alike in added.chunk_by(|a, b| kind(a) == kind(b)) {
        let (before, last) = (end, &alike[alike.len() - 1]);
        end += alike.len() as u64;
        let Some(trim) = last.trim else { continue };
        let kept = kind(last).and_then(|it| it.1?).unwrap_or(0);
        let step = |end: u64| (end + TRIM_STEP - kept % TRIM_STEP) / TRIM_STEP;
        if trim.is_approximate
            && step(before) == step(end)
            && trim.threshold != Some(Threshold::MaxLength(0))
        {
            continue;
        }
        let limit = trim.limit.saturating_mul(alike.len() as u64);
        let key = last.request.word(1);
        let (calls, seen) = context.client.seen.limit(context.calls().only(stream), key);
        let operation = TrimStream {
            end: Some(seen.map_or(end, |it| end.min(it.sequence))),
            limit,
            ..trim
        };
        // The entries are stored, so the client needs their ids. Its next entry repeats the trim.
        if let Err(error) = calls.call(key, operation).await {
            tracing::debug!(?error, "a stream was not trimmed");
        }
    }
}
