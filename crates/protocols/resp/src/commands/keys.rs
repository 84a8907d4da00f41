//! The commands for values with an expiry, and those for keys of any type.

use std::collections::HashSet;

use bytes::Bytes;
use quipu_broker::api::redis::{ExpireKey, ExpireStream, KeyExpiry, KeyItem, SetKey, StreamError};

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
const NEEDS_EXPIRY: &str = "each key needs an expiry, because Quipu evicts none";

/// A command for one key.
#[derive(Clone)]
enum Action {
    Set(SetKey),
    Expire(ExpireStream),
    Persist,
    Get,
    Type,
    /// The number of milliseconds in the unit of the reply.
    Ttl(i64),
}

impl Action {
    fn parse(command: &Command) -> Result<Self, Error> {
        Ok(match command.spec.name {
            "set" | "setex" | "psetex" => Self::Set(parse_set(command)?),
            "persist" => Self::Persist,
            "get" => Self::Get,
            "type" => Self::Type,
            "ttl" => Self::Ttl(1000),
            "pttl" => Self::Ttl(1),
            _ => Self::Expire(parse_expire(command)?),
        })
    }

    fn reply_if_missing(&self) -> Value {
        match self {
            Self::Set(_) | Self::Get => Value::Null,
            Self::Expire(_) | Self::Persist => Value::Integer(0),
            Self::Type => Value::Status("none"),
            Self::Ttl(_) => Value::Integer(-2),
        }
    }
}

pub(super) async fn perform(context: Context<'_>, command: &Command) -> Reply {
    if matches!(command.spec.name, "mget" | "exists" | "del" | "unlink") {
        return perform_on_all(context, command).await;
    }
    let (calls, request) = (context.calls(), &command.request);
    let (action, key) = (Action::parse(command)?, request.word(1));
    let is_stream = calls.is_stream(key)?;
    if is_stream && let Some(reply) = Box::pin(on_stream(context, key, &action)).await? {
        return Ok(reply);
    }
    if let Some(reply) = on_value(context, request.share(key), action.clone()).await? {
        return Ok(reply);
    }
    // For `GET`, a stream would only change the reply into an error.
    if !is_stream && !matches!(action, Action::Get) {
        calls.learn_streams().await?;
        if calls.is_stream(key)?
            && let Some(reply) = Box::pin(on_stream(context, key, &action)).await?
        {
            return Ok(reply);
        }
    }
    Ok(action.reply_if_missing())
}

fn in_unit(ms: i64, unit: i64) -> Value {
    Value::Integer((ms + unit / 2) / unit)
}

/// Returns `None` if the stream is gone.
async fn on_stream(
    context: Context<'_>,
    key: &[u8],
    action: &Action,
) -> Result<Option<Value>, Error> {
    let calls = context.calls();
    let change = match action {
        Action::Expire(expire) => Some(*expire),
        Action::Persist => Some(ExpireStream {
            if_expiring: Some(true),
            ..ExpireStream::default()
        }),
        _ => None,
    };
    if let Some(change) = change {
        return match calls.call(key, change).await {
            Err(StreamError::NoStream | StreamError::WrongType) => Ok(None),
            is_met => Ok(Some(Value::Integer(is_met?.into()))),
        };
    }
    let ttl = calls.stream_ttl(key).await.map(Some);
    let Some(ttl_ms) = ttl.or_missing(|| Ok(None))? else {
        return Ok(None);
    };
    Ok(Some(match action {
        Action::Type => Value::Status("stream"),
        Action::Ttl(unit) => ttl_ms.map_or(Value::Integer(-1), |it| in_unit(it, *unit)),
        _ => return Err(StreamError::WrongType.into()),
    }))
}

