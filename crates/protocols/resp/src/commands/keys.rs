//! The commands for values with an expiry, and those for keys of any type.

use bytes::Bytes;
use quipu_broker::api::redis::{ExpireKey, KeyExpiry, KeyItem, SetKey, StreamError};

use super::glob;
use crate::{
    arguments::{Arguments, Keyword, parse},
    client::Context,
    error::{Error, OrMissing, Reply, shown},
    table::Command,
    wire::{Request, Value},
};

const DEFAULT_SCAN_COUNT: u64 = 10;
const MAX_SCAN_COUNT: u64 = 1000;
const MAX_LISTED_BYTES: usize = 16 << 20;
/// Leaves room to add the time of day.
const MAX_EXPIRY_MS: i64 = i64::MAX / 2;

pub(super) async fn perform(context: Context<'_>, command: &Command) -> Reply {
    let (calls, request, name) = (context.calls(), &command.request, command.spec.name);
    if matches!(name, "mget" | "exists" | "del" | "unlink") {
        return perform_on_all(context, command).await;
    }
    let (mut set, mut expire) = (None, None);
    match name {
        "set" | "setex" | "psetex" => set = Some(parse_set(command)?),
        "expire" | "pexpire" => match parse_expire(command)? {
            None => return Ok(Value::Integer(0)),
            parsed => expire = parsed,
        },
        _ => {}
    }
    if calls.is_stream(request.word(1))? {
        return match name {
            "type" => Ok(Value::Status("stream")),
            "ttl" | "pttl" => Ok(Value::Integer(-1)),
            "expire" | "pexpire" => Err(Error::new(
                "a stream cannot expire: remove it with DEL, or its old entries with XTRIM or the topic's retention.ms",
            )),
            _ => Err(StreamError::WrongType.into()),
        };
    }
    let key = request.share(request.word(1));
    if let Some(set) = set {
        let returns_value = set.returns_value;
        return Ok(match calls.set_value(key, set).await? {
            (_, previous) if returns_value => value_of(previous),
            (true, _) => Value::OK,
            (false, _) => Value::Null,
        });
    }
    if let Some(expire) = expire {
        return Ok(Value::Integer(
            calls.expire_value(key, expire).await?.into(),
        ));
    }
    let item = match name != "get" && calls.knows_only_stream(&key) {
        true => None,
        false => calls.read_values(vec![key], name == "get").await?.pop(),
    };
    let item = item.unwrap_or_default();
    Ok(match name {
        "type" => Value::Status(item.ttl_ms.map_or("none", |_| "string")),
        "ttl" => Value::Integer(item.ttl_ms.map_or(-2, |it| (it + 500) / 1000)),
        "pttl" => Value::Integer(item.ttl_ms.unwrap_or(-2)),
        _ => value_of(item),
    })
}

fn value_of(item: KeyItem) -> Value {
    item.ttl_ms.map_or(Value::Null, |_| Value::Bulk(item.value))
}

async fn perform_on_all(context: Context<'_>, Command { spec, request }: &Command) -> Reply {
    let (calls, mut values, mut count) = (context.calls(), Vec::new(), 0);
    for key in request.words(1) {
        match spec.name != "mget" && calls.is_stream(key)? {
            true if spec.name == "exists" => count += 1,
            true => {
                count += calls
                    .delete_stream(key)
                    .await
                    .map(|()| 1)
                    .or_missing(|| Ok(0))?
            }
            false if spec.name == "exists" && calls.knows_only_stream(key) => {}
            false if matches!(spec.name, "del" | "unlink") && calls.deletes_only_stream(key) => {}
            false => values.push(request.share(key)),
        }
    }
    match spec.name {
        _ if values.is_empty() => {}
        "mget" => {
            return Ok(Value::array(
                calls.read_values(values, true).await?,
                value_of,
            ));
        }
        "exists" => {
            let items = calls.read_values(values, false).await?;
            count += items.iter().filter(|it| it.ttl_ms.is_some()).count() as u64;
        }
        _ => count += calls.remove_values(values).await?,
    }
    Ok(Value::count(count))
}

/// Parses a time in the unit of an option of `SET`.
fn parse_expiry(
    command: &Command,
    index: usize,
    option: &[u8],
    min_ms: i64,
) -> Result<KeyExpiry, Error> {
    let unit = if option.starts_with(b"p") { 1 } else { 1000 };
    let ms = Arguments::from(&command.request, index)
        .integer()?
        .checked_mul(unit);
    let invalid = || {
        Error::new(format!(
            "invalid expire time in '{}' command",
            command.spec.name
        ))
    };
    Ok(KeyExpiry {
        ms: ms
            .filter(|it| (min_ms..=MAX_EXPIRY_MS).contains(it))
            .ok_or_else(invalid)?,
        is_absolute: option.ends_with(b"at"),
    })
}

