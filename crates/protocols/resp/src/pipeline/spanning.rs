//! Runs a transaction with streams so that it is all or nothing.
//!
//! It first gets a hold on its streams, which keeps other clients from seeing half of it. All its
//! commands for keys then run as one step, which also stores the writes to streams. This node runs
//! those in order. If it fails, the leader of the keyspace does.

mod parts;
mod plan;

use std::{collections::BTreeMap, pin::pin, vec};

use bytes::Bytes;
use futures::future::{Either, select};
use quipu_broker::api::redis::{
    OpenTransaction,
    keyspace::{Access, LOST_HOLD, Reply as Answer, Step, Watch},
};

use self::{
    parts::{Part, Parts, is_for_stream},
    plan::{Plan, additions_in},
};
use super::{Pipeline, metered, perform_run, removals::removals_after_read};
use crate::{
    client::Context,
    commands::{keys, keyspace, sealed, server},
    error::{Error, Reply},
    seen::Seen,
    table::{Command, Kind},
    wire::Value,
};

/// A transaction loses its hold with each change of the keyspace's leader before its first step.
const MAX_ATTEMPTS: usize = 3;

/// A transaction whose first step has run.
struct Begun<'a> {
    parts: Parts<'a>,
    plan: Plan<'a>,
    answers: vec::IntoIter<Answer>,
    /// The results of the probes so far.
    values: BTreeMap<Bytes, bool>,
}

/// The end of an attempt.
enum Ending {
    /// All steps have run. This last reply is not sent yet.
    Complete(Reply),
    /// The cluster runs the steps that may be left. This last reply is not sent yet.
    HandedOver(Reply),
    /// Nothing has run, and this is the reply of `EXEC`.
    Unrun(Reply),
    /// The first step may have run.
    Unknown(Error),
}

/// Returns whether a transaction has several steps, and the cluster can complete them.
pub(super) fn is_needed(context: Context<'_>, commands: &[Command], watches: &[Watch]) -> bool {
    let names_stream = |it: &Command| match it.spec.kind {
        Kind::AnyKey(_) => {
            let mut keys = keys::keys_of(it).into_iter();
            keys.any(|key| keys::means_stream(context, it, key))
        }
        kind => is_for_stream(kind),
    };
    commands.iter().any(names_stream)
        && !(watches.is_empty() && sealed::is_one_batch(context, commands))
        && context.calls().completes_transactions()
}

/// Returns the error of `EXEC` for a check that has failed before the first step.
fn discarded(error: Error) -> Error {
    match error.0.split_once(' ') {
        Some(("ERR" | "REFUSED", cause)) => Error::refused(format!("nothing was changed: {cause}")),
        _ if error.is_indefinite() => Error(
            "TRYAGAIN nothing was changed, because a stream has not answered: retry shortly".into(),
        ),
        _ => error,
    }
}

/// Returns the cause if a stored step has failed in a way that Redis does not know.
fn unfinished<'a>(command: &Command, reply: &'a Reply) -> Option<&'a str> {
    let Error(text) = reply.as_ref().err()?;
    let starts_with = |codes: &[&str]| codes.iter().any(|it| text.starts_with(it));
    let is_owed = match command.spec.kind {
        Kind::Add => !starts_with(&["WRONGTYPE"]),
        _ => starts_with(&["TRYAGAIN", "UNKNOWN", "OOM", "NOPERM", "NOAUTH"]),
    };
    is_owed.then_some(text)
}

fn handed_over(cause: &str) -> Error {
    Error(format!(
        "UNKNOWN the command may have taken effect: its transaction is stored, and the cluster completes it, so do not send it again ({cause})"
    ))
}

/// Runs the first step. Returns `None` if a watched key has changed.
async fn run_first_step(context: Context<'_>, step: Step) -> Result<Option<Vec<Answer>>, Error> {
    if matches!(&step, Step::Transaction(commands, watches) if commands.is_empty() && watches.is_empty())
    {
        return Ok(Some(Vec::new()));
    }
    Ok(match keyspace::execute(context, step).await? {
        Answer::Array(answers) => Some(answers),
        _ => None,
    })
}

impl<'a> Begun<'a> {
    async fn new(
        context: Context<'_>,
        open: &mut OpenTransaction,
        commands: &'a [Command],
        watches: &[Watch],
    ) -> Result<Self, Ending> {
        let refusal = |error| Ending::Unrun(Err(discarded(error)));
        // An earlier transaction can have created or deleted streams during the wait.
        let mut parts = Parts::of(context, commands).map_err(refusal)?;
        let isolating = context
            .calls()
            .isolate(open, Vec::from_iter(parts.streams.clone()));
        isolating.await.map_err(|it| refusal(it.into()))?;
        let plan = Plan::of(context, open, commands, &parts).await;
        let plan = plan.map_err(refusal)?;
        let for_keys = std::mem::take(&mut parts.for_keys);
        let step = match commands.iter().any(parts::writes) {
            true => open.first_step(for_keys, watches.to_vec()),
            false => Step::Transaction(for_keys, watches.to_vec()),
        };
        match run_first_step(context, step).await {
            Ok(Some(answers)) => {
                Box::pin(keys::renew_early(context, commands)).await;
                Ok(Self {
                    parts,
                    plan,
                    answers: answers.into_iter(),
                    values: BTreeMap::new(),
                })
            }
            Ok(None) => Err(Ending::Unrun(Ok(Value::NullArray))),
            Err(error) if error.is_indefinite() => Err(Ending::Unknown(error)),
            Err(error) => Err(Ending::Unrun(Err(error))),
        }
    }

