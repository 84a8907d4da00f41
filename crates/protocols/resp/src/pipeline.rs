//! Runs the commands of a connection in order, with `MULTI` and `EXEC`.
//!
//! Consecutive commands that do not depend on each other form a *run*, and share their syncs. The
//! next run starts when this one is durable.

use std::{collections::HashSet, pin::pin};

use futures::future::join_all;

use crate::{
    client::{Client, Context},
    commands,
    error::{Error, Reply},
    socket::Socket,
    table::{Command, Kind},
    wire::Value,
};

const MAX_TRANSACTION_BYTES: usize = 32 << 20;
/// The limits for the commands of a run. Each read of a value can return 1 MiB.
const MAX_SETTLEMENTS: usize = 512;
const MAX_KEY_COMMANDS: usize = 64;

const ABANDONED: &str = "not run, because an earlier XADD or SET of the transaction has failed";

#[derive(Debug, Default)]
struct Transaction {
    commands: Vec<Command>,
    bytes: usize,
    is_aborted: bool,
}

pub(crate) struct Pipeline {
    pub(crate) socket: Socket,
    pub(crate) client: Client,
    transaction: Option<Transaction>,
    /// The commands that have not started yet.
    waiting: Vec<Command>,
}

/// Returns the number of commands in the first run.
fn run_length(commands: &[Command]) -> usize {
    let (all, mut keys) = (commands.iter(), HashSet::new());
    let length = match commands[0].spec.kind {
        Kind::Add => all.take_while(|it| it.spec.kind == Kind::Add).count(),
        Kind::Acknowledge | Kind::DeleteEntries => {
            let settles =
                |it: &&Command| matches!(it.spec.kind, Kind::Acknowledge | Kind::DeleteEntries);
            all.take_while(settles).take(MAX_SETTLEMENTS).count()
        }
        Kind::Keys(_) if commands.len() > 1 => {
            let has_new_key = |it: &&'_ Command| {
                let has_one = it.spec.kind == Kind::Keys(false)
                    || it.spec.kind == Kind::Keys(true) && it.request.count() == 2;
                has_one && keys.insert(it.request.share(it.request.word(1)))
            };
            all.take_while(has_new_key).take(MAX_KEY_COMMANDS).count()
        }
        _ => 1,
    };
    length.max(1)
}

/// Returns whether a write has failed where Redis might have stored it. An `XACK` after it would
/// lose the message.
fn is_refused_write((command, reply): (&Command, &Reply)) -> bool {
    reply
        .as_ref()
        .is_err_and(|it| !it.0.starts_with("WRONGTYPE"))
        && matches!(command.spec.name, "xadd" | "set" | "setex" | "psetex")
}

impl Pipeline {
    pub(crate) fn new(socket: Socket, client: Client) -> Self {
        Self {
            socket,
            client,
            transaction: None,
            waiting: Vec::new(),
        }
    }

