//! The commands for keys of any type, where a key can be that of a stream.

use std::collections::HashSet;

use quipu_broker::api::redis::{
    ExpireStream, KeyExpiry, StreamError,
    keyspace::{self, Reply as Answer, Step},
};

use super::keyspace::{convert, execute};
use crate::{
    arguments::{Arguments, Keyword},
    client::Context,
    error::{Error, OrMissing, Reply, shown},
    table::{Command, Kind},
    wire::Value,
};

/// Leaves room to add the time of day.
const MAX_EXPIRY_MS: i64 = i64::MAX / 2;

#[derive(Clone, Copy)]
enum Action {
    Delete,
    Expire(ExpireStream),
    Exists,
    Type,
    /// The number of milliseconds in the unit of the reply, and the time that it starts from.
    Ttl(i64, i64),
}

impl Action {
    fn parse(context: Context<'_>, command: &Command) -> Result<Self, Error> {
        let now = || context.client.shared.api.now().get();
        Ok(match command.spec.name {
            "del" | "unlink" => Self::Delete,
            "exists" | "touch" => Self::Exists,
            "type" => Self::Type,
            "ttl" => Self::Ttl(1000, 0),
            "pttl" => Self::Ttl(1, 0),
            "expiretime" => Self::Ttl(1000, now()),
            "pexpiretime" => Self::Ttl(1, now()),
            "persist" => Self::Expire(ExpireStream {
                if_expiring: Some(true),
                ..ExpireStream::default()
            }),
            _ => Self::Expire(parse_expire(command)?),
        })
    }

    fn reply_if_missing(self) -> Answer {
        match self {
            Self::Type => Answer::Status("none".into()),
            Self::Ttl(..) => Answer::Integer(-2),
            _ => Answer::Integer(0),
        }
    }

    /// Returns whether the client has the right only for a stream with this key.
    fn is_only_for_stream(self, context: Context<'_>, key: &[u8]) -> bool {
        match self {
            Self::Delete | Self::Expire(_) => context.calls().deletes_only_stream(key),
            _ => context.calls().knows_only_stream(key),
        }
    }

    /// The topic of another protocol refuses a deletion. That must not fail a `DEL` of several
    /// keys, which has already deleted some.
    fn finds_stream(
        self,
        context: Context<'_>,
        command: &Command,
        key: &[u8],
    ) -> Result<bool, Error> {
        Ok(match self {
            Self::Delete if command.request.count() > 2 => context.calls().owns_key(key),
            _ => context.calls().is_stream(key)?,
        })
    }

    fn may_mean_topic(self, context: Context<'_>, key: &[u8]) -> bool {
        context.calls().is_stream(key).unwrap_or(false) || self.is_only_for_stream(context, key)
    }
}

pub(crate) fn keys_of(command: &Command) -> Vec<&[u8]> {
    match command.spec.kind {
        Kind::AnyKey(true) => command.request.words(1).collect(),
        _ => vec![command.request.word(1)],
    }
}

/// Returns whether a command needs [`perform`]. With `sees_topics`, the topics of other protocols
/// count too.
pub(crate) fn names_stream(context: Context<'_>, command: &Command, sees_topics: bool) -> bool {
    let calls = context.calls();
    match command.spec.kind {
        _ if context.client.database != 0 => false,
        Kind::AnyKey(_) => Action::parse(context, command).is_ok_and(|action| {
            keys_of(command).into_iter().any(|key| match sees_topics {
                true => action.may_mean_topic(context, key),
                false => calls.owns_key(key) || action.is_only_for_stream(context, key),
            })
        }),
        Kind::Keys { .. } => command.spec.keys[0] == 1 && calls.owns_key(command.request.word(1)),
        _ => false,
    }
}

/// Returns whether a valid command for keys of any type means a stream by a key of database 0.
pub(crate) fn means_stream(context: Context<'_>, command: &Command, key: &[u8]) -> bool {
    Action::parse(context, command).is_ok_and(|action| {
        context.calls().owns_key(key) || action.is_only_for_stream(context, key)
    })
}

