//! Passes commands to the keyspace, and adds the streams to its lists of keys.

use quipu_broker::{
    BrokerError,
    api::redis::keyspace::{self, Pattern, Reply as Answer, Step, Watch, scan_position},
};

use crate::{
    arguments::parse,
    client::Context,
    error::{Error, Reply},
    table::{Command, Kind},
    wire::Value,
};

pub(crate) fn convert(database: u8, command: &Command) -> Result<keyspace::Command, Error> {
    let words = command.request.words(0).map(|it| command.request.share(it));
    Ok(keyspace::Command::new(database, words.collect())?)
}

fn flatten(result: Result<Answer, BrokerError>) -> Result<Answer, Error> {
    match result? {
        Answer::Error(text) => Err(Error(text)),
        answer => Ok(answer),
    }
}

pub(crate) async fn execute(context: Context<'_>, step: Step) -> Result<Answer, Error> {
    let mut results = context
        .calls()
        .execute(vec![step], &context.client.keys)
        .await;
    results.pop().map_or(Ok(Answer::Null), flatten)
}

/// Answers the first commands of a run, at least one.
pub(crate) async fn perform(context: Context<'_>, run: &[Command]) -> Vec<Reply> {
    let (database, mut commands) = (context.client.database, Vec::with_capacity(run.len()));
    for command in run {
        match convert(database, command) {
            Ok(command) => commands.push(command),
            Err(error) if commands.is_empty() => return vec![Err(error)],
            Err(_) => break,
        }
    }
    if context.may_block {
        let steps = commands.into_iter().map(Step::Command).collect();
        let results = context.calls().execute(steps, &context.client.keys).await;
        let pairs = run.iter().zip(results);
        pairs
            .map(|(command, result)| complete(context, (database, command), result))
            .collect()
    } else {
        let commands = Vec::from_iter(run[..commands.len()].iter().map(|it| (database, it)));
        match Box::pin(transact(context, &commands, Vec::new())).await {
            Ok(replies) => replies.unwrap_or_default(),
            Err(error) => vec![Err(error); commands.len()],
        }
    }
}

/// Runs commands atomically, each in its database. Returns `None` if a watched key has changed.
pub(crate) async fn transact(
    context: Context<'_>,
    commands: &[(u8, &Command)],
    watches: Vec<Watch>,
) -> Result<Option<Vec<Reply>>, Error> {
    let converted: Result<_, _> = commands.iter().map(|it| convert(it.0, it.1)).collect();
    let Answer::Array(answers) = execute(context, Step::Transaction(converted?, watches)).await?
    else {
        return Ok(None);
    };
    let pairs = commands.iter().zip(answers);
    Ok(Some(
        pairs
            .map(|(command, answer)| complete(context, *command, Ok(answer)))
            .collect(),
    ))
}

pub(crate) async fn watch(context: Context<'_>, command: &Command) -> Result<Vec<Watch>, Error> {
    let (database, keys) = (context.client.database, command.request.words(1));
    if database == 0 && keys.clone().any(|it| context.calls().owns_key(it)) {
        return Err(Error::new(
            "WATCH cannot observe a stream: watch a key that changes with it",
        ));
    }
    let mut watches = Vec::new();
    if let Answer::Array(marks) =
        execute(context, Step::Command(convert(database, command)?)).await?
    {
        for (key, mark) in keys.zip(marks) {
            if let Answer::Integer(mark) = mark {
                let key = key.to_vec().into();
                watches.push(Watch {
                    database,
                    key,
                    mark,
                });
            }
        }
    }
    Ok(watches)
}

pub(crate) fn complete(
    context: Context<'_>,
    (database, command): (u8, &Command),
    result: Result<Answer, BrokerError>,
) -> Reply {
    let mut answer = flatten(result)?;
    if database == 0 && command.spec.kind == Kind::Scan {
        add_streams(context, command, &mut answer)?;
    }
    Ok(Value::Keys(answer))
}

/// The keyspace has checked the arguments of `SCAN`, `KEYS` or `DBSIZE`.
fn add_streams(context: Context<'_>, command: &Command, answer: &mut Answer) -> Result<(), Error> {
    let (request, mut streams) = (&command.request, context.calls().stream_keys());
    let option = |name: &[u8]| {
        let mut places = (2..request.count()).step_by(2);
        places
            .rfind(|at| request.word(*at).eq_ignore_ascii_case(name))
            .map(|at| request.word(at + 1))
    };
    let (listed, pattern) = match (command.spec.name, answer) {
        ("keys", Answer::Array(listed)) => (listed, Some(request.word(1))),
        ("scan", Answer::Array(parts)) => {
            let [Answer::Bulk(next), Answer::Array(listed)] = &mut parts[..] else {
                return Ok(());
            };
            let end = parse::<u64>(next).filter(|it| *it > 0).unwrap_or(u64::MAX);
            let page = parse(request.word(1)).unwrap_or(0)..end;
            let is_wanted = option(b"type").is_none_or(|it| it.eq_ignore_ascii_case(b"stream"));
            streams.retain(|it| is_wanted && page.contains(&scan_position(it)));
            (listed, option(b"match"))
        }
        (_, Answer::Integer(count)) => {
            *count += streams.len() as i64;
            return Ok(());
        }
        _ => return Ok(()),
    };
    let pattern = pattern.map(Pattern::new).transpose()?;
    streams.retain(|key| pattern.as_ref().is_none_or(|it| it.matches(key)));
    listed.extend(streams.into_iter().map(Answer::Bulk));
    Ok(())
}
