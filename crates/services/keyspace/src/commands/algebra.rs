//! Unions, intersections and differences of sets and sorted sets.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;

use super::members;
use crate::{
    call::{Call, parse_float},
    event::Event,
    reply::{Answer, Error, Reply, require},
    store::{Collection, Element, Kind, Object, scan_position},
};

/// The search for a member costs several visits.
const SEARCH_WORK: usize = 8;

struct Input<'a> {
    set: &'a Collection,
    weight: f64,
}

fn or_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

impl Input<'_> {
    fn score(&self, member: &Element) -> f64 {
        self.weight
            * if self.set.kind == Kind::Sorted {
                member.score()
            } else {
                1.0
            }
    }
}

struct Operation<'a> {
    inputs: Vec<Input<'a>>,
    aggregate: fn(f64, f64) -> f64,
    with_scores: bool,
    /// The highest count to report, or 0.
    limit: usize,
}

/// Returns the indexes of the input keys.
fn inputs_of(call: Call<'_>) -> Result<Range<usize>, Error> {
    let first = 1 + usize::from(call.name.ends_with("store"));
    let left = call.len() - first - 1;
    let count = match (members::kind_of(call), call.name) {
        (_, "sintercard") => {
            let count = call.at_least(first, 1, "numkeys should be greater than 0")?;
            require(
                count <= left,
                "Number of keys can't be greater than number of args",
            )?;
            count
        }
        (Kind::Set, _) => return Ok(first..call.len()),
        (_, name) => match call.integer(first)? {
            ..1 => {
                let text = format!("at least 1 input key is needed for '{name}' command");
                return Err(Error::new(text));
            }
            count if count > left as i64 => return Err(Error::syntax()),
            count => count as usize,
        },
    };
    Ok(first + 1..first + 1 + count)
}

impl<'a> Operation<'a> {
    fn parse(event: &'a Event<'_>, call: Call<'_>) -> Result<Self, Error> {
        let (keys, sum) = (inputs_of(call)?, |a, b| or_zero(a + b));
        let mut it = Self {
            inputs: Vec::new(),
            aggregate: sum,
            with_scores: false,
            limit: 0,
        };
        let (kind, mut wrong_type) = (members::kind_of(call), None);
        for key in keys.clone().map(|it| call.key(it)) {
            let is_set = event.get(&key).and_then(Object::kind) == Some(Kind::Set);
            match event.collection(&key, if is_set { Kind::Set } else { kind }) {
                Ok(set) => it.inputs.push(Input { set, weight: 1.0 }),
                // `SINTERCARD` reports a wrong option first.
                Err(error) if kind == Kind::Set => wrong_type = Some(error),
                Err(error) => return Err(error),
            }
        }
        let (counts, mut index) = (call.name.ends_with("card"), keys.end);
        let weighs = !counts && !call.name.contains("diff");
        while index < call.len() {
            let rest = &call.words[index + 1..];
            match call.keyword(index).as_str() {
                "weights" if weighs && rest.len() >= keys.len() => {
                    for (input, word) in it.inputs.iter_mut().zip(rest) {
                        input.weight = parse_float(word)
                            .ok_or_else(|| Error::new("weight value is not a float"))?;
                    }
                    index += keys.len();
                }
                "aggregate" if weighs => {
                    index += 1;
                    it.aggregate = match call.keyword(index).as_str() {
                        "sum" => sum,
                        "min" => |a, b| if b < a { b } else { a },
                        "max" => |a, b| if b > a { b } else { a },
                        _ => return Err(Error::syntax()),
                    };
                }
                "withscores" if !counts && !call.name.ends_with("store") => it.with_scores = true,
                "limit" if counts => {
                    index += 1;
                    it.limit = call.at_least(index, 0, "LIMIT can't be negative")?;
                }
                _ => return Err(Error::syntax()),
            }
            index += 1;
        }
        if !call.name.contains("diff") {
            it.inputs.sort_by_key(|it| it.set.len());
        }
        wrong_type.map_or(Ok(it), Err)
    }

    fn union(&self, event: &Event<'_>) -> Result<Vec<(&'a Bytes, f64)>, Error> {
        let mut scores = BTreeMap::new();
        for input in &self.inputs {
            event.spend(SEARCH_WORK * input.set.work())?;
            for member in input.set.elements.iter() {
                let (entry, score) = (scores.entry(member.name()), or_zero(input.score(member)));
                entry
                    .and_modify(|it| *it = (self.aggregate)(*it, score))
                    .or_insert(score);
            }
        }
        Ok(scores.into_iter().collect())
    }

    /// Keeps the members of the first input that are in all others, or in none of them.
    fn filter(&self, event: &Event<'_>, in_all: bool) -> Result<Vec<(&'a Bytes, f64)>, Error> {
        let (first, others) = (&self.inputs[0], &self.inputs[1..]);
        event.spend(
            first
                .set
                .work()
                .saturating_mul(1 + SEARCH_WORK * others.len()),
        )?;
        let kept = members::in_order(first.set)
            .into_iter()
            .filter_map(|member| {
                let mut score = or_zero(first.score(member));
                for other in others {
                    match (other.set.get(member.name()), in_all) {
                        (Some(found), true) => score = (self.aggregate)(score, other.score(found)),
                        (None, false) => {}
                        _ => return None,
                    }
                }
                Some((member.name(), score))
            });
        Ok(kept.collect())
    }
}

pub(crate) fn combine(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let (operation, kind) = (Operation::parse(event, call)?, members::kind_of(call));
    let found = match call.name.contains("union") {
        true => operation.union(event)?,
        false => operation.filter(event, call.name.contains("inter"))?,
    };
    let count = match operation.limit {
        0 => Reply::count(found.len()),
        limit => Reply::count(found.len().min(limit)),
    };
    if call.name.ends_with("card") {
        return Ok(count);
    }
    let limit = event.limits.reply_bytes();
    if found.iter().map(|it| 16 + it.0.len()).sum::<usize>() > limit {
        return Err(Error::limit(format_args!(
            "the result exceeds {} MiB: combine smaller sets",
            limit >> 20
        )));
    }
    let mut result = Vec::from_iter((0..).zip(found).map(|(arrival, (name, score))| match kind {
        Kind::Sorted => Element::scored(name, score),
        _ => Element::new(scan_position(name), name, arrival, &[]),
    }));
    if call.name.ends_with("store") {
        return event.replace(&call.key(1), kind, result).map(|()| count);
    }
    if kind == Kind::Set {
        return Ok(Reply::Set(result.iter().map(members::name).collect()));
    }
    result.sort_unstable_by(|a, b| a.place.cmp(&b.place));
    Ok(match operation.with_scores {
        true => Reply::Pairs(result.iter().map(members::with_score).collect()),
        false => Reply::Array(result.iter().map(members::name).collect()),
    })
}
