//! The keyspace below feature level 11, where any other node may run release 0.4.0.
//!
//! That release has strings with an expiry, and asks for them with a [`KeyCall`]. A client's node
//! translates commands into such calls, and the leader translates them back.

use std::{collections::HashSet, sync::Arc};

use bytes::Bytes;
use futures::future::join_all;
use quipu_keyspace::{Command, Limits, Need, Origin, Pattern, Reply, Request, Right, Step};
use quipu_metadata::{BrokerError, Reason};
use quipu_proto::peer::v1::{
    ExpireKey, KeyCall, KeyExpiry, KeyItem, ScanKeys, SetKey, key_call::Action,
};

use super::execute::held_error;
use crate::{
    key_state::client::User,
    operations::{Operation, Subject, Target, unknown_operation},
    streams::{KEYS, Streams},
};

const COMMANDS: [&str; 18] = [
    "get",
    "mget",
    "set",
    "setex",
    "psetex",
    "expire",
    "pexpire",
    "expireat",
    "pexpireat",
    "persist",
    "ttl",
    "pttl",
    "type",
    "exists",
    "del",
    "unlink",
    "scan",
    "keys",
];
/// The commands for different keys that share a sync. Each can return 1 MiB.
const MAX_CONCURRENT_COMMANDS: usize = 64;
const DEFAULT_SCAN_COUNT: u64 = 10;
const MAX_SCAN_COUNT: u64 = 1000;

type Answer = (u64, Vec<KeyItem>);

fn number<T: std::str::FromStr + Default>(word: &[u8]) -> T {
    let parsed = str::from_utf8(word).ok().and_then(|it| it.parse().ok());
    parsed.unwrap_or_default()
}

fn word(text: impl ToString) -> Bytes {
    text.to_string().into()
}

fn place(options: &[Bytes], name: &str) -> Option<usize> {
    options
        .iter()
        .rposition(|it| it.eq_ignore_ascii_case(name.as_bytes()))
}

/// Returns which of two opposite options is present.
fn choice(options: &[Bytes], yes: &str, no: &str) -> Option<bool> {
    place(options, yes)
        .map(|_| true)
        .or(place(options, no).map(|_| false))
}

/// The name of a command or of an option gives the unit and the start of a time.
fn expiry(name: &str, time: &[u8]) -> KeyExpiry {
    KeyExpiry {
        ms: number::<i64>(time).saturating_mul(if name.starts_with('p') { 1 } else { 1000 }),
        is_absolute: name.ends_with("at"),
    }
}

fn parse_set(name: &str, words: &[Bytes]) -> Result<SetKey, BrokerError> {
    if name != "set" {
        return Ok(SetKey {
            value: words[3].clone(),
            expiry: Some(expiry(name, &words[2])),
            ..SetKey::default()
        });
    }
    let options = &words[3..];
    let find = |name| Some(expiry(name, options.get(place(options, name)? + 1)?));
    let expiry = ["ex", "px", "exat", "pxat"].into_iter().find_map(find);
    if expiry.is_none() && place(options, "keepttl").is_none() {
        return Err(held_error("a key without an expiry"));
    }
    Ok(SetKey {
        value: words[2].clone(),
        expiry,
        if_exists: choice(options, "xx", "nx"),
        returns_value: place(options, "get").is_some(),
    })
}

fn value_of(item: KeyItem) -> Reply {
    item.ttl_ms.map_or(Reply::Null, |_| Reply::Bulk(item.value))
}

impl Streams {
    /// Like [`Streams::execute`].
    pub(super) async fn execute_held(
        &self,
        steps: &[Step],
        user: &User,
    ) -> Vec<Result<Reply, BrokerError>> {
        let mut keys = HashSet::new();
        let has_new_key = |step: &&Step| match step {
            Step::Command(it) => matches!(it.keys()[..], [key] if keys.insert(key.clone())),
            Step::Transaction(..) => false,
        };
        let count = steps.iter().take_while(has_new_key).count();
        let mut running = Vec::new();
        for step in &steps[..count.clamp(1, MAX_CONCURRENT_COMMANDS)] {
            running.push(self.translate(step, user));
        }
        join_all(running).await
    }

    async fn ask_held(&self, keys: &[Bytes], action: Action) -> Result<Answer, BrokerError> {
        let (keys, action) = (keys.to_vec(), Some(action));
        self.call(KEYS.topic, Subject::default(), KeyCall { keys, action })
            .await
    }

