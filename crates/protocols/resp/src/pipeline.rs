//! Runs the commands of a connection in order.
//!
//! Consecutive commands that do not depend on each other form a *run*, and share their syncs. The
//! next run starts when this one is durable.

mod order;
mod removals;
mod rights;
mod spanning;
mod subscriptions;
mod transaction;

use std::{
    iter::from_fn,
    pin::{Pin, pin},
};

use futures::future::join_all;
use quipu_broker::api::redis::Subscriber;
use tokio::time::Instant;

use self::{
    removals::read_before_removal,
    subscriptions::while_subscribed,
    transaction::{ABANDONED, Transaction, is_refused_write},
};
use crate::{
    client::{Client, Context},
    commands::{self, flush, keys::names_stream},
    error::{Error, Reply},
    socket::Socket,
    table::{Command, Kind, Spec},
    wire::Value,
};

/// The limits for the commands of a run.
const MAX_SETTLEMENTS: usize = 512;
const MAX_KEY_COMMANDS: usize = 512;

const MAX_LOGGED_CHARS: usize = 400;

const DROPPED: &str = "not run, because an earlier write has failed after the client had closed its side of the connection: keep it open for the replies";

pub(crate) struct Pipeline {
    pub(crate) socket: Socket,
    pub(crate) client: Client,
    transaction: Option<Transaction>,
    /// It has at least one subscription.
    subscriber: Option<Box<Subscriber>>,
    /// The commands that have not started yet.
    waiting: Vec<Command>,
    /// Whether a command has failed on a dismissed connection of a node that is still cut off. No
    /// later one starts, because each would wait for its own timeout.
    pub(crate) has_given_up: bool,
}

impl Pipeline {
    pub(crate) fn new(socket: Socket, client: Client) -> Self {
        Self {
            socket,
            client,
            transaction: None,
            subscriber: None,
            waiting: Vec::new(),
            has_given_up: false,
        }
    }

    pub(crate) fn has_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    /// Frees the open transaction and the unread input of a connection that ends.
    pub(crate) fn discard_incomplete(&mut self) {
        (self.transaction, self.socket.input) = Default::default();
    }