/// Returns `None` if the key has no value, or if a condition for its expiry does not hold.
async fn on_value(
    context: Context<'_>,
    key: Bytes,
    action: Action,
) -> Result<Option<Value>, Error> {
    let calls = context.calls();
    match action {
        Action::Set(set) => {
            let returns_value = set.returns_value;
            Ok(Some(match calls.set_value(key, set).await? {
                (_, previous) if returns_value => value_of(previous),
                (true, _) => Value::OK,
                (false, _) => Value::Null,
            }))
        }
        // Each value has an expiry.
        Action::Expire(it) if it.if_expiring == Some(false) => Ok(None),
        Action::Expire(_) | Action::Persist if calls.deletes_only_stream(&key) => Ok(None),
        Action::Expire(ExpireStream {
            expiry, if_later, ..
        }) => {
            let expiring = calls.expire_value(key, ExpireKey { expiry, if_later });
            Ok(expiring.await?.then_some(Value::Integer(1)))
        }
        Action::Type | Action::Ttl(_) if calls.knows_only_stream(&key) => Ok(None),
        action => {
            let reading = calls.read_values(vec![key], matches!(action, Action::Get));
            let item = reading.await?.pop().unwrap_or_default();
            let Some(ttl_ms) = item.ttl_ms else {
                return Ok(None);
            };
            Ok(Some(match action {
                Action::Type => Value::Status("string"),
                Action::Ttl(unit) => in_unit(ttl_ms, unit),
                Action::Persist => {
                    return Err(Error::new(format!(
                        "{NEEDS_EXPIRY}: use EXPIRE with a long time"
                    )));
                }
                _ => value_of(item),
            }))
        }
    }
}

/// Keeps each stream alive to which a transaction adds before it sets a new expiry. The old one
/// could otherwise end the stream between the two commands, with the new entries.
pub(crate) async fn renew_early(context: Context<'_>, transaction: &[Command]) {
    const RENEWAL: ExpireStream = ExpireStream {
        expiry: Some(KeyExpiry {
            ms: 60_000,
            is_absolute: false,
        }),
        if_later: Some(true),
        if_expiring: None,
    };
    let replaces = |it: ExpireStream| it.if_later.is_none() && it.if_expiring != Some(false);
    let (calls, mut expiring) = (context.calls(), HashSet::new());
    for command in transaction.iter().rev() {
        let key = || command.request.word(1);
        match command.spec.name {
            "expire" | "pexpire" | "expireat" | "pexpireat"
                if parse_expire(command).is_ok_and(replaces) =>
            {
                expiring.insert(key());
            }
            "xadd" if expiring.remove(key()) && calls.is_stream(key()).unwrap_or(false) => {
                // The command itself reports a failure.
                let _ = calls.call(key(), RENEWAL).await;
            }
            _ => {}
        }
    }
}

fn value_of(item: KeyItem) -> Value {
    item.ttl_ms.map_or(Value::Null, |_| Value::Bulk(item.value))
}

async fn perform_on_all(context: Context<'_>, Command { spec, request }: &Command) -> Reply {
    let (calls, keys) = (context.calls(), request.words(1));
    if spec.name == "mget" {
        let keys = keys.map(|it| request.share(it)).collect();
        return Ok(Value::array(calls.read_values(keys, true).await?, value_of));
    }
    let (deletes, mut unknown, mut values, mut count) =
        (spec.name != "exists", Vec::new(), Vec::new(), 0);
    for key in keys {
        let is_stream = calls.is_stream(key)?;
        if is_stream && count_stream(context, key, deletes).await? {
            count += 1;
            continue;
        }
        unknown.extend((!is_stream).then_some(key));
        let is_no_value = match deletes {
            true => calls.deletes_only_stream(key),
            false => calls.knows_only_stream(key),
        };
        values.extend((!is_no_value).then(|| request.share(key)));
    }
    count += match deletes {
        _ if values.is_empty() => 0,
        true => calls.remove_values(values).await?,
        false => {
            let items = calls.read_values(values, false).await?;
            items.iter().filter(|it| it.ttl_ms.is_some()).count() as u64
        }
    };
    if count + 1 < request.count() as u64 && !unknown.is_empty() {
        calls.learn_streams().await?;
        for key in unknown {
            count += u64::from(calls.is_stream(key)? && count_stream(context, key, deletes).await?);
        }
    }
    Ok(Value::count(count))
}

/// Returns whether a stream has existed.
async fn count_stream(context: Context<'_>, key: &[u8], deletes: bool) -> Result<bool, Error> {
    let found = match deletes {
        true => context.calls().delete_stream(key).await,
        false => context.calls().stream_ttl(key).await.map(drop),
    };
    found.map(|()| true).or_missing(|| Ok(false))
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
        return Err(Error::new(format!(
            "{NEEDS_EXPIRY}: add EX and the seconds"
        )));
    }
    Ok(set)
}

fn parse_expire(command: &Command) -> Result<ExpireStream, Error> {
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
    Ok(ExpireStream {
        expiry,
        if_later: (gt || lt).then_some(gt),
        if_expiring: (nx || xx).then_some(xx),
    })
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
