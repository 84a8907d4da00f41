//! The commands for keys of any type.

use crate::{
    call::Call,
    event::Event,
    reply::{Answer, Error, Reply, require, shown},
    store::{Object, Value},
};

pub(crate) fn delete(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let counts = call.keys(1).map(|key| event.delete(&key).map(usize::from));
    counts.sum::<Result<_, _>>().map(Reply::count)
}

pub(crate) fn exists(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    Ok(Reply::count(
        call.keys(1).filter_map(|key| event.get(&key)).count(),
    ))
}

pub(crate) fn type_name(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    Ok(Reply::status(
        event.get(&call.key(1)).map_or("none", Object::type_name),
    ))
}

pub(crate) fn expire(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let [mut nx, mut xx, mut gt, mut lt] = [false; 4];
    for (index, word) in call.words.iter().enumerate().skip(3) {
        match call.keyword(index).as_str() {
            "nx" => nx = true,
            "xx" => xx = true,
            "gt" => gt = true,
            "lt" => lt = true,
            _ => return Err(Error::new(format!("Unsupported option {}", shown(word)))),
        }
    }
    require(
        !(nx && (xx || gt || lt)),
        "NX and XX, GT or LT options at the same time are not compatible",
    )?;
    require(
        !(gt && lt),
        "GT and LT options at the same time are not compatible",
    )?;
    let (key, new) = (call.key(1), call.expiry(2, call.name, event.now_ms())?);
    let applies = event.get(&key).is_some_and(|it| match it.expires_ms {
        Some(old) => !(nx || gt && new <= old || lt && new >= old),
        None => !(xx || gt),
    });
    if applies {
        event.expire(&key, Some(new))?;
    }
    Ok(Reply::flag(applies))
}

pub(crate) fn persist(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let key = call.key(1);
    let expires = event.get(&key).is_some_and(|it| it.expires_ms.is_some());
    if expires {
        event.expire(&key, None)?;
    }
    Ok(Reply::flag(expires))
}

/// `TTL`, `EXPIRETIME`, and their forms for milliseconds.
pub(crate) fn expiry(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let unit = if call.name.starts_with('p') { 1 } else { 1000 };
    let start = if call.name.ends_with("ttl") {
        event.now_ms()
    } else {
        0
    };
    Ok(Reply::Integer(
        match event.get(&call.key(1)).map(|it| it.expires_ms) {
            None => -2,
            Some(None) => -1,
            Some(Some(end)) => ((end - start).max(0) + unit / 2) / unit,
        },
    ))
}

/// Writes all elements again, because a record cannot refer to another key.
pub(crate) fn rename(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let (from, to, only_new) = (call.key(1), call.key(2), call.name == "renamenx");
    let find = |key| event.object(key).map_err(|_| Error::renamed_stream());
    let object = find(&from)?.ok_or_else(|| Error::new("no such key"))?;
    let stays = find(&to)?.is_some() && only_new || from == to;
    if !stays {
        let expires_ms = object.expires_ms;
        match &object.value {
            Value::Text(text) => event.set(&to, &text.clone(), expires_ms)?,
            Value::Collection(it) => {
                event.replace(&to, it.kind, it.elements.iter().cloned().collect())?;
                event.expire(&to, expires_ms)?;
            }
        }
        event.delete(&from)?;
    }
    Ok(if only_new {
        Reply::flag(!stays)
    } else {
        Reply::OK
    })
}

pub(crate) fn memory(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    if call.keyword(1) != "usage" {
        return Err(call.unknown_subcommand("USAGE"));
    }
    match call.len() {
        2 => return Err(Error::arity("memory|usage")),
        3 => {}
        5 if call.keyword(3) == "samples" && call.integer(4)? >= 0 => {}
        _ => return Err(Error::syntax()),
    }
    let key = call.key(2);
    Ok(event
        .get(&key)
        .map_or(Reply::Null, |it| Reply::count(it.size(&key))))
}