    /// Answers the command at a place, and those that run with it. Unless `cause` is `None`, the
    /// streams are left to the cluster.
    async fn answer(
        &mut self,
        context: Context<'_>,
        commands: &[Command],
        at: usize,
        cause: Option<&Error>,
    ) -> Vec<Reply> {
        let (command, additions) = (&commands[at], additions_in(&commands[at..]));
        let mut answer = || self.answers.next().unwrap_or(Answer::Null);
        let run = self.parts.all[at..].iter();
        let end = at + run.take_while(|it| matches!(it, Part::Stream)).count();
        while let Some(probe) = self.parts.probes.pop_front_if(|it| it.at < end) {
            self.values
                .insert(probe.key, answer() == Answer::Integer(1));
        }
        let on_streams = Context {
            values: Some(&self.values),
            ..context
        };
        match (&self.parts.all[at], cause) {
            (Part::Keys { database }, _) => {
                vec![keyspace::complete(
                    context,
                    (*database, command),
                    Ok(answer()),
                )]
            }
            (
                Part::Either {
                    streams,
                    has_values,
                },
                _,
            ) => {
                let sum = has_values.then(answer);
                vec![match cause {
                    Some(error) => Err(error.clone()),
                    None => keys::on_streams(context, command, streams, sum).await,
                }]
            }
            (Part::Stream, Some(error)) => vec![Err(error.clone())],
            (Part::Stream, None) if additions > 0 => {
                let streams = self.plan.additions.pop_front().unwrap_or_default();
                sealed::perform(on_streams, &streams, additions).await
            }
            (Part::Stream, None) => perform_run(on_streams, &commands[at..end]).await,
            (Part::Local, _) => perform_run(context, &commands[at..=at]).await,
        }
    }
}

impl Pipeline {
    /// Sends the reply of `EXEC`, unless that is an error.
    pub(super) async fn run_spanning(
        &mut self,
        commands: &[Command],
        watches: Vec<Watch>,
    ) -> Result<(), Error> {
        (self.client.keys.must_finish, self.client.has_hold) = (true, true);
        for _ in 0..MAX_ATTEMPTS {
            let context = self.client.context(false)?;
            let parts = Parts::of(context, commands).map_err(discarded)?;
            let access = parts.access(commands, !watches.is_empty());
            let beginning = context.calls().begin(access, Vec::from_iter(parts.streams));
            let mut open = self.socket.reading_beside(pin!(beginning)).await?;
            let keeping = open.keep();
            let running = Box::pin(self.run_steps(&mut open, commands, &watches));
            let Either::Left((ending, _)) = select(running, keeping).await;
            // The client must not go on while the cluster could still repeat its steps.
            let reply = match ending {
                Ending::Unknown(error) => return Err(error),
                Ending::HandedOver(last) => last,
                Ending::Complete(last) => {
                    let was_alone = self.socket.reading_beside(pin!(open.end())).await;
                    match was_alone || access != Access::Read {
                        true => last,
                        false => Err(Error(LOST_HOLD.into())),
                    }
                }
                Ending::Unrun(reply) => {
                    self.socket.reading_beside(pin!(open.end())).await;
                    match reply {
                        Err(Error(text)) if text == LOST_HOLD => continue,
                        reply => Ok(reply?),
                    }
                }
            };
            self.reply(reply);
            return Ok(());
        }
        Err(Error(LOST_HOLD.into()))
    }

    async fn run_steps(
        &mut self,
        open: &mut OpenTransaction,
        commands: &[Command],
        watches: &[Watch],
    ) -> Ending {
        let begun = match self.client.context(false) {
            Ok(context) => {
                let beginning = pin!(Begun::new(context, open, commands, watches));
                let beginning = pin!(metered(context, beginning));
                self.socket.reading_beside(beginning).await
            }
            Err(error) => Err(Ending::Unrun(Err(error))),
        };
        match begun {
            Ok(begun) => self.run_later_steps(open, begun, commands).await,
            Err(ending) => ending,
        }
    }

    async fn run_later_steps(
        &mut self,
        open: &mut OpenTransaction,
        mut begun: Begun<'_>,
        commands: &[Command],
    ) -> Ending {
        self.client.seen = Seen::of(removals_after_read(commands));
        self.reply(Ok(Value::array_start(commands.len())));
        let (mut at, mut cause) = (0, None);
        loop {
            if cause.is_none()
                && begun.plan.stored.contains(&at)
                && !self.socket.beside(pin!(open.may_continue())).await
            {
                cause = Some(handed_over("this node has lost touch with the keyspace"));
            }
            self.note_taken_entries(&commands[at]);
            let replies = match self.client.context(false) {
                Err(error) => vec![Err(error)],
                Ok(_) if commands[at].spec.kind == Kind::Server => {
                    vec![server::perform(&mut self.client, &commands[at])]
                }
                Ok(context) => {
                    let answering = pin!(begun.answer(context, commands, at, cause.as_ref()));
                    self.socket.beside(pin!(metered(context, answering))).await
                }
            };
            for mut reply in replies {
                if begun.plan.stored.contains(&at)
                    && let Some(text) = unfinished(&commands[at], &reply)
                {
                    reply = Err(cause.get_or_insert_with(|| handed_over(text)).clone());
                }
                at += 1;
                match (at == commands.len(), &cause) {
                    (true, None) => return Ending::Complete(reply),
                    (true, Some(_)) => return Ending::HandedOver(reply),
                    (false, _) => self.reply(reply),
                }
            }
            self.socket.limit_output(self.client.user.as_ref()).await;
        }
    }
}
