//! `XCLAIM` and `XAUTOCLAIM`.

use std::collections::BTreeSet;

use quipu_broker::api::redis::{
    ClaimEntries, ClaimIdle, ClaimTerms, Delivered, EntryId, IdExt, PageSize, StreamEntry,
    page_bytes,
};

use super::{
    group::{in_group, missing_key_or_group, reader_of},
    whole::{ReplyMemory, size_of_entries, too_large},
};
use crate::{
    arguments::{Arguments, parse_first, parse_id},
    client::Context,
    error::{Error, OrMissing, Reply, shown},
    wire::{Request, Value},
};

const DEFAULT_COUNT: u64 = 100;
/// Redis refuses a larger count.
const MAX_COUNT: i64 = i64::MAX / 16;

fn claimed(entries: Vec<StreamEntry>, terms: ClaimTerms) -> Value {
    match terms.is_ids_only {
        true => Value::array(entries, |it| it.id.into()),
        // A trim can remove an entry between the claim and the read.
        false => Value::array(
            entries.into_iter().filter(|it| !it.fields.is_empty()),
            Value::Entry,
        ),
    }
}

/// Returns whether a claim has ended at the size of its page. A removed entry takes room too.
fn fills(page: PageSize, entries: &[StreamEntry], removed: usize) -> bool {
    let removed = removed as u64 * page_bytes(&StreamEntry::default());
    removed + size_of_entries(entries) >= page.bytes
}

/// Parses `XCLAIM`. The claim has each id once, and no page yet.
pub(crate) fn parse_named(request: &Request) -> Result<ClaimEntries, Error> {
    let (mut arguments, mut claim) = (Arguments::from(request, 4), ClaimEntries::default());
    let min_idle_ms = arguments.integer_or("Invalid min-idle-time argument for XCLAIM")?;
    claim.ids = request
        .words(5)
        .map_while(|it| parse_id(it, 0).ok())
        .collect();
    arguments.position += claim.ids.len();
    let mut distinct = BTreeSet::new();
    claim.ids.retain(|id| distinct.insert(*id));
    let mut terms = ClaimTerms {
        min_idle_ms,
        ..ClaimTerms::default()
    };
    while let Some((keyword, left)) = arguments.option() {
        let mut number =
            |name| arguments.integer_or(&format!("Invalid {name} option argument for XCLAIM"));
        match (keyword.get(), left) {
            (b"force", _) => claim.is_forced = true,
            (b"justid", _) => terms.is_ids_only = true,
            (b"idle", 1..) => terms.delivered = Some(Delivered::AgoMs(number("IDLE")?)),
            (b"time", 1..) => terms.delivered = Some(Delivered::AtMs(number("TIME")?)),
            (b"retrycount", 1..) => terms.deliveries = u64::try_from(number("RETRYCOUNT")?).ok(),
            (b"lastid", 1..) => claim.last_id = Some(arguments.id()?),
            _ => {
                let word = shown(request.word(arguments.position - 1));
                return Err(Error::new(format!("Unrecognized XCLAIM option '{word}'")));
            }
        }
    }
    claim.terms = Some(terms);
    Ok(claim)
}

pub(super) async fn named(context: Context<'_>, request: &Request) -> Reply {
    let claim = parse_named(request)?;
    let (seen, key) = (&context.client.seen, request.word(1));
    let reader = reader_of(request, (1, Some(3)));
    match claim.last_id {
        Some(_) => seen.note_moved(key, &reader.0, None),
        None => {
            seen.before_pending_entries(context.calls(), key, reader.0.clone())
                .await?
        }
    }
    let (mut rest, mut all, memory) = (&claim.ids[..], Vec::new(), ReplyMemory::default());
    let mut terms = claim.terms.unwrap_or_default();
    loop {
        let (page, _permit) = context.page(rest.len() as u64);
        // Removed entries alone must not fill the page, because the reply does not name them.
        let max_ids = page.bytes / (2 * page_bytes(&StreamEntry::default()));
        let ids = &rest[..rest.len().min(max_ids as usize)];
        terms.page = Some(page);
        let part = ClaimEntries {
            terms: Some(terms),
            ids: ids.to_vec(),
            ..claim
        };
        let reply = in_group(context, request, (1, Some(3)), part).await;
        let entries = reply.or_missing(|| missing_key_or_group(request))?;
        seen.note_delivered(key, &reader, &entries);
        let is_full = fills(page, &entries, ids.len() - entries.len())
            || !terms.is_ids_only && entries.iter().any(|it| it.fields.is_empty());
        let last = entries.last().and_then(|it| it.id).filter(|_| is_full);
        let last = ids.iter().position(|id| Some(*id) == last);
        rest = &rest[last.map_or(ids.len(), |at| at + 1)..];
        let bytes = size_of_entries(&entries) as usize;
        all.extend(entries);
        if rest.is_empty() {
            return Ok(claimed(all, terms));
        }
        if !memory.keep(context, bytes) {
            return Err(too_large(
                "the first ones are claimed, so read them with XREADGROUP and COUNT",
            ));
        }
    }
}

pub(super) async fn idle(context: Context<'_>, request: &Request) -> Reply {
    let (mut arguments, mut count) = (Arguments::from(request, 4), DEFAULT_COUNT);
    let min_idle_ms = arguments.integer_or("Invalid min-idle-time argument for XAUTOCLAIM")?;
    let first: Option<EntryId> = Some(parse_first(arguments.word())?);
    let mut terms = ClaimTerms {
        min_idle_ms,
        ..ClaimTerms::default()
    };
    while let Some((keyword, left)) = arguments.option() {
        match (keyword.get(), left) {
            (b"count", 1..) => match arguments.integer() {
                Ok(given @ 1..=MAX_COUNT) => count = given as u64,
                _ => return Err(Error::new("COUNT must be > 0")),
            },
            (b"justid", _) => terms.is_ids_only = true,
            _ => return Err(Error::syntax()),
        }
    }
    let (page, _permit) = context.page(count);
    terms.page = Some(page);
    let operation = ClaimIdle {
        terms: Some(terms),
        first,
    };
    let (seen, key) = (&context.client.seen, request.word(1));
    let reader = reader_of(request, (1, Some(3)));
    seen.before_pending_entries(context.calls(), key, reader.0.clone())
        .await?;
    let reply = in_group(context, request, (1, Some(3)), operation).await;
    let reply = reply.or_missing(|| missing_key_or_group(request))?;
    seen.note_delivered(key, &reader, &reply.entries);
    if let Some(last) = reply.next.and_then(IdExt::predecessor)
        && (reply.entries.len() as u64) < count
        && fills(page, &reply.entries, reply.removed.len())
    {
        seen.keep_after(key, Some(last));
    }
    Ok(Value::Array(vec![
        reply.next.into(),
        claimed(reply.entries, terms),
        Value::array(reply.removed, Value::Id),
    ]))
}