    async fn translate(&self, step: &Step, user: &User) -> Result<Reply, BrokerError> {
        let Step::Command(command) = step else {
            return Err(held_error("an atomic transaction"));
        };
        let (name, words) = (command.spec().name, command.words());
        if command.database() != 0 {
            return Err(held_error("a database other than 0"));
        }
        if !COMMANDS.contains(&name) {
            return Err(held_error(&name.to_uppercase()));
        }
        // This also checks the arguments.
        let if_missing = self.try_on_empty(step.clone());
        if matches!(if_missing, Reply::Error(_)) {
            return Ok(if_missing);
        }
        let (key, keys) = (&words[1..2], &words[1..]);
        Ok(match name {
            "scan" | "keys" => self.scan_held(name, words, user).await?,
            "set" | "setex" | "psetex" => {
                let set = parse_set(name, words)?;
                let returns_value = set.returns_value;
                match self.ask_held(key, Action::Set(set)).await? {
                    (_, mut items) if returns_value => items.pop().map_or(Reply::Null, value_of),
                    (0, _) => Reply::Null,
                    _ => Reply::OK,
                }
            }
            "del" | "unlink" => {
                Reply::Integer(self.ask_held(keys, Action::Remove(true)).await?.0 as i64)
            }
            "mget" => {
                let (_, items) = self.ask_held(keys, Action::Read(true)).await?;
                Reply::Array(items.into_iter().map(value_of).collect())
            }
            "exists" => {
                let (_, items) = self.ask_held(keys, Action::Read(false)).await?;
                Reply::Integer(items.iter().filter(|it| it.ttl_ms.is_some()).count() as i64)
            }
            "get" | "type" | "ttl" | "pttl" | "persist" => {
                let (_, mut items) = self.ask_held(key, Action::Read(name == "get")).await?;
                let item = items.pop().unwrap_or_default();
                match (name, item.ttl_ms) {
                    (_, None) => if_missing,
                    ("get", _) => value_of(item),
                    ("type", _) => Reply::Status("string".into()),
                    ("ttl", Some(ms)) => Reply::Integer(ms.saturating_add(500) / 1000),
                    ("pttl", Some(ms)) => Reply::Integer(ms),
                    _ => return Err(held_error("a key without an expiry")),
                }
            }
            // Each key has an expiry.
            _ if place(&words[3..], "nx").is_some() => if_missing,
            _ => {
                let expire = Action::Expire(ExpireKey {
                    expiry: Some(expiry(name, &words[2])),
                    if_later: choice(&words[3..], "gt", "lt"),
                });
                Reply::Integer(self.ask_held(key, expire).await?.0 as i64)
            }
        })
    }

    async fn scan_held(
        &self,
        name: &str,
        words: &[Bytes],
        user: &User,
    ) -> Result<Reply, BrokerError> {
        let option = |name: &str| {
            let mut pairs = words[2..].chunks_exact(2);
            pairs
                .rfind(|it| it[0].eq_ignore_ascii_case(name.as_bytes()))
                .map(|it| it[1].clone())
        };
        let (mut cursor, count, pattern) = match name {
            "keys" => (0, MAX_SCAN_COUNT, Some(words[1].clone())),
            _ => {
                let count = option("count").map_or(DEFAULT_SCAN_COUNT, |it| number(&it));
                (
                    number(&words[1]),
                    count.min(MAX_SCAN_COUNT),
                    option("match"),
                )
            }
        };
        let pattern = pattern.and_then(|it| Pattern::new(&it).ok());
        let wants_strings = option("type").is_none_or(|it| it.eq_ignore_ascii_case(b"string"));
        let (mut found, mut bytes) = (Vec::new(), 0);
        while bytes <= Limits::ONE_BATCH.command_bytes() {
            let (next, items) = self
                .ask_held(&[], Action::Scan(ScanKeys { cursor, count }))
                .await?;
            for KeyItem { key, .. } in items {
                if wants_strings
                    && pattern.as_ref().is_none_or(|it| it.matches(&key))
                    && user
                        .as_ref()
                        .is_none_or(|it| it.may(Need::Key(Right::Describe, 0, &key)))
                {
                    bytes += key.len() + size_of::<Reply>();
                    found.push(Reply::Bulk(key));
                }
            }
            match (name, next) {
                ("keys", 0) => return Ok(Reply::Array(found)),
                ("keys", _) => cursor = next,
                _ => {
                    return Ok(Reply::Array(vec![
                        Reply::Bulk(word(next)),
                        Reply::Array(found),
                    ]));
                }
            }
        }
        let message = "the pattern matches too many keys for one reply: use SCAN";
        Err(BrokerError::new(Reason::GroupLimit, message))
    }
}

