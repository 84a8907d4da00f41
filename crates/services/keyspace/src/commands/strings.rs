//! The commands for strings and counters.

use crate::{
    call::{Call, NO_FLOAT, NO_INTEGER, parse_float, parse_integer, ranks},
    event::Event,
    reply::{Answer, Error, Reply, require},
};

pub(crate) fn get(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    event.text(&call.key(1)).map(Reply::optional)
}

pub(crate) fn get_many(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let value = |key| Some(event.get(&key)?.text()?.clone());
    Ok(Reply::Array(
        call.keys(1).map(value).map(Reply::optional).collect(),
    ))
}

pub(crate) fn get_and_delete(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let value = get(event, call)?;
    event.delete(&call.key(1)).map(|_| value)
}

/// The options of `SET` and `GETEX`.
#[derive(Default)]
struct Options {
    if_exists: Option<bool>,
    returns_value: bool,
    /// The option for the expiry, or an empty string.
    form: String,
    /// The index of its time.
    time: Option<usize>,
}

impl Options {
    fn parse(call: Call<'_>, mut index: usize) -> Result<Self, Error> {
        let mut options = Self::default();
        while index < call.len() {
            let word = call.keyword(index);
            let fits = options.form.is_empty() || options.form == word;
            match (call.name, word.as_str()) {
                ("set", "nx") if options.if_exists != Some(true) => options.if_exists = Some(false),
                ("set", "xx") if options.if_exists != Some(false) => options.if_exists = Some(true),
                ("set", "get") => options.returns_value = true,
                ("set", "keepttl") | ("getex", "persist") if fits => options.form = word,
                (_, "ex" | "px" | "exat" | "pxat") if fits && index + 1 < call.len() => {
                    index += 1;
                    (options.form, options.time) = (word, Some(index));
                }
                _ => return Err(Error::syntax()),
            }
            index += 1;
        }
        Ok(options)
    }

    fn expiry(&self, call: Call<'_>, now_ms: i64) -> Result<Option<i64>, Error> {
        self.time
            .map(|it| call.expiry(it, &self.form, now_ms))
            .transpose()
    }
}

pub(crate) fn get_and_expire(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let (key, options) = (call.key(1), Options::parse(call, 2)?);
    let Some(value) = event.text(&key)? else {
        return Ok(Reply::Null);
    };
    let expires_ms = options.expiry(call, event.now_ms())?;
    if !options.form.is_empty() && event.get(&key).and_then(|it| it.expires_ms) != expires_ms {
        event.expire(&key, expires_ms)?;
    }
    Ok(Reply::Bulk(value))
}

pub(crate) fn set(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let (key, mut options, mut value) = (call.key(1), Options::default(), &call.words[2]);
    match call.name {
        "set" => options = Options::parse(call, 3)?,
        "getset" => options.returns_value = true,
        name => (options.form, options.time, value) = (name.into(), Some(2), &call.words[3]),
    }
    let expires_ms = options.expiry(call, event.now_ms())?;
    let old = event.object(&key)?;
    let applies = options.if_exists.is_none_or(|it| it == old.is_some());
    let reply = match applies {
        _ if options.returns_value => Reply::optional(event.text(&key)?),
        true => Reply::OK,
        false => Reply::Null,
    };
    match applies {
        true if options.form == "keepttl" => event.update(&key, value)?,
        true => event.set(&key, value, expires_ms)?,
        false => {}
    }
    Ok(reply)
}

pub(crate) fn set_many(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let (pairs, only_new) = (call.pairs(1)?, call.name.ends_with("nx"));
    for key in (1..call.len()).step_by(2).map(|it| call.key(it)) {
        if event.object(&key)?.is_some() && only_new {
            return Ok(Reply::Integer(0));
        }
    }
    for (index, [_, value]) in pairs.iter().enumerate() {
        event.set(&call.key(1 + 2 * index), value, None)?;
    }
    Ok(if only_new {
        Reply::Integer(1)
    } else {
        Reply::OK
    })
}

pub(crate) fn length(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    Ok(Reply::count(
        event.text(&call.key(1))?.map_or(0, |it| it.len()),
    ))
}

/// Unlike in a list, a last index before the start means the first item.
pub(super) fn span(first: i64, last: i64, len: usize) -> std::ops::Range<usize> {
    match first < 0 && first > last {
        true => 0..0,
        false => ranks(first, last.max(-(len as i64)), len),
    }
}

pub(crate) fn get_range(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let (first, last) = (call.integer(2)?, call.integer(3)?);
    let value = event.text(&call.key(1))?.unwrap_or_default();
    Ok(Reply::Bulk(value.slice(span(first, last, value.len()))))
}

/// Returns a copy of a string, with zeros up to a length.
pub(super) fn extended(event: &Event<'_>, value: &[u8], len: u64) -> Result<Vec<u8>, Error> {
    event.limits.check_value("would have", len)?;
    let mut copy = value.to_vec();
    copy.resize(value.len().max(len as usize), 0);
    Ok(copy)
}

/// `APPEND` and `SETRANGE`.
pub(crate) fn set_range(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let (key, part) = (call.key(1), &call.words[call.len() - 1]);
    let offset = (call.name == "setrange")
        .then(|| call.integer(2))
        .transpose()?;
    require(offset.is_none_or(|it| it >= 0), "offset is out of range")?;
    let old = event.text(&key)?.unwrap_or_default();
    if part.is_empty() && offset.is_some() {
        return Ok(Reply::count(old.len()));
    }
    let offset = offset.map_or(old.len() as u64, i64::unsigned_abs);
    let mut value = extended(event, &old, offset + part.len() as u64)?;
    value[offset as usize..][..part.len()].copy_from_slice(part);
    event
        .update(&key, &value)
        .map(|()| Reply::count(value.len()))
}

pub(super) fn add_integers(old: i64, step: i64) -> Result<i64, Error> {
    old.checked_add(step)
        .ok_or_else(|| Error::new("increment or decrement would overflow"))
}

/// Rounds the sum to the decimals of its terms. Redis adds with more bits than it prints, so 0.1
/// and 0.2 give 0.3 there too.
pub(super) fn add_floats(old: f64, step: f64) -> Result<String, Error> {
    let sum = old + step;
    require(sum.is_finite(), "increment would produce NaN or Infinity")?;
    let decimals = |it: f64| it.to_string().split_once('.').map_or(0, |it| it.1.len());
    let rounded = format!("{sum:.*}", decimals(old).max(decimals(step)).min(17));
    Ok((rounded.parse().unwrap_or(sum) + 0.0).to_string())
}

pub(crate) fn increment(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let key = call.key(1);
    let mut step = if call.len() > 2 { call.integer(2)? } else { 1 };
    if call.name.starts_with("decr") {
        step = step
            .checked_neg()
            .ok_or_else(|| Error::new("decrement would overflow"))?;
    }
    let old = event.text(&key)?.map_or(Some(0), |it| parse_integer(&it));
    let sum = add_integers(old.ok_or_else(|| Error::new(NO_INTEGER))?, step)?;
    event.update(&key, sum.to_string().as_bytes())?;
    Ok(Reply::Integer(sum))
}

pub(crate) fn increment_float(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let key = call.key(1);
    let old = event.text(&key)?.map_or(Some(0.0), |it| parse_float(&it));
    let sum = add_floats(old.ok_or_else(|| Error::new(NO_FLOAT))?, call.float(2)?)?;
    event.update(&key, sum.as_bytes())?;
    Ok(Reply::Bulk(sum.into()))
}