    /// Returns the memory of the open transaction.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.transaction.as_ref().map_or(0, |it| it.bytes)
    }

    /// Returns whether the node is about to close a connection that its client still uses.
    pub(crate) fn is_ending(&self) -> bool {
        self.client.gone.is_cancelled() && !self.socket.is_read_closed
    }

    pub(crate) fn reply(&mut self, reply: Reply) {
        let value = reply.unwrap_or_else(|error| {
            self.report(&error);
            let Error(text) = error;
            // Clients log in again only on a new connection.
            self.client.is_leaving |= self.client.user.is_some() && text.starts_with("NOAUTH");
            self.has_given_up |= self.is_ending() && self.client.shared.api.is_cut_off();
            Value::Error(text)
        });
        value.encode(self.client.protocol, &mut self.socket.output);
    }

    fn report(&self, error: &Error) {
        let shared = &self.client.shared;
        shared.api.redis_metrics().failed_commands.inc();
        if error.is_refusal() {
            shared.api.redis_metrics().refused_commands.inc();
            if shared.refusal_log.allows(Instant::now()) {
                // A script can return any text as an error.
                let error = String::from_iter(error.0.chars().take(MAX_LOGGED_CHARS));
                tracing::warn!(client = ?self.client.name, ?error, "a command of a Redis client has failed");
            }
        }
    }

    /// Passes on the pops among the first steps of the last call, whose replies are in the output.
    fn keep_popped(&mut self, steps: usize) {
        while let Some(popped) = self.client.keys.take_popped(steps) {
            self.socket.keep(popped);
        }
    }

    /// Returns the jobs whose replies an ended connection has not sent.
    pub(crate) fn give_back(&mut self) {
        let mut unsent = self.socket.take_unsent();
        unsent.extend(from_fn(|| self.client.keys.take_popped(usize::MAX)));
        self.client.shared.api.give_back_to_redis(unsent);
    }

    /// Answers the commands, and empties the list.
    pub(crate) async fn serve(&mut self, commands: &mut Vec<Result<Command, Error>>) {
        if commands.is_empty() {
            return;
        }
        self.client
            .shared
            .api
            .redis_metrics()
            .commands
            .inc_by(commands.len() as u64);
        for command in commands.drain(..) {
            let is_control = |it: &Command| {
                matches!(
                    it.spec.kind,
                    Kind::Multi
                        | Kind::Exec
                        | Kind::Discard
                        | Kind::Open
                        | Kind::Watch
                        | Kind::Subscribe
                )
            };
            match command {
                Ok(command)
                    if self.transaction.is_none()
                        && !is_control(&command)
                        && !self.only_listens() =>
                {
                    self.waiting.push(command)
                }
                command => {
                    self.run_waiting().await;
                    if self.has_given_up {
                        return;
                    }
                    if let Some(reply) = self.control(command).await.transpose() {
                        self.reply(reply);
                    }
                    self.keep_popped(usize::MAX);
                    self.socket.limit_output(self.client.user.as_ref()).await;
                    if self.client.is_leaving {
                        return;
                    }
                }
            }
        }
        self.run_waiting().await;
    }

    /// Returns `None` if the command has sent its replies.
    async fn control(&mut self, command: Result<Command, Error>) -> Result<Option<Value>, Error> {
        let command = match (command, &mut self.transaction) {
            (Err(error), Some(open)) => return open.queue(Err(error)).map(Some),
            (command, _) => command?,
        };
        let (Spec { kind, name, .. }, only_listens) = (*command.spec, self.only_listens());
        let reply = match (kind, &mut self.transaction) {
            (Kind::Open, open) if name == "quit" || open.is_none() && !only_listens => {
                Box::pin(commands::login::perform(&mut self.client, &command)).await
            }
            _ if self.client.user.is_none() => Err(Error::unauthenticated()),
            (Kind::Subscribe, None) => {
                return Box::pin(self.subscribe(&command)).await.map(|()| None);
            }
            _ if only_listens => while_subscribed(&command),
            (Kind::Watch, None) => Box::pin(self.watch(&command)).await,
            (Kind::Multi, None) => {
                let limits = self.client.shared.api.redis_limits();
                self.transaction = Some(Transaction::new(
                    limits.transaction_bytes(),
                    self.client.database,
                ));
                Ok(Value::OK)
            }
            (_, None) => Err(Error::new(format!("{} without MULTI", name.to_uppercase()))),
            (Kind::Watch, _) => Err(Error::new("WATCH inside MULTI is not allowed")),
            (Kind::Multi, _) => Err(Error::new("MULTI calls can not be nested")),
            (Kind::Discard, _) => {
                (self.transaction, self.client.watches) = (None, Vec::new());
                Ok(Value::OK)
            }
            (Kind::Exec, open) => {
                let open = open.take().unwrap_or_default();
                return Box::pin(self.execute(open)).await.map(|()| None);
            }
            (_, Some(open)) => {
                let context = self.client.context(false)?;
                let checked = match context.calls().has_acls() {
                    true => Box::pin(rights::check(context, open.database, &command)).await,
                    false => Ok(()),
                };
                open.queue(checked.map(|()| command))
            }
        };
        reply.map(Some)
    }

    async fn run_waiting(&mut self) {
        let mut commands = std::mem::take(&mut self.waiting);
        self.run(&commands, &mut None).await;
        commands.clear();
        self.waiting = commands;
    }

    /// Returns whether a command follows a write that has failed after its client had left.
    /// An `XACK` could then lose a message, and so could a missing `XADD`.
    fn is_dropped(&self, command: &Command) -> bool {
        self.client.keys.has_given_up() && !matches!(command.spec.kind, Kind::Add | Kind::Server)
    }

    /// Tells the socket if the reply of a command can have entries that no client reads again.
    fn note_taken_entries(&mut self, command: &Command) {
        let is_noack = |it: &[u8]| it.eq_ignore_ascii_case(b"noack");
        self.socket.takes_entries |= !self.client.seen.is_empty()
            || command.spec.kind == Kind::Read && command.request.words(1).any(is_noack);
    }

    /// `is_abandoned` is `None` outside a transaction.
    async fn run(&mut self, mut commands: &[Command], is_abandoned: &mut Option<bool>) {
        while let Some(first) = commands.first() {
            // The reply to a transaction must be complete.
            if self.has_given_up && is_abandoned.is_none() {
                return;
            }
            self.note_taken_entries(first);
            let replies = match self.client.context(is_abandoned.is_none()) {
                Err(error) => vec![Err(error)],
                Ok(_) if *is_abandoned == Some(true) => vec![Err(Error::refused(ABANDONED))],
                Ok(_) if self.is_dropped(first) => vec![Err(Error::refused(DROPPED))],
                Ok(_) if first.spec.kind == Kind::Server => {
                    vec![commands::server::perform(&mut self.client, first)]
                }
                Ok(context) => {
                    let performing = pin!(perform_run(context, commands));
                    self.socket.beside(pin!(metered(context, performing))).await
                }
            };
            if let Some(is_abandoned) = is_abandoned {
                *is_abandoned |= commands.iter().zip(&replies).any(is_refused_write);
            }
            commands = &commands[replies.len()..];
            for (steps, reply) in (1..).zip(replies) {
                self.reply(reply);
                // A client uses only the whole reply of a transaction.
                if is_abandoned.is_none() {
                    self.keep_popped(steps);
                }
            }
            self.socket.limit_output(self.client.user.as_ref()).await;
        }
    }
}