/// Returns the change of a valid command that deletes a stream or sets its expiry.
pub(crate) fn change_of(context: Context<'_>, command: &Command) -> Option<ExpireStream> {
    match Action::parse(context, command).ok()? {
        Action::Delete => Some(ExpireStream {
            expiry: Some(KeyExpiry::default()),
            ..ExpireStream::default()
        }),
        Action::Expire(change) => Some(change),
        _ => None,
    }
}

/// Performs a command for those of its keys that can be streams. `sum` is the reply for the others.
pub(crate) async fn on_streams(
    context: Context<'_>,
    command: &Command,
    keys: &[&[u8]],
    sum: Option<Answer>,
) -> Reply {
    let action = Action::parse(context, command)?;
    let mut sum = sum.unwrap_or_else(|| action.reply_if_missing());
    for key in keys {
        add(&mut sum, on_either(context, command, key, action).await?);
    }
    Ok(Value::Keys(sum))
}

/// Adds the reply for a further key of a command.
fn add(sum: &mut Answer, part: Answer) {
    *sum = match (&*sum, part) {
        (Answer::Integer(sum @ 0..), Answer::Integer(part)) => Answer::Integer(sum + part),
        (_, part) => part,
    };
}

pub(crate) async fn perform(context: Context<'_>, command: &Command) -> Reply {
    if let Kind::Keys { .. } = command.spec.kind {
        // This ends a stream that has expired, so that its key is free.
        let ttl = context.calls().stream_ttl(command.request.word(1)).await;
        ttl.or_missing(|| Ok(None))?;
        let step = Step::Command(convert(0, command)?);
        return execute(context, step).await.map(Value::Keys);
    }
    let action = Action::parse(context, command)?;
    let (topics, values): (Vec<_>, Vec<_>) = keys_of(command)
        .into_iter()
        .partition(|it| action.may_mean_topic(context, it));
    let sum = match values.is_empty() {
        true => None,
        false => Some(on_values(context, command, &values).await?),
    };
    on_streams(context, command, &topics, sum).await
}

/// Returns a command for some of its keys.
pub(crate) fn for_keys(command: &Command, keys: &[&[u8]]) -> Result<keyspace::Command, Error> {
    let request = &command.request;
    match command.spec.kind {
        Kind::AnyKey(true) => {
            let words = [&[request.word(0)][..], keys].concat();
            let words = words.into_iter().map(|it| request.share(it));
            Ok(keyspace::Command::new(0, words.collect())?)
        }
        _ => convert(0, command),
    }
}

/// Runs a command in the keyspace for some of its keys.
async fn on_values(
    context: Context<'_>,
    command: &Command,
    keys: &[&[u8]],
) -> Result<Answer, Error> {
    execute(context, Step::Command(for_keys(command, keys)?)).await
}

/// A stream comes before the keyspace, and the topic of another protocol after it.
async fn on_either(
    context: Context<'_>,
    command: &Command,
    key: &[u8],
    action: Action,
) -> Result<Answer, Error> {
    let (calls, missing) = (context.calls(), action.reply_if_missing());
    // If both exist, a framework that deletes its value must not delete a topic.
    let is_first = calls.owns_key(key) && !matches!(action, Action::Delete);
    if is_first && let Some(answer) = on_stream(context, key, action).await? {
        return Ok(answer);
    }
    if !calls.knows_only_stream(key) {
        let exists = keyspace::Command::new(0, vec!["exists".into(), command.request.share(key)])?;
        if execute(context, Step::Command(exists)).await? != Answer::Integer(0) {
            return on_values(context, command, &[key]).await;
        }
    }
    if !calls.is_stream(key)? {
        calls.learn_streams().await?;
    }
    match !is_first && action.finds_stream(context, command, key)? {
        true => Ok(on_stream(context, key, action).await?.unwrap_or(missing)),
        false => Ok(missing),
    }
}

