//! `XCLAIM` and `XAUTOCLAIM`.

use std::collections::BTreeSet;

use quipu_broker::api::redis::{
    ClaimEntries, ClaimIdle, ClaimTerms, Delivered, EntryId, IdExt, ListPending, PageSize,
    ReadRange, StreamEntry, Timed, page_bytes,
};

use super::{
    group::{in_group, missing_key_or_group, reader_of},
    whole::{Measured, ReplyMemory, size_of_entries, too_large},
};
use crate::{
    arguments::{Arguments, parse_first, parse_id},
    client::{Context, FREE_BYTES},
    error::{Error, OrMissing, Reply, shown},
    wire::{Request, Value},
};

const FEWER_IDS: &str = "name fewer ids";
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

/// Returns the size that the reply of a claim has at most. Any entry can become idle meanwhile.
async fn measure(
    context: Context<'_>,
    request: &Request,
    claim: &ClaimEntries,
) -> Result<Measured, Error> {
    let mut measured = Measured::default();
    if claim.terms.is_some_and(|it| it.is_ids_only) {
        let bytes = page_bytes(&StreamEntry::default());
        claim.ids.iter().for_each(|_| measured.add(bytes));
        return Ok(measured);
    }
    let mut unmeasured = BTreeSet::from_iter(claim.ids.iter().copied());
    let list = ListPending {
        first: unmeasured.first().copied(),
        last: unmeasured.last().copied(),
        count: u64::MAX,
        ..ListPending::default()
    };
    let listed = in_group(context, request, (1, None), list).await;
    let Timed(pending, _) = listed.or_missing(|| missing_key_or_group(request))?;
    for summary in &pending {
        let id = summary.entry.and_then(|it| it.id);
        if id.is_some_and(|it| unmeasured.remove(&it)) {
            measured.add_pending(summary);
        }
    }
    // Only the log knows the sizes of the entries that `FORCE` makes pending.
    while claim.is_forced
        && !measured.is_hopeless()
        && let Some(&first) = unmeasured.first()
    {
        let range = ReadRange {
            first: Some(first),
            last: unmeasured.last().copied(),
            is_reversed: false,
            page: Some(PageSize {
                count: unmeasured.len() as u64,
                bytes: FREE_BYTES as u64,
            }),
        };
        let read = context.calls().call(request.word(1), range).await;
        let entries = read.or_missing(|| missing_key_or_group(request))?.entries;
        for entry in &entries {
            if entry.id.is_some_and(|it| unmeasured.contains(&it)) {
                measured.add(page_bytes(entry));
            }
        }
        match entries.last().and_then(|it| it.id?.successor()) {
            Some(next) => unmeasured = unmeasured.split_off(&next),
            None => break,
        }
    }
    Ok(measured)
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
    // A single entry always fits.
    if rest.len() > 1 {
        let measured = Box::pin(measure(context, request, &claim)).await?;
        let (page, _permit) = context.page(rest.len() as u64);
        if !memory.admit(context, measured, page.bytes) {
            return Err(too_large(FEWER_IDS));
        }
    }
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
        let entries = match reply.or_missing(|| missing_key_or_group(request)) {
            Err(error) if !all.is_empty() => return Err(error.after_effect()),
            entries => entries?,
        };
        seen.note_delivered(key, &reader, &entries);
        let is_full = fills(page, &entries, ids.len() - entries.len())
            || !terms.is_ids_only && entries.iter().any(|it| it.fields.is_empty());
        let last = entries.last().and_then(|it| it.id).filter(|_| is_full);
        let last = ids.iter().position(|id| Some(*id) == last);
        rest = &rest[last.map_or(ids.len(), |at| at + 1)..];
        let bytes = size_of_entries(&entries);
        all.extend(entries);
        if rest.is_empty() {
            return Ok(claimed(all, terms));
        }
        if !memory.keep_admitted(context, bytes) {
            return Err(too_large(FEWER_IDS).after_effect());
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
