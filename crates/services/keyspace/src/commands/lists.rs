//! The commands for lists, except the pops.

use super::members;
use crate::{
    call::{Call, ranks},
    event::Event,
    reply::{Answer, Error, Reply, require},
    store::{Collection, Element, Key, Kind},
};

const FIRST_POSITION: u64 = 1 << 63;
/// The distance between pushed elements, which leaves room for `LINSERT`. A list that is never
/// empty has positions for 2^53 pushes at each end.
const SPACING: u64 = 1 << 10;

fn put(event: &mut Event<'_>, key: &Key, position: u64, value: &[u8]) -> Result<(), Error> {
    let element = Element::new(position, &[], event.now_ms() as u64, value);
    event.put(key, Kind::List, element)
}

fn push_one(event: &mut Event<'_>, key: &Key, value: &[u8], at_back: bool) -> Result<(), Error> {
    let list = &event.collection(key, Kind::List)?.elements;
    let position = match at_back {
        true => list.iter().next_back().map(|it| it.place.order + SPACING),
        false => list.iter().next().map(|it| it.place.order - SPACING),
    };
    put(event, key, position.unwrap_or(FIRST_POSITION), value)
}

pub(crate) fn push(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let (key, values) = (call.key(1), &call.words[2..]);
    let len = event.collection(&key, Kind::List)?.len();
    if len == 0 && call.name.ends_with('x') {
        return Ok(Reply::Integer(0));
    }
    for value in values {
        push_one(event, &key, value, call.name.starts_with('r'))?;
    }
    Ok(Reply::count(len + values.len()))
}

/// `LMOVE`, `RPOPLPUSH` and their blocking forms.
pub(crate) fn transfer(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let side = |index| call.choice(index, ["left", "right"]);
    let (from_back, to_back) = match call.name.ends_with("move") {
        true => (side(3)?, side(4)?),
        false => (true, false),
    };
    if call.name.starts_with('b') {
        call.timeout()?;
    }
    let (from, to) = (call.key(1), call.key(2));
    let source = event.collection(&from, Kind::List)?;
    let Some(element) = at(source, -i64::from(from_back)).cloned() else {
        return Ok(Reply::Null);
    };
    // The push comes first, so that a list keeps its expiry when its only element rotates.
    push_one(event, &to, &element.value, to_back)?;
    event.remove(&from, element.place)?;
    Ok(Reply::Bulk(element.value))
}

fn at(list: &Collection, index: i64) -> Option<&Element> {
    list.elements.range(ranks(index, index, list.len())).next()
}

pub(crate) fn get(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let list = event.ranked(&call.key(1), Kind::List)?;
    if list.is_empty() {
        return Ok(Reply::Null);
    }
    Ok(at(list, call.integer(2)?).map_or(Reply::Null, members::value))
}

pub(crate) fn set(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let key = call.key(1);
    let list = event.ranked(&key, Kind::List)?;
    require(!list.is_empty(), "no such key")?;
    let old = at(list, call.integer(2)?).ok_or_else(|| Error::new("index out of range"))?;
    let new = Element::new(old.place.order, &[], old.number, &call.words[3]);
    event.put(&key, Kind::List, new).map(|()| Reply::OK)
}

pub(crate) fn range(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let (first, last) = (call.integer(2)?, call.integer(3)?);
    let list = event.ranked(&call.key(1), Kind::List)?;
    let found = list.elements.range(ranks(first, last, list.len()));
    Ok(Reply::Array(found.map(members::value).collect()))
}

pub(crate) fn trim(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let (key, first, last) = (call.key(1), call.integer(2)?, call.integer(3)?);
    let len = event.collection(&key, Kind::List)?.len();
    let kept = ranks(first, last, len);
    for ranks in [kept.end..len, 0..kept.start] {
        if !ranks.is_empty() {
            event.remove_ranks(&key, Kind::List, ranks)?;
        }
    }
    Ok(Reply::OK)
}

/// A search for a value. A limit of 0 is none.
#[derive(Default)]
struct Search {
    from_back: bool,
    max_visits: usize,
    max_matches: usize,
}