fn parse_set(command: &Command) -> Result<SetKey, Error> {
    let (request, name) = (&command.request, command.spec.name);
    let value = request.share(request.word(if name == "set" { 2 } else { 3 }));
    let mut set = SetKey {
        value,
        ..SetKey::default()
    };
    if name != "set" {
        set.expiry = Some(parse_expiry(command, 2, name.as_bytes(), 1)?);
        return Ok(set);
    }
    let (mut arguments, mut keeps_expiry) = (Arguments::from(request, 3), false);
    while let Some((keyword, left)) = arguments.option() {
        match (keyword.get(), left) {
            (b"nx", _) if set.if_exists != Some(true) => set.if_exists = Some(false),
            (b"xx", _) if set.if_exists != Some(false) => set.if_exists = Some(true),
            (b"get", _) => set.returns_value = true,
            (b"keepttl", _) if set.expiry.is_none() => keeps_expiry = true,
            (option @ (b"ex" | b"px" | b"exat" | b"pxat"), 1..)
                if set.expiry.is_none() && !keeps_expiry =>
            {
                set.expiry = Some(parse_expiry(command, arguments.position, option, 1)?);
                arguments.word();
            }
            _ => return Err(Error::syntax()),
        }
    }
    if set.expiry.is_none() && !keeps_expiry {
        return Err(Error::new(
            "each key needs an expiry, because Quipu evicts none: add EX and the seconds",
        ));
    }
    Ok(set)
}

/// Returns `None` for `NX`, because each key has an expiry.
fn parse_expire(command: &Command) -> Result<Option<ExpireKey>, Error> {
    let [mut nx, mut xx, mut gt, mut lt] = [false; 4];
    for word in command.request.words(3) {
        match Keyword::of(word).get() {
            b"nx" => nx = true,
            b"xx" => xx = true,
            b"gt" => gt = true,
            b"lt" => lt = true,
            _ => return Err(Error::new(format!("Unsupported option {}", shown(word)))),
        }
    }
    if nx && (xx || gt || lt) {
        return Err(Error::new(
            "NX and XX, GT or LT options at the same time are not compatible",
        ));
    }
    if gt && lt {
        return Err(Error::new(
            "GT and LT options at the same time are not compatible",
        ));
    }
    let expiry = Some(parse_expiry(
        command,
        2,
        command.spec.name.as_bytes(),
        -MAX_EXPIRY_MS,
    )?);
    Ok((!nx).then_some(ExpireKey {
        expiry,
        if_later: (gt || lt).then_some(gt),
    }))
}

pub(super) async fn scan(context: Context<'_>, Command { spec, request }: &Command) -> Reply {
    if spec.name == "keys" {
        return list_all(context, request).await;
    }
    let cursor = parse(request.word(1)).ok_or_else(|| Error::new("invalid cursor"))?;
    let (mut arguments, mut count, mut pattern, mut kind) =
        (Arguments::from(request, 2), DEFAULT_SCAN_COUNT, None, None);
    while let Some((keyword, left)) = arguments.option() {
        match (keyword.get(), left) {
            (b"match", 1..) => pattern = Some(glob::compile(arguments.word())?),
            (b"type", 1..) => kind = Some(arguments.word()),
            (b"count", 1..) => {
                count = u64::try_from(arguments.integer()?)
                    .ok()
                    .filter(|it| *it > 0)
                    .ok_or_else(Error::syntax)?
            }
            _ => return Err(Error::syntax()),
        }
    }
    let (next, mut keys) = context
        .calls()
        .scan(cursor, count.min(MAX_SCAN_COUNT))
        .await?;
    keys.retain(|(key, is_stream)| {
        let name = if *is_stream { b"stream" } else { b"string" };
        kind.is_none_or(|it| it.eq_ignore_ascii_case(name))
            && pattern.as_ref().is_none_or(|it| it.is_match(key))
    });
    Ok(Value::Array(vec![
        Value::Bulk(next.to_string().into()),
        Value::array(keys, |it| Value::Bulk(it.0)),
    ]))
}

async fn list_all(context: Context<'_>, request: &Request) -> Reply {
    let (pattern, mut all, mut cursor, mut bytes) =
        (glob::compile(request.word(1))?, Vec::<Bytes>::new(), 0, 0);
    loop {
        let (next, keys) = context.calls().scan(cursor, MAX_SCAN_COUNT).await?;
        let keys = keys
            .into_iter()
            .map(|it| it.0)
            .filter(|it| pattern.is_match(it));
        all.extend(keys.inspect(|it| bytes += it.len() + size_of::<Value>()));
        if bytes > MAX_LISTED_BYTES {
            return Err(Error(
                "OOM the pattern matches too many keys for one reply: use SCAN".into(),
            ));
        }
        if next == 0 {
            return Ok(Value::array(all, Value::Bulk));
        }
        cursor = next;
    }
}