/// Corrects the replies of the keyspace about missing keys. A node that was paused or cut off may
/// not have known their streams.
pub(crate) async fn find_new_streams(context: Context<'_>, run: &[Command], replies: &mut [Reply]) {
    // A popped job must not wait for the controller, because its client could leave meanwhile.
    let pops =
        |it: &Command| keyspace::Spec::find(it.request.word(0)).is_some_and(keyspace::Spec::pops);
    if run.iter().any(pops) {
        return;
    }
    let (calls, mut learned) = (context.calls(), None);
    for (command, reply) in run.iter().zip(replies) {
        let (Kind::AnyKey(counts), Ok(Value::Keys(answer))) = (command.spec.kind, &mut *reply)
        else {
            continue;
        };
        let (Ok(action), keys) = (Action::parse(context, command), keys_of(command)) else {
            continue;
        };
        let has_found_all = match counts {
            true => *answer == Answer::Integer(keys.len() as i64),
            false => *answer != action.reply_if_missing(),
        };
        if has_found_all {
            continue;
        }
        if learned.is_none() {
            learned = Some(calls.learn_streams().await);
        }
        let correcting = async {
            learned.clone().transpose()?;
            for key in keys {
                if action.finds_stream(context, command, key)?
                    && let Some(part) = on_stream(context, key, action).await?
                {
                    add(answer, part);
                }
            }
            Ok::<_, Error>(())
        };
        if let Err(error) = correcting.await {
            *reply = Err(error);
        }
    }
}

/// Returns `None` if the stream is gone.
async fn on_stream(
    context: Context<'_>,
    key: &[u8],
    action: Action,
) -> Result<Option<Answer>, Error> {
    let calls = context.calls();
    let taking = calls.take_turn(&mut [key].into_iter());
    let _turn = taking.await?;
    let answer = match action {
        Action::Delete => {
            let (calls, last) = context.client.seen.limit(calls, key);
            let deleting = calls.delete_stream(key, last);
            deleting.await.map(|()| Answer::Integer(1))
        }
        Action::Expire(change) => {
            let (calls, last_read) = match change.expiry.is_some_and(may_have_passed) {
                true => context.client.seen.limit(calls, key),
                false => (calls, None),
            };
            let expiring = calls.call(
                key,
                ExpireStream {
                    last_read,
                    ..change
                },
            );
            expiring.await.map(|it| Answer::Integer(it.into()))
        }
        _ => calls.stream_ttl(key).await.map(|ttl_ms| match action {
            Action::Type => Answer::Status("stream".into()),
            Action::Ttl(unit, start) => {
                Answer::Integer(ttl_ms.map_or(-1, |ms| (start + ms + unit / 2) / unit))
            }
            _ => Answer::Integer(1),
        }),
    };
    match answer {
        Err(StreamError::WrongType) => Ok(None),
        answer => answer.map(Some).or_missing(|| Ok(None)),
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
        last_read: None,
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

/// Only the clock of the stream's leader decides whether an absolute time has passed.
fn may_have_passed(expiry: KeyExpiry) -> bool {
    expiry.is_absolute || expiry.ms <= 0
}

/// Returns whether `EXPIRE` or one of its variants can act as `DEL`.
pub(crate) fn may_end_at_once(command: &Command) -> bool {
    parse_expiry(command).is_ok_and(may_have_passed)
}

/// The name of the command gives the unit and the start of the time.
fn parse_expiry(command: &Command) -> Result<KeyExpiry, Error> {
    let name = command.spec.name;
    let unit = if name.starts_with('p') { 1 } else { 1000 };
    let ms = Arguments::from(&command.request, 2)
        .integer()?
        .checked_mul(unit);
    let ms = ms.filter(|it| (-MAX_EXPIRY_MS..=MAX_EXPIRY_MS).contains(it));
    Ok(KeyExpiry {
        ms: ms.ok_or_else(|| Error::new(format!("invalid expire time in '{name}' command")))?,
        is_absolute: name.ends_with("at"),
    })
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
    Ok(ExpireStream {
        expiry: Some(parse_expiry(command)?),
        if_later: (gt || lt).then_some(gt),
        if_expiring: (nx || xx).then_some(xx),
        last_read: None,
    })
}