impl Search {
    /// Returns the matches after their ranks.
    fn run<'a>(
        &self,
        event: &Event<'_>,
        list: &'a Collection,
        value: &[u8],
    ) -> Result<Vec<(usize, &'a Element)>, Error> {
        let (mut rest, mut found) = (list.elements.iter(), Vec::new());
        for visits in 1..=list.len() {
            event.spend(1 + value.len() / 1024)?;
            let (rank, element) = match self.from_back {
                true => (list.len() - visits, rest.next_back()),
                false => (visits - 1, rest.next()),
            };
            found.extend(element.filter(|it| it.value == value).map(|it| (rank, it)));
            if visits == self.max_visits || (1..=found.len()).contains(&self.max_matches) {
                break;
            }
        }
        Ok(found)
    }
}

pub(crate) fn remove(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let (key, count) = (call.key(1), call.integer(2)?);
    let search = Search {
        from_back: count < 0,
        max_visits: 0,
        max_matches: count.unsigned_abs() as usize,
    };
    let found = search.run(event, event.collection(&key, Kind::List)?, &call.words[3])?;
    let count = found.len();
    for place in Vec::from_iter(found.into_iter().map(|it| it.1.place.clone())) {
        event.remove(&key, place)?;
    }
    Ok(Reply::count(count))
}

pub(crate) fn position(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let (mut rank, mut count, mut max_visits) = (1, None, 0);
    for index in (3..call.len()).step_by(2) {
        match call.keyword(index).as_str() {
            "rank" => rank = call.integer(index + 1)?,
            "count" => count = Some(call.at_least(index + 1, 0, "COUNT can't be negative")?),
            "maxlen" => max_visits = call.at_least(index + 1, 0, "MAXLEN can't be negative")?,
            _ => return Err(Error::syntax()),
        }
        require(
            rank != 0,
            "RANK can't be zero: use 1 to start from the first match, 2 from the second ... or \
             use negative to start from the end of the list",
        )?;
    }
    let skipped = (rank.unsigned_abs() - 1) as usize;
    let max_matches = match count.unwrap_or(1) {
        0 => 0,
        count => count.saturating_add(skipped),
    };
    let search = Search {
        from_back: rank < 0,
        max_visits,
        max_matches,
    };
    let list = event.collection(&call.key(1), Kind::List)?;
    let found = search.run(event, list, &call.words[2])?;
    let mut found = found.iter().skip(skipped).map(|it| Reply::count(it.0));
    Ok(match count {
        Some(_) => Reply::Array(found.collect()),
        None => found.next().unwrap_or(Reply::Null),
    })
}

pub(crate) fn insert(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let (key, is_after) = (call.key(1), call.choice(2, ["before", "after"])?);
    let list = event.ranked(&key, Kind::List)?;
    let (len, value) = (list.len(), &call.words[4]);
    let search = Search {
        max_matches: 1,
        ..Search::default()
    };
    let Some((pivot, _)) = search.run(event, list, &call.words[3])?.pop() else {
        return Ok(Reply::Integer(if len == 0 { 0 } else { -1 }));
    };
    let rank = pivot + usize::from(is_after);
    let position_at = |rank| list.elements.at(rank).map(|it| it.place.order);
    let Some((before, after)) = rank
        .checked_sub(1)
        .and_then(position_at)
        .zip(position_at(rank))
    else {
        return push_one(event, &key, value, is_after).map(|()| Reply::count(len + 1));
    };
    // Without a gap, the elements up to the next gap move back by one position.
    let position = before.midpoint(after + 1);
    let following = list.elements.range(rank..len).zip(position..);
    let in_the_way = following.take_while(|(it, position)| it.place.order == *position);
    for mut element in Vec::from_iter(in_the_way.map(|it| it.0.clone())) {
        element.place.order += 1;
        event.put(&key, Kind::List, element)?;
    }
    put(event, &key, position, value).map(|()| Reply::count(len + 1))
}