    /// Returns the memory of the open transaction.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.transaction.as_ref().map_or(0, |it| it.bytes)
    }

    pub(crate) fn reply(&mut self, reply: Reply) {
        let value = reply.unwrap_or_else(|Error(text)| {
            self.client.shared.api.redis_metrics().failed_commands.inc();
            // Clients log in again only on a new connection.
            self.client.is_leaving |= self.client.user.is_some() && text.starts_with("NOAUTH");
            Value::Error(text)
        });
        value.encode(self.client.protocol, &mut self.socket.output);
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
                    Kind::Multi | Kind::Exec | Kind::Discard | Kind::Open
                )
            };
            match command {
                Ok(command) if self.transaction.is_none() && !is_control(&command) => {
                    self.waiting.push(command)
                }
                command => {
                    self.run_waiting(false).await;
                    Box::pin(self.control(command)).await;
                    if self.client.is_leaving {
                        return;
                    }
                }
            }
        }
        self.run_waiting(false).await;
    }

    async fn control(&mut self, command: Result<Command, Error>) {
        let reply = match command {
            Ok(command)
                if command.spec.kind == Kind::Open
                    && (self.transaction.is_none() || command.spec.name == "quit") =>
            {
                commands::login::perform(&mut self.client, &command).await
            }
            Ok(_) if self.client.user.is_none() => Err(Error::unauthenticated()),
            Ok(command) => match (command.spec.kind, self.transaction.take()) {
                (Kind::Multi, None) => {
                    self.transaction = Some(Transaction::default());
                    Ok(Value::OK)
                }
                (Kind::Multi, open) => {
                    self.transaction = open;
                    Err(Error::new("MULTI calls can not be nested"))
                }
                (_, None) => Err(Error::new(format!(
                    "{} without MULTI",
                    command.spec.name.to_uppercase()
                ))),
                (Kind::Discard, _) => Ok(Value::OK),
                (Kind::Exec, Some(open)) if open.is_aborted => Err(Error(
                    "EXECABORT Transaction discarded because of previous errors.".into(),
                )),
                (Kind::Exec, Some(open)) => {
                    self.reply(Ok(Value::array_start(open.commands.len())));
                    self.waiting = open.commands;
                    self.run_waiting(true).await;
                    self.waiting = Vec::new();
                    return;
                }
                (_, Some(open)) => self.transaction.insert(open).queue(Ok(command)),
            },
            Err(error) => match &mut self.transaction {
                Some(open) => open.queue(Err(error)),
                None => Err(error),
            },
        };
        self.reply(reply);
        self.socket.limit_output(self.client.user.as_ref()).await;
    }

    async fn run_waiting(&mut self, is_transaction: bool) {
        let (mut commands, mut done) = (std::mem::take(&mut self.waiting), 0);
        let mut is_abandoned = false;
        if is_transaction && let Some(user) = &self.client.user {
            let context = Context {
                client: &self.client,
                user,
                may_block: false,
            };
            let renewing = Box::pin(commands::keys::renew_early(context, &commands));
            self.socket.beside(pin!(renewing)).await;
        }
        while done < commands.len() {
            let run = &commands[done..][..run_length(&commands[done..])];
            done += run.len();
            let replies = match &self.client.user {
                None => run.iter().map(|_| Err(Error::unauthenticated())).collect(),
                Some(_) if is_abandoned => vec![Err(Error::new(ABANDONED)); run.len()],
                Some(_) if run[0].spec.kind == Kind::Server => {
                    vec![commands::server::perform(&mut self.client, &run[0])]
                }
                Some(user) => {
                    let context = Context {
                        client: &self.client,
                        user,
                        may_block: !is_transaction,
                    };
                    self.socket.beside(pin!(perform_run(context, run))).await
                }
            };
            is_abandoned |= is_transaction && run.iter().zip(&replies).any(is_refused_write);
            replies.into_iter().for_each(|it| self.reply(it));
            self.socket.limit_output(self.client.user.as_ref()).await;
        }
        commands.clear();
        self.waiting = commands;
    }
}

async fn perform_run(context: Context<'_>, run: &[Command]) -> Vec<Reply> {
    let mut performing = pin!(async {
        match run {
            [first, ..] if first.spec.kind == Kind::Add => {
                commands::add::perform(context, run).await
            }
            [only] => vec![commands::perform(context, only).await],
            _ => join_all(run.iter().map(|it| commands::perform(context, it))).await,
        }
    });
    let Some(meter) = context.user.session.request_meter() else {
        return performing.await;
    };
    let throttle = meter.throttle_time();
    if !throttle.is_zero() {
        Box::pin(tokio::time::sleep(throttle)).await;
    }
    meter.run(performing.as_mut()).await
}

impl Transaction {
    fn queue(&mut self, command: Result<Command, Error>) -> Reply {
        let command = command.and_then(|it| match it.spec.kind {
            Kind::Open => Err(Error::new("Command not allowed inside a transaction")),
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
