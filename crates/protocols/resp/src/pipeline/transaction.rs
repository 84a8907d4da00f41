//! `MULTI`, `EXEC` and `WATCH`.
//!
//! The commands before the first one for a stream are one atomic step of the keyspace. The others
//! follow in order, because each stream has its own log.

use std::{collections::HashSet, mem::take, pin::pin};

use bytes::Bytes;
use quipu_broker::api::redis::keyspace::{Command as KeyCommand, Spec, Watch};

use super::{DROPPED, Pipeline, metered, removals::removals_after_read};
use crate::{
    commands::{keys, keyspace, report, server},
    error::{Error, Reply},
    seen::Seen,
    table::{Command, Kind},
    wire::Value,
};

const MAX_TRANSACTION_BYTES: usize = 32 << 20;
const MAX_WATCHED_BYTES: usize = 1 << 20;

pub(super) const ABANDONED: &str =
    "not run, because an earlier write of the transaction has failed";
const SPLIT_BY_STREAM: &str = "EXECABORT WATCH cannot protect a command for keys after one for a stream: send the commands for streams last";
const SPLIT_TAKE: &str = "EXECABORT a command for a stream would make the read of elements and the write to their key separate steps, which can lose jobs: name streams only in commands of their own, and send those last";

#[derive(Debug, Default)]
pub(super) struct Transaction {
    commands: Vec<Command>,
    pub(super) bytes: usize,
    is_aborted: bool,
}

/// Returns whether a write has failed where Redis might have stored it. An `XACK` after it would
/// lose the message.
pub(super) fn is_refused_write((command, reply): (&Command, &Reply)) -> bool {
    reply
        .as_ref()
        .is_err_and(|it| !it.0.starts_with("WRONGTYPE"))
        && matches!(command.spec.kind, Kind::Add | Kind::Keys { writes: true })
}

fn watched_bytes(watches: &[Watch]) -> usize {
    watches
        .iter()
        .map(|it| size_of::<Watch>() + it.key.len())
        .sum()
}

impl Transaction {
    pub(super) fn queue(&mut self, command: Result<Command, Error>) -> Reply {
        let command = command.and_then(|it| match it.spec.kind {
            Kind::Open | Kind::Subscribe => Err(Error::new("Command not allowed inside a transaction")),
            _ if self.bytes + it.request.memory() > MAX_TRANSACTION_BYTES => {
                Err(Error("OOM the transaction exceeds 32 MiB: send fewer commands, or a pipeline without MULTI".into()))
            }
            _ => Ok(it),
        });
        let command = command.inspect_err(|_| {
            *self = Self {
                is_aborted: true,
                ..Self::default()
            }
        })?;
        if !self.is_aborted {
            self.bytes += command.request.memory();
            self.commands.push(command);
        }
        Ok(Value::Status("QUEUED"))
    }
}

/// Returns whether a transaction can read elements in one step, and remove them in a later one.
/// Only its first `atomic` commands are sure to be one step.
fn splits_take(commands: &[Command], atomic: usize) -> bool {
    let mut read = HashSet::<Bytes>::new();
    for (index, command) in commands.iter().enumerate() {
        let Some(spec) = Spec::find(command.request.word(0)) else {
            continue;
        };
        let removes = || match spec.name {
            "lpush" | "rpush" | "sadd" | "zadd" | "persist" => false,
            "flushdb" | "flushall" => !read.is_empty(),
            // A script can also get its key as an argument.
            _ => spec.writes() && command.request.words(1).any(|it| read.contains(it)),
        };
        if index >= atomic && removes() {
            return true;
        }
        let words = command.request.words(0).map(Bytes::copy_from_slice);
        if spec.reads_elements()
            && let Ok(parsed) = KeyCommand::new(0, words.collect())
        {
            read.extend(parsed.keys().into_iter().cloned());
        }
    }
    false
}

impl Pipeline {
    pub(super) async fn watch(&mut self, command: &Command) -> Reply {
        let watching = keyspace::watch(self.client.context(true)?, command);
        let new = self.socket.beside(pin!(watching)).await?;
        if watched_bytes(&self.client.watches) + watched_bytes(&new) > MAX_WATCHED_BYTES {
            return Err(Error(
                "OOM the watched keys exceed 1 MiB: watch fewer keys".into(),
            ));
        }
        self.client.watches.extend(new);
        Ok(Value::OK)
    }