/// Returns the number of the first commands that go to the keyspace together.
fn keys_in_run(context: Context<'_>, commands: &[Command]) -> usize {
    let belongs = |it: &&Command| {
        it.spec.kind.is_for_keyspace()
            && !names_stream(context, it, true)
            && !flush::deletes_streams(context, it)
    };
    // The replies before a blocking pop must not wait with it.
    let shares = |it: &&Command| it.spec.kind != Kind::Blocking;
    let first = commands.iter().take(MAX_KEY_COMMANDS);
    first.take_while(shares).take_while(belongs).count()
}

/// Answers the first run of the commands, or a part of it.
async fn perform_run(context: Context<'_>, commands: &[Command]) -> Vec<Reply> {
    let first = &commands[0];
    match first.spec.kind {
        Kind::Report => vec![Box::pin(commands::report::perform(context, first)).await],
        _ if flush::deletes_streams(context, first) => {
            vec![Box::pin(flush::perform(context, first)).await]
        }
        _ if names_stream(context, first, true) => {
            vec![Box::pin(commands::keys::perform(context, first)).await]
        }
        kind if kind.is_for_keyspace() => {
            // The arms above have examined the first command.
            let later = &commands[1..commands.len().min(MAX_KEY_COMMANDS)];
            let run = match kind {
                Kind::Blocking => &commands[..1],
                _ => &commands[..=keys_in_run(context, later)],
            };
            let mut replies = Box::pin(commands::keyspace::perform(context, run)).await;
            let is_for_any_key = |it: &Command| matches!(it.spec.kind, Kind::AnyKey(_));
            if context.client.database == 0 && run.iter().any(is_for_any_key) {
                Box::pin(commands::keys::find_new_streams(context, run, &mut replies)).await;
            }
            replies
        }
        _ if context.client.database != 0 => {
            vec![Err(Error::refused(
                "streams are topics, which only database 0 has: use SELECT 0",
            ))]
        }
        _ => perform_on_streams(context, run_for_streams(commands)).await,
    }
}

fn run_for_streams(commands: &[Command]) -> &[Command] {
    let is_addition = |it: &&Command| it.spec.kind == Kind::Add;
    let settles = |it: &&Command| matches!(it.spec.kind, Kind::Acknowledge | Kind::DeleteEntries);
    let additions = commands.iter().take_while(is_addition).count();
    let settlements = commands.iter().take(MAX_SETTLEMENTS).take_while(settles);
    &commands[..additions.max(settlements.count()).max(1)]
}

async fn perform_on_streams(context: Context<'_>, run: &[Command]) -> Vec<Reply> {
    let first = &run[0];
    // A read takes its own turns, because it must not keep one while it is blocked.
    let others = run.iter().filter(|it| it.spec.kind != Kind::Read);
    let taking = context
        .calls()
        .take_turn(&mut others.map(|it| it.request.word(it.spec.keys[0] as usize)));
    let _turn = match taking.await {
        Ok(turn) => turn,
        Err(error) if frees_space(first) => {
            return Box::pin(free_without_turn(context, run, error.into())).await;
        }
        Err(error) => return vec![Err(error.into()); run.len()],
    };
    match first.spec.kind {
        Kind::Add => commands::add::perform(context, run).await,
        _ if run.len() > 1 => join_all(run.iter().map(|it| commands::perform(context, it))).await,
        kind if kind.reads_entries() && !context.client.seen.is_empty() => {
            vec![Box::pin(read_before_removal(context, first)).await]
        }
        _ => vec![commands::perform(context, first).await],
    }
}

/// The transaction that has the stream can need the space, so these commands run. Their replies
/// would show half of it, so each one fails, and the client repeats it.
async fn free_without_turn(context: Context<'_>, run: &[Command], cause: Error) -> Vec<Reply> {
    let replies = join_all(run.iter().map(|it| commands::perform(context, it))).await;
    let error = cause.after_effect();
    Vec::from_iter(replies.into_iter().map(|it| it.and(Err(error.clone()))))
}

fn frees_space(Command { spec, request }: &Command) -> bool {
    match spec.kind {
        Kind::Acknowledge | Kind::DeleteEntries | Kind::Trim => true,
        Kind::Group => request.word(1).eq_ignore_ascii_case(b"destroy"),
        _ => false,
    }
}

/// Charges the time of some commands to the client's quota.
async fn metered<T>(
    context: Context<'_>,
    performing: Pin<&mut (impl Future<Output = T> + Send)>,
) -> T {
    let Some(meter) = context.user.session.request_meter() else {
        return performing.await;
    };
    let throttle = meter.throttle_time();
    if !throttle.is_zero() {
        Box::pin(tokio::time::sleep(throttle)).await;
    }
    meter.run(performing).await
}