fn refusal(line: &str) -> BrokerError {
    const INDEFINITE: &str = "ERR the command may have taken effect: ";
    match (line.strip_prefix(INDEFINITE), line.split_once(' ')) {
        (Some(text), _) => BrokerError::indefinite(Reason::Internal, text),
        (_, Some(("OOM", text))) => BrokerError::new(Reason::GroupLimit, text),
        (_, parts) => BrokerError::new(Reason::InvalidRequest, parts.map_or(line, |it| it.1)),
    }
}

fn step_of(keys: &[Bytes], action: &Action) -> Result<Step, BrokerError> {
    let command = |name: &str, keys: &[Bytes], rest: &[Bytes]| {
        Command::new(0, [&[word(name)][..], keys, rest].concat()).map_err(|it| refusal(&it.0))
    };
    let either =
        |is_first: bool, first: &'static str, second| if is_first { first } else { second };
    Ok(Step::Command(match action {
        Action::Read(with_values) => {
            let times = keys.chunks(1).map(|key| command("pttl", key, &[]));
            let values = with_values.then(|| command("mget", keys, &[]));
            let commands = times.chain(values).collect::<Result<_, _>>()?;
            return Ok(Step::Transaction(commands, Vec::new()));
        }
        Action::Set(set) => {
            let mut rest = vec![set.value.clone()];
            match set.expiry {
                Some(it) => rest.extend([word(either(it.is_absolute, "pxat", "px")), word(it.ms)]),
                None => rest.push(word("keepttl")),
            }
            rest.extend(set.if_exists.map(|it| word(either(it, "xx", "nx"))));
            rest.extend(set.returns_value.then(|| word("get")));
            command("set", keys, &rest)?
        }
        Action::Expire(expire) => {
            let time = expire.expiry.unwrap_or_default();
            let mut rest = vec![word(time.ms)];
            rest.extend(expire.if_later.map(|it| word(either(it, "gt", "lt"))));
            command(
                either(time.is_absolute, "pexpireat", "pexpire"),
                keys,
                &rest,
            )?
        }
        Action::Remove(_) => command("del", keys, &[])?,
        Action::Scan(scan) => command(
            "scan",
            &[],
            &[word(scan.cursor), word("count"), word(scan.count.max(1))],
        )?,
    }))
}

fn bytes_of(reply: Option<&Reply>) -> Bytes {
    match reply {
        Some(Reply::Bulk(bytes)) => bytes.clone(),
        _ => Bytes::new(),
    }
}

fn answer_of(action: &Action, reply: Reply) -> Result<Answer, BrokerError> {
    let item = |ttl_ms, value| KeyItem {
        ttl_ms,
        value,
        ..KeyItem::default()
    };
    let parts = match reply {
        Reply::Error(line) => return Err(refusal(&line)),
        Reply::Integer(count) => return Ok((count as u64, Vec::new())),
        Reply::Array(parts) => parts,
        // The caller of `SET` uses either the count or the previous value.
        Reply::Bulk(previous) => return Ok((1, vec![item(Some(0), previous)])),
        other => return Ok(((other == Reply::OK).into(), vec![KeyItem::default()])),
    };
    let listed = match parts.last() {
        Some(Reply::Error(line)) => return Err(refusal(line)),
        Some(Reply::Array(listed)) => &listed[..],
        _ => &[],
    };
    if let Action::Scan(_) = action {
        let keys = listed.iter().map(|it| KeyItem {
            key: bytes_of(Some(it)),
            ..KeyItem::default()
        });
        return Ok((number(&bytes_of(parts.first())), keys.collect()));
    }
    let items = parts
        .iter()
        .enumerate()
        .filter_map(|(at, part)| match part {
            Reply::Integer(-2) => Some(KeyItem::default()),
            Reply::Integer(ms) => Some(item(Some(*ms), bytes_of(listed.get(at)))),
            _ => None,
        });
    Ok((0, items.collect()))
}

impl Operation for KeyCall {
    type Reply = Answer;

    async fn perform(self, at: Target<'_>) -> Result<Answer, BrokerError> {
        let action = self.action.ok_or_else(unknown_operation)?;
        let request = Arc::new(Request {
            origin: Origin::Token(at.token),
            steps: vec![step_of(&self.keys, &action)?],
            is_worker: false,
            due: Default::default(),
        });
        let mut outcome = at.streams.execute_here(request, None).await?;
        answer_of(
            &action,
            outcome.replies.pop().ok_or_else(unknown_operation)?,
        )
    }
}
