//! Divides a transaction into its commands for keys, which run first, and those for streams.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use quipu_broker::api::redis::keyspace::{self, Access, Spec};

use crate::{
    client::Context,
    commands::{add, flush, keys, keyspace::convert, read, server},
    error::{Error, shown},
    table::{Command, Kind},
};

/// Where a command runs.
pub(super) enum Part<'a> {
    /// The node answers it.
    Local,
    /// It belongs to the first step.
    Keys {
        database: u8,
    },
    Stream,
    /// A command for keys of any type. The first step has it for its other keys, if it has some.
    Either {
        streams: Vec<&'a [u8]>,
        has_values: bool,
    },
}

/// An `EXISTS` in the first step. It tells a command for a stream whether its key has a value at
/// that place, because a later command can write it.
pub(super) struct Probe {
    pub(super) at: usize,
    pub(super) key: Bytes,
}

#[derive(Default)]
pub(super) struct Parts<'a> {
    /// One for each command.
    pub(super) all: Vec<Part<'a>>,
    pub(super) for_keys: Vec<keyspace::Command>,
    /// The keys of the streams.
    pub(super) streams: BTreeSet<Bytes>,
    /// The keys that a command for a stream can have created or freed.
    changing: BTreeSet<Bytes>,
    /// The keys that any command for keys writes.
    written: BTreeSet<Bytes>,
    pub(super) probes: VecDeque<Probe>,
}

pub(super) fn is_for_stream(kind: Kind) -> bool {
    kind.reads_entries()
        || matches!(
            kind,
            Kind::Add
                | Kind::Acknowledge
                | Kind::DeleteEntries
                | Kind::Length
                | Kind::Trim
                | Kind::Group
        )
}

/// Returns the streams of a command for streams.
pub(super) fn streams_of(command: &Command) -> Vec<Bytes> {
    let (request, at) = (&command.request, command.spec.keys[0] as usize);
    match command.spec.kind {
        Kind::Read => read::keys_of(command),
        _ => Vec::from_iter(request.words(0).nth(at).map(|it| request.share(it))),
    }
}

fn creates(Command { spec, request }: &Command) -> bool {
    match spec.kind {
        Kind::Add => add::creates(request),
        Kind::Group => request
            .words(0)
            .skip(5)
            .any(|it| it.eq_ignore_ascii_case(b"mkstream")),
        _ => false,
    }
}

pub(super) fn writes(Command { spec, .. }: &Command) -> bool {
    match spec.kind {
        Kind::Range | Kind::Length | Kind::Pending | Kind::Inspect => false,
        Kind::Read => spec.name == "xreadgroup",
        kind if kind.is_for_keyspace() => {
            Spec::find(spec.name.as_bytes()).is_some_and(Spec::writes)
        }
        kind => is_for_stream(kind),
    }
}

impl<'a> Parts<'a> {
    /// Fails if the commands for keys cannot run first.
    pub(super) fn of(context: Context<'_>, commands: &'a [Command]) -> Result<Self, Error> {
        let (mut parts, mut database) = (Self::default(), context.client.database);
        // Sidekiq's `UNLINK retry` beside a `ZADD` does not mean a Kafka topic of that name.
        let has_values = |it: &Command| matches!(it.spec.kind, Kind::Keys { .. });
        let sees_topics = !commands.iter().any(has_values);
        let written = commands
            .iter()
            .filter(|it| !is_for_stream(it.spec.kind) && writes(it));
        for command in written {
            let parsed = convert(database, command)?;
            parts.written.extend(parsed.keys().into_iter().cloned());
        }
        for command in commands {
            let part = match command.spec.kind {
                kind if is_for_stream(kind) => parts.on_stream(context, database, command)?,
                Kind::AnyKey(_) if database == 0 => {
                    parts.on_either(context, command, sees_topics)?
                }
                kind if kind.is_for_keyspace() => parts.on_keys(database, command)?,
                _ => Part::Local,
            };
            if command.spec.name == "select" {
                database = server::selected(&command.request).unwrap_or(database);
            }
            parts.all.push(part);
        }
        Ok(parts)
    }

