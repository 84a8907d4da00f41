//! `XLEN`, `XRANGE`, `XREVRANGE` and `XDEL`.

use bytes::BytesMut;
use quipu_broker::api::redis::{DeleteEntries, DescribeStream, IdExt, Length, Page, ReadRange};

use super::whole::ReplyMemory;
use crate::{
    arguments::{Arguments, parse_first, parse_last},
    client::Context,
    error::{Error, OrMissing, Reply},
    table::Command,
    wire::{Request, Value},
};

pub(super) async fn length(context: Context<'_>, request: &Request) -> Reply {
    let reply = context.calls().call(request.word(1), Length).await;
    reply.or_missing(|| Ok(0)).map(Value::count)
}

pub(super) async fn delete(context: Context<'_>, request: &Request) -> Reply {
    let operation = DeleteEntries(Arguments::from(request, 2).ids()?);
    context.client.seen.check(request.word(1), &operation.0)?;
    let reply = context.calls().call(request.word(1), operation).await;
    reply.or_missing(|| Ok(0)).map(Value::count)
}

pub(super) async fn range(context: Context<'_>, Command { spec, request }: &Command) -> Reply {
    let is_reversed = spec.name == "xrevrange";
    let (first, last) = if is_reversed { (3, 2) } else { (2, 3) };
    let (first, last) = (
        Some(parse_first(request.word(first))?),
        Some(parse_last(request.word(last))?),
    );
    let (mut arguments, mut count) = (Arguments::from(request, 4), u64::MAX);
    while let Some((keyword, left)) = arguments.option() {
        match (keyword.get(), left) {
            (b"count", 1..) => count = arguments.integer()?.max(0) as u64,
            _ => return Err(Error::syntax()),
        }
    }
    if count == 0 {
        let describing = context
            .calls()
            .call(request.word(1), DescribeStream::default());
        return describing
            .await
            .map(|_| Value::NullArray)
            .or_missing(|| Ok(Value::array_start(0)));
    }
    read_range(
        context,
        request.word(1),
        ReadRange {
            first,
            last,
            is_reversed,
            page: None,
        },
        count,
    )
    .await
}

/// Returns all entries that were asked for, or an error. Programs take fewer entries for the end.
pub(super) async fn read_range(
    context: Context<'_>,
    key: &[u8],
    mut range: ReadRange,
    count: u64,
) -> Reply {
    let (mut encoded, mut length, memory) = (BytesMut::new(), 0, ReplyMemory::default());
    loop {
        let (page, permit) = context.page(count - length);
        let operation = ReadRange {
            page: Some(page),
            ..range
        };
        let reply = context.calls().call(key, operation).await;
        let Page {
            entries, is_full, ..
        } = reply.or_missing(|| Ok(Page::default()))?;
        context.client.seen.note_entries(key, &entries);
        let (last, before) = (entries.last().and_then(|it| it.id), encoded.len());
        length += entries.len() as u64;
        entries
            .into_iter()
            .for_each(|it| Value::Entry(it).encode(context.client.protocol, &mut encoded));
        drop(permit);
        match last.filter(|_| is_full && length < count) {
            Some(last) if range.is_reversed => range.last = last.predecessor(),
            Some(last) => range.first = last.successor(),
            None => return Ok(Value::Encoded(length as usize, encoded)),
        }
        if !memory.keep(context, encoded.len() - before) {
            return Err(Error(format!(
                "OOM the range has more than {length} entries, which is too large for one reply: read it in parts with COUNT"
            )));
        }
    }
}
