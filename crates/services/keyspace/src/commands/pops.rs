//! The pops of lists and sorted sets. A blocking pop that finds nothing returns a null here.

use std::{ops::Range, slice::Chunks, time::Duration};

use bytes::Bytes;

use super::members::{kind_of, value, with_score};
use crate::{
    call::Call,
    event::Event,
    limits::MAX_STEP_BYTES,
    reply::{Answer, Error, Reply, format_double},
    store::{Element, Kind},
};

/// An element takes more bytes in a record than in a reply, so a single push could exceed the limit
/// of a command although its pop did not.
const MAX_PUSH_BYTES: usize = 8 << 20;
/// More than a word adds to a record, and at most twice what it adds to a reply.
const WORD_BYTES: usize = 32;
/// A reply counts as at most twice its size, and two pushes in a row exceed the size of one.
pub const MAX_PUSHES_FOR_POP: usize = 4 * MAX_STEP_BYTES / MAX_PUSH_BYTES + 1;

struct Pop {
    kind: Kind,
    /// The indexes of the keys.
    keys: Range<usize>,
    from_back: bool,
    count: Option<usize>,
}

impl Pop {
    fn parse(call: Call<'_>) -> Result<Self, Error> {
        let blocks = call.name.starts_with('b');
        let mut pop = Self {
            kind: kind_of(call),
            keys: 1..if blocks { call.len() - 1 } else { 2 },
            from_back: call.name.ends_with("rpop") || call.name.ends_with("max"),
            count: None,
        };
        match call.name {
            name if name.ends_with("mpop") => pop.parse_general(call, 2 + usize::from(blocks))?,
            "lpop" | "rpop" if call.len() > 3 => return Err(Error::arity(call.name)),
            _ if !blocks => pop.count = call.pop_count()?,
            _ => {}
        }
        if blocks {
            call.timeout()?;
        }
        Ok(pop)
    }

    fn parse_general(&mut self, call: Call<'_>, first: usize) -> Result<(), Error> {
        let keys = call.at_least(first - 1, 1, "numkeys should be greater than 0")?;
        let end = first.saturating_add(keys);
        let sides = if self.kind == Kind::List {
            ["left", "right"]
        } else {
            ["min", "max"]
        };
        (self.keys, self.from_back) = (first..end, call.choice(end, sides)?);
        if call.keyword(end + 1) != "count" {
            return call.at_most(end + 1);
        }
        self.count = Some(call.at_least(end + 2, 1, "count should be greater than 0")?);
        call.at_most(end + 3)
    }

    /// Returns the first key that has elements, and the ones that are taken.
    fn take(
        &self,
        event: &mut Event<'_>,
        call: Call<'_>,
    ) -> Result<Option<(Reply, Vec<Element>)>, Error> {
        for index in self.keys.clone() {
            let key = call.key(index);
            let queue = event.collection(&key, self.kind)?;
            if queue.is_empty() {
                continue;
            }
            let (len, count) = (queue.len(), self.count.unwrap_or(1).min(queue.len()));
            let ranks = if self.from_back {
                len - count..len
            } else {
                0..count
            };
            let mut taken = Vec::from_iter(queue.elements.range(ranks.clone()).cloned());
            if self.from_back {
                taken.reverse();
            }
            event.remove_ranks(&key, self.kind, ranks)?;
            return Ok(Some((Reply::bulk(&call.words[index]), taken)));
        }
        Ok(None)
    }
}

pub(crate) fn pop(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let pop = Pop::parse(call)?;
    let Some((key, taken)) = pop.take(event, call)? else {
        return Ok(match call.name {
            "lpop" | "rpop" if pop.count.is_none() => Reply::Null,
            "zpopmin" | "zpopmax" => Reply::Array(Vec::new()),
            _ => Reply::NullArray,
        });
    };
    let item = |it| match pop.kind {
        Kind::List => value(it),
        _ => Reply::Array(<[_; 2]>::from(with_score(it)).into()),
    };
    let items = || Reply::Array(taken.iter().map(item).collect());
    Ok(match (call.name, pop.count) {
        ("lpop" | "rpop" | "zpopmin" | "zpopmax", None) => item(&taken[0]),
        ("lpop" | "rpop", _) => items(),
        ("zpopmin" | "zpopmax", _) => Reply::Pairs(taken.iter().map(with_score).collect()),
        ("blpop" | "brpop", _) => Reply::Array(vec![key, item(&taken[0])]),
        ("bzpopmin" | "bzpopmax", _) => {
            let (name, score) = with_score(&taken[0]);
            Reply::Array(vec![key, name, score])
        }
        _ => Reply::Array(vec![key, items()]),
    })
}

/// Returns the timeout of a blocking command. An error in the other arguments of a pop comes first.
pub(crate) fn timeout(call: Call<'_>) -> Result<Option<Duration>, Error> {
    Pop::parse(call).and_then(|_| call.timeout())
}

/// Returns the text of a reply that is a string or a score.
pub(crate) fn string_of(reply: &Reply) -> Option<Bytes> {
    match reply {
        Reply::Bulk(bytes) => Some(bytes.clone()),
        Reply::Status(text) if *reply != Reply::OK => Some(text.clone()),
        Reply::Double(score) => Some(format_double(*score).into()),
        _ => None,
    }
}

/// Returns the words of the commands that restore the elements in the reply of a pop.
pub(crate) fn inverse(call: Call<'_>, reply: &Reply) -> Option<Vec<Vec<Bytes>>> {
    let pop = Pop::parse(call).ok()?;
    let mut taken = Vec::from_iter(reply.leaves().filter_map(string_of));
    // This also puts each score before its member.
    taken.reverse();
    let key = match call.name.starts_with('b') || call.name.ends_with("mpop") {
        true => taken.pop()?,
        false => call.words[1].clone(),
    };
    let start = match pop.kind {
        Kind::Sorted => vec!["zadd".into(), key, "nx".into()],
        Kind::List if pop.from_back => vec!["rpush".into(), key],
        Kind::List => vec!["lpush".into(), key],
        Kind::Set | Kind::Hash => vec!["sadd".into(), key],
    };
    let words = if pop.kind == Kind::Sorted { 2 } else { 1 };
    Some(split_push(&start, taken.chunks(words)))
}

/// Distributes elements over commands that begin with `start`, and stay within the limit of a step.
pub(crate) fn split_push(start: &[Bytes], elements: Chunks<'_, Bytes>) -> Vec<Vec<Bytes>> {
    let (mut pushes, mut room) = (Vec::<Vec<Bytes>>::new(), 0);
    for element in elements {
        let bytes: usize = element.iter().map(|it| WORD_BYTES + it.len()).sum();
        match pushes.last_mut() {
            Some(push) if bytes <= room => push.extend_from_slice(element),
            _ => {
                pushes.push([start, element].concat());
                room = MAX_PUSH_BYTES;
            }
        }
        room = room.saturating_sub(bytes);
    }
    pushes
}