    /// Sends the reply of `EXEC`, unless that is an error.
    pub(super) async fn execute(&mut self, open: Transaction) -> Result<(), Error> {
        let result = self.run_transaction(open).await;
        self.client.keys.must_finish = false;
        self.client.seen = Seen::default();
        result
    }

    async fn run_transaction(&mut self, open: Transaction) -> Result<(), Error> {
        let (watches, mut commands) = (take(&mut self.client.watches), open.commands);
        if open.is_aborted {
            return Err(Error(
                "EXECABORT Transaction discarded because of previous errors.".into(),
            ));
        }
        if commands.iter().any(|it| self.is_dropped(it)) {
            return Err(Error::new(DROPPED));
        }
        let database = self.client.database;
        let replies = match self.run_atomic_part(&commands, watches).await {
            Ok(Some(replies)) => replies,
            unrun => {
                self.client.database = database;
                return unrun.map(|_| self.reply(Ok(Value::NullArray)));
            }
        };
        let is_abandoned = commands.iter().zip(&replies).any(is_refused_write);
        self.reply(Ok(Value::array_start(commands.len())));
        commands.drain(..replies.len());
        replies.into_iter().for_each(|it| self.reply(it));
        if !commands.is_empty() {
            if let Ok(context) = self.client.context(false) {
                let renewing = Box::pin(keys::renew_early(context, &commands));
                self.socket.beside(pin!(renewing)).await;
            }
            Box::pin(self.run(&commands, Some(is_abandoned))).await;
        }
        Ok(())
    }

    /// Returns the replies to the first commands, or `None` if a watched key has changed.
    async fn run_atomic_part(
        &mut self,
        commands: &[Command],
        watches: Vec<Watch>,
    ) -> Result<Option<Vec<Reply>>, Error> {
        let context = self.client.context(false)?;
        if watches.is_empty() && !context.calls().supports_keyspace() {
            self.client.keys.must_finish = true;
            return Ok(Some(Vec::new()));
        }
        // Sidekiq's `UNLINK retry` beside a `ZADD` does not mean a Kafka topic of that name.
        let sees_topics = watches.is_empty()
            && !commands
                .iter()
                .any(|it| matches!(it.spec.kind, Kind::Keys { .. }));
        if sees_topics
            && self.client.database == 0
            && commands
                .first()
                .is_some_and(|it| matches!(it.spec.kind, Kind::AnyKey(_)))
        {
            self.socket
                .beside(pin!(context.calls().learn_streams()))
                .await?;
        }
        let (mut replies, mut atomic) = (Vec::new(), Vec::new());
        for command in commands {
            let context = self.client.context(false)?;
            replies.push(match command.spec.kind {
                Kind::Server => Some(server::perform(&mut self.client, command)),
                Kind::Report => Some(Box::pin(report::perform(context, command)).await),
                Kind::AnyKey(_) if keys::names_stream(context, command, sees_topics) => break,
                kind if kind.is_for_keyspace() => {
                    atomic.push((self.client.database, command));
                    None
                }
                _ => break,
            });
        }
        let has_more_steps = replies.len() < commands.len();
        self.client.keys.must_finish = has_more_steps;
        self.client.seen = Seen::of(removals_after_read(&commands[replies.len()..]));
        let context = self.client.context(false)?;
        let is_unprotected = |it: &Command| {
            it.spec.kind.is_for_keyspace() && !keys::names_stream(context, it, false)
        };
        if !watches.is_empty() && commands[replies.len()..].iter().any(is_unprotected) {
            return Err(Error(SPLIT_BY_STREAM.into()));
        }
        if has_more_steps && splits_take(commands, replies.len()) {
            return Err(Error(SPLIT_TAKE.into()));
        }
        let answers = if atomic.is_empty() && watches.is_empty() {
            Some(Vec::new())
        } else {
            // The replies to the queued commands wait, so that the client wakes only once.
            let running = pin!(keyspace::transact(context, &atomic, watches));
            self.socket
                .reading_beside(pin!(metered(context, running)))
                .await?
        };
        Ok(answers.map(|answers| {
            let mut answers = answers.into_iter();
            replies
                .into_iter()
                .filter_map(|it| it.or_else(|| answers.next()))
                .collect()
        }))
    }
}
