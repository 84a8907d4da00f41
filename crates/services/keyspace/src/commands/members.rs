//! The commands that several kinds of collections share.

use std::collections::BTreeSet;

use crate::{
    call::{Call, parse_integer},
    event::Event,
    reply::{Answer, Error, Reply},
    store::{Collection, Element, Kind},
};

/// The name of a command begins with its kind, after the `b` of a blocking one.
pub(crate) fn kind_of(call: Call<'_>) -> Kind {
    match call.name.trim_start_matches('b').as_bytes() {
        [b'h', ..] => Kind::Hash,
        [b's', ..] => Kind::Set,
        [b'z', ..] => Kind::Sorted,
        _ => Kind::List,
    }
}

pub(super) fn name(element: &Element) -> Reply {
    Reply::bulk(element.name())
}

pub(super) fn value(element: &Element) -> Reply {
    Reply::bulk(&element.value)
}

pub(super) fn with_value(element: &Element) -> (Reply, Reply) {
    (name(element), value(element))
}

pub(super) fn with_score(element: &Element) -> (Reply, Reply) {
    (name(element), Reply::Double(element.score()))
}

/// Returns all elements. Programs rely on the order that small collections have in Redis.
pub(super) fn in_order(collection: &Collection) -> Vec<&Element> {
    let mut all = Vec::from_iter(collection.elements.iter());
    if collection.is_small() && !collection.kind.is_queue() {
        let integer = |it: &&Element| parse_integer(it.name());
        let by_value = collection.kind == Kind::Set && all.iter().all(|it| integer(it).is_some());
        all.sort_by_key(|it| {
            if by_value {
                integer(it)
            } else {
                Some(it.number as i64)
            }
        });
    }
    all
}

pub(crate) fn count(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    Ok(Reply::count(
        event.collection(&call.key(1), kind_of(call))?.len(),
    ))
}

/// `HGETALL`, `HKEYS`, `HVALS` and `SMEMBERS`.
pub(crate) fn all(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let all = in_order(event.whole(&call.key(1), kind_of(call))?).into_iter();
    Ok(match call.name {
        "hgetall" => Reply::Map(all.map(with_value).collect()),
        "hkeys" => Reply::Array(all.map(name).collect()),
        "hvals" => Reply::Array(all.map(value).collect()),
        _ => Reply::Set(all.map(name).collect()),
    })
}

fn describe(call: Call<'_>, element: Option<&Element>) -> Reply {
    match call.name {
        "hget" | "hmget" => element.map_or(Reply::Null, value),
        "hstrlen" => Reply::count(element.map_or(0, |it| it.value.len())),
        "zscore" | "zmscore" => element.map_or(Reply::Null, |it| Reply::Double(it.score())),
        _ => Reply::flag(element.is_some()),
    }
}

pub(crate) fn get(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let collection = event.collection(&call.key(1), kind_of(call))?;
    Ok(describe(call, collection.get(&call.words[2])))
}

pub(crate) fn get_many(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let collection = event.collection(&call.key(1), kind_of(call))?;
    let found = call.words[2..].iter().map(|it| collection.get(it));
    Ok(Reply::Array(found.map(|it| describe(call, it)).collect()))
}

pub(crate) fn remove(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let (key, mut count) = (call.key(1), 0);
    let len = event.collection(&key, kind_of(call))?.len();
    for name in &call.words[2..] {
        if count < len
            && let Some(place) = event.collection(&key, kind_of(call))?.place_of(name)
        {
            event.remove(&key, place)?;
            count += 1;
        }
    }
    Ok(Reply::count(count))
}

/// Picks random elements. A negative count permits repetitions.
pub(super) fn sample<'a>(
    event: &Event<'_>,
    collection: &'a Collection,
    count: i64,
) -> Result<Vec<&'a Element>, Error> {
    let (len, wanted) = (collection.len() as u64, count.unsigned_abs());
    if len == 0 || count >= len as i64 {
        event.spend(collection.len())?;
        return Ok(in_order(collection));
    }
    if wanted > (event.limits.reply_bytes() / size_of::<Reply>()) as u64 {
        return Err(event.limits.long_reply());
    }
    event.spend(wanted as usize * (1 + (collection.len() >> 12)))?;
    let at = |rank| collection.elements.at(rank as usize);
    if count < 0 {
        return Ok((0..wanted)
            .filter_map(|_| at(event.random_below(len)))
            .collect());
    }
    // Floyd's algorithm picks each subset with the same probability.
    let mut ranks = BTreeSet::new();
    for last in len - wanted..len {
        if !ranks.insert(event.random_below(last + 1)) {
            ranks.insert(last);
        }
    }
    Ok(ranks.into_iter().filter_map(at).collect())
}

/// `HRANDFIELD`, `SRANDMEMBER` and `ZRANDMEMBER`.
pub(crate) fn random(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let kind = kind_of(call);
    call.at_most(if kind == Kind::Set { 3 } else { 4 })?;
    let count = if call.len() > 2 { call.integer(2)? } else { 1 };
    let pair: Option<fn(&Element) -> _> = match (kind, call.keyword(3).as_str()) {
        _ if call.len() < 4 => None,
        (Kind::Hash, "withvalues") => Some(with_value),
        (Kind::Sorted, "withscores") => Some(with_score),
        _ => return Err(Error::syntax()),
    };
    let mut picked = sample(event, event.collection(&call.key(1), kind)?, count)?.into_iter();
    Ok(match pair {
        Some(pair) => Reply::Pairs(picked.map(pair).collect()),
        None if call.len() == 2 => picked.next().map_or(Reply::Null, name),
        None => Reply::Array(picked.map(name).collect()),
    })
}