    fn on_stream(
        &mut self,
        context: Context<'_>,
        database: u8,
        command: &Command,
    ) -> Result<Part<'a>, Error> {
        if database != 0 {
            let text = "streams are topics, which only database 0 has: use SELECT 0";
            return Err(Error::refused(text));
        }
        let calls = context.calls();
        for key in streams_of(command) {
            self.streams.insert(key.clone());
            if calls.owns_key(&key) {
                continue;
            }
            if creates(command) {
                self.changing.insert(key.clone());
            }
            if self.written.contains(&key) && !calls.knows_only_stream(&key) {
                let words = vec!["exists".into(), key.clone()];
                self.for_keys.push(keyspace::Command::new(0, words)?);
                let at = self.all.len();
                self.probes.push_back(Probe { at, key });
            }
        }
        Ok(Part::Stream)
    }

    fn on_either(
        &mut self,
        context: Context<'_>,
        command: &'a Command,
        sees_topics: bool,
    ) -> Result<Part<'a>, Error> {
        let is_read = !writes(command);
        let is_stream = |key: &&[u8]| {
            self.changing.contains(*key)
                || keys::means_stream(context, command, key)
                || sees_topics && is_read && context.calls().is_stream(key).unwrap_or(false)
        };
        let (streams, values): (Vec<_>, Vec<_>) =
            keys::keys_of(command).into_iter().partition(is_stream);
        if streams.is_empty() {
            return self.on_keys(0, command);
        }
        let has_values = !values.is_empty();
        if has_values {
            self.for_keys.push(keys::for_keys(command, &values)?);
        }
        let names = streams.iter().map(|it| command.request.share(it));
        self.streams.extend(names.clone());
        self.changing.extend(names.filter(|_| !is_read));
        Ok(Part::Either {
            streams,
            has_values,
        })
    }

    fn on_keys(&mut self, database: u8, command: &Command) -> Result<Part<'a>, Error> {
        let parsed = convert(database, command)?;
        if flush::reaches_streams(database, command) {
            let text = "this flush cannot delete the streams of database 0: send it as a command of its own";
            return Err(Error::refused(text));
        }
        let keys = parsed.keys();
        let is_changing = |key: &&&Bytes| database == 0 && self.changing.contains(**key);
        match keys.iter().find(is_changing) {
            Some(key) if parsed.spec().writes() => Err(Error::refused(format!(
                "the transaction can create or delete the stream '{}', and then writes it as another type: use two transactions",
                shown(key)
            ))),
            // Its reply says only whether the stream exists by then.
            Some(_) if keys.len() == 1 => Ok(Part::Stream),
            _ => {
                self.for_keys.push(parsed);
                Ok(Part::Keys { database })
            }
        }
    }

    /// Returns the transactions with which this one may share its streams.
    pub(super) fn access(&self, commands: &[Command], is_watched: bool) -> Access {
        let is_addition = |it: &Command| it.spec.kind == Kind::Add;
        let is_blind = |it: &Command| match it.spec.name {
            "xadd" | "xack" | "xdel" => true,
            "expire" | "pexpire" => !keys::may_end_at_once(it),
            _ => false,
        };
        // The entries of two transactions must not alternate, or have two orders in two streams.
        let runs =
            commands.chunk_by(|a, b| is_addition(b) && a.request.word(1) == b.request.word(1));
        let additions = runs.filter(|it| it.iter().any(is_addition)).count();
        if !commands.iter().any(writes) {
            Access::Read
        } else if !is_watched
            && self.for_keys.is_empty()
            && additions <= 1
            && commands.iter().all(is_blind)
        {
            Access::Append
        } else {
            Access::Exclusive
        }
    }
}
