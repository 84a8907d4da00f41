//! Runs a request once, and keeps or undoes each of its steps.

use std::cell::Cell;

use quipu_coordinator::Now;
use quipu_scripts::Allowance;

use super::{Effects, Keyspace, Notice};
use crate::{
    command::Command,
    due::DueJobs,
    event::{Event, Progress},
    executor::{Abort, Executor},
    expiry::Expiry,
    hold::LOST_HOLD,
    holds::STUCK,
    host::Host,
    promises,
    record::Entry,
    reply::{Error, Reply},
    request::{Origin, Outcome, Request, Step},
    store::{Change, Key},
    table::{QUICK, SLOW},
    unreturned::Removal,
};

/// A request starts no further step after this many bytes of records and replies.
const REQUEST_BYTES: usize = 1 << 20;
/// The same for units of work.
const REQUEST_WORK: usize = 200_000;
/// More work than this would delay the other tasks of a thread.
const MAX_QUICK_WORK: usize = 20_000;

/// The arrival of a step. It waits only for what was unfinished then.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    promises: promises::Ticket,
    begun_transactions: u64,
}

/// What the steps of a request share.
#[derive(Clone, Copy)]
struct Context<'a> {
    request: &'a Request,
    host: &'a dyn Host,
    now: Now,
    stores_replies: bool,
}

/// Returns a removal if the reply of a step can have jobs that no push would return.
fn removal_of(
    step: &Step,
    position: usize,
    progress: &mut Progress,
    reply: &Reply,
) -> Option<Removal> {
    let removal = Removal {
        step: position,
        key: progress.removed_from.take()?,
        has_any_type: progress.has_script_read_values,
    };
    let is_final = step.is_compound() && step.takes() && !step.can_be_undone();
    let has_jobs = is_final && removal.jobs(reply).next().is_some();
    has_jobs.then_some(removal)
}

impl Keyspace {
    /// Returns whether a request can take so long that it needs a thread of its own.
    pub fn is_slow(&self, request: &Request) -> bool {
        let (mut added, mut work) = (0, 0_usize);
        request.commands().any(|command| {
            added += command.words().len();
            work = work
                .saturating_add(command.work())
                .saturating_add(self.visits(command, added));
            command.spec().has(SLOW) || work > MAX_QUICK_WORK
        })
    }

    /// Returns a ticket if the request must first let woken waiters pop, or transactions end. The
    /// caller asks again with that ticket.
    pub fn delay(&self, request: &Request, ticket: Option<Ticket>, now: Now) -> Option<Ticket> {
        self.delay_step(request.steps.first()?, ticket, now)
    }

    fn delay_step(&self, step: &Step, ticket: Option<Ticket>, now: Now) -> Option<Ticket> {
        let (promises, now) = (&self.waiters.promises, now.elapsed);
        let ticket = ticket.unwrap_or(Ticket {
            promises: promises.ticket(),
            begun_transactions: self.holds.begun,
        });
        let waits = promises.delay(step, ticket.promises, now)
            || self.holds.delay(step, ticket.begun_transactions, now);
        waits.then_some(ticket)
    }

    /// Estimates the elements that a command visits, if earlier ones have added some.
    fn visits(&self, command: &Command, added: usize) -> usize {
        let spec = command.spec();
        if spec.has(QUICK) || spec.pops() && command.words().len() == 2 {
            return 0;
        }
        let keys = command.keys().into_iter().take(MAX_QUICK_WORK);
        let keys = keys.map(|it| Key::new(command.database(), it));
        let sizes = keys.filter_map(|key| Some(self.store.stored(&key)?.size(&key) / 160));
        sizes.fold(added, usize::saturating_add)
    }

    /// Runs the first steps of a request, unless it has run before. The caller must store the
    /// records atomically before it passes the outcome on.
    pub fn execute(
        &mut self,
        request: &Request,
        host: &dyn Host,
        now: Now,
        effects: &mut Effects,
    ) -> Outcome {
        let context = Context {
            request,
            host,
            now,
            stores_replies: !request.only_reads(),
        };
        let Origin {
            session,
            number,
            confirmed_below,
            is_repeat,
        } = request.origin;
        let confirmed_below = self.outcomes.confirm(session, confirmed_below, now.elapsed);
        if number < confirmed_below {
            return Outcome::default();
        }
        if !context.stores_replies {
            return self.run_steps(context, effects);
        }
        // The number 0 stands for the earlier sessions of the node. A repetition can be a
        // withdrawal in one of them.
        if confirmed_below > 0 && !is_repeat {
            self.confirm_earlier_sessions(session, now, effects);
        }
        let records = effects.records.len();
        let stored = self.outcomes.get(session, number).cloned();
        let outcome = stored.and_then(Outcome::unpack);
        let outcome = outcome.unwrap_or_else(|| self.run_steps(context, effects));
        let packed = outcome.pack();
        self.outcomes.add(session, number, packed.clone());
        if effects.records.len() > records || is_repeat || request.steps.is_empty() {
            let outcome = Some((number, packed));
            self.log(
                Entry::Session {
                    session,
                    confirmed_below,
                    outcome,
                },
                effects,
            );
        }
        outcome
    }

    /// This needs records. A rewrite in progress could otherwise keep the reply of a pop, and omit
    /// that of the push which has undone it.
    fn confirm_earlier_sessions(&mut self, current: u64, now: Now, effects: &mut Effects) {
        for (session, confirmed_below) in self.outcomes.parked_before(current) {
            self.outcomes.confirm(session, confirmed_below, now.elapsed);
            let entry = Entry::Session {
                session,
                confirmed_below,
                outcome: None,
            };
            self.log(entry, effects);
        }
    }

    fn run_steps(&mut self, context: Context<'_>, effects: &mut Effects) -> Outcome {
        let (mut outcome, mut bytes, mut work) = (Outcome::default(), 0, 0_usize);
        outcome.due = context.request.due;
        for step in &context.request.steps {
            let position = outcome.replies.len();
            if position > 0 && self.delay_step(step, None, context.now).is_some() {
                break;
            }
            let (reply, progress, removal) =
                self.run_atomically(step, position, &mut outcome.due, context);
            outcome.is_blocked = matches!(step, Step::Command(it) if it.spec().blocks())
                && matches!(reply, Reply::Null | Reply::NullArray);
            if outcome.is_blocked {
                break;
            }
            bytes += progress.written_bytes + reply.size();
            work = work.saturating_add(progress.work.get());
            outcome.has_taken |= progress.taken_elements > 0;
            if removal.is_some() || step.can_be_undone() {
                let step = position;
                let expiries = progress.expiries.into_iter();
                let expiries = expiries.map(|(key, at_ms)| Expiry { step, key, at_ms });
                outcome.expiries.extend(expiries);
            }
            let is_refusal = matches!(&reply, Reply::Error(it) if it.starts_with("OOM"));
            self.refusals += u64::from(is_refusal && context.stores_replies);
            if let Some(removal) = removal {
                bytes += removal.key.name.len();
                outcome.removals.push(removal);
            }
            outcome.replies.push(reply);
            self.commit(progress.entries, context.now, effects);
            if bytes >= REQUEST_BYTES || work >= REQUEST_WORK {
                break;
            }
        }
        self.peak_bytes = self.peak_bytes.max(self.used_bytes());
        self.schedule_sweep(context.now);
        outcome
    }

    fn run_atomically(
        &mut self,
        step: &Step,
        position: usize,
        due: &mut DueJobs,
        context: Context<'_>,
    ) -> (Reply, Progress, Option<Removal>) {
        if self.holds.refuse(step, context.now.elapsed) {
            return (Reply::Error(STUCK.into()), Progress::default(), None);
        }
        let begun = step.remainder().map(|it| self.holds.entry_for(it));
        if matches!(begun, Some(None)) {
            return (Reply::Error(LOST_HOLD.into()), Progress::default(), None);
        }
        let (bytes, sources) = (self.store.bytes(), self.scripts.sources.clone());
        let (result, mut progress) = self.attempt(step, context);
        let reply = result.as_ref().ok();
        let removal = reply.and_then(|it| removal_of(step, position, &mut progress, it));
        let admit = |reply: Reply| {
            let copied = removal.as_ref().map_or(0, |_| reply.size());
            let client = (context.request.is_worker, *due);
            self.find_room(
                step,
                &progress,
                (bytes, copied),
                client,
                context.now.elapsed,
            )
            .map(|()| reply)
        };
        match result.and_then(admit) {
            Ok(reply) => {
                due.observe(&progress);
                self.credit.earn(progress.taken_elements);
                if let Step::Command(command) = step {
                    self.returns.observe(command, &mut progress.entries);
                }
                if reply != Reply::NullArray {
                    progress.entries.extend(begun.flatten());
                }
                (reply, progress, removal)
            }
            Err(error) => {
                self.store.revert(std::mem::take(&mut progress.journal));
                self.scripts.sources = sources;
                progress.entries.clear();
                (progress.taken_elements, progress.expiries) = Default::default();
                (error.into(), progress, None)
            }
        }
    }

    fn attempt(&mut self, step: &Step, context: Context<'_>) -> (Result<Reply, Error>, Progress) {
        let event = Event {
            limits: self.limits,
            store: &mut self.store,
            host: context.host,
            now: context.now,
            last_message: self.messages.last(),
            random: Cell::new(self.random),
            progress: Progress::default(),
        };
        let mut executor = Executor {
            allowance: Allowance::new(self.limits.script_bytes()),
            event,
            scripts: &mut self.scripts,
            watches: &mut self.watches,
        };
        let result = executor.run_step(step).map_err(|Abort(error)| error);
        let mut event = executor.event;
        self.random = event.random.get();
        event.note_last_expiries();
        if context.stores_replies {
            event.progress.written_bytes += result.as_ref().map_or(0, Reply::size);
        }
        (
            result.and_then(|reply| event.check_limits().map(|()| reply)),
            event.progress,
        )
    }

    /// Logs the changes of a step, and tells watchers, waiters and subscribers.
    fn commit(&mut self, entries: Vec<Entry>, now: Now, effects: &mut Effects) {
        let mut filled = Vec::new();
        for entry in entries {
            match &entry {
                Entry::Key(key, change) => {
                    self.watches.touch(key);
                    match change {
                        Change::Put(kind, ..) if kind.is_queue() => filled.push(key.clone()),
                        Change::Cut(..) => self.waiters.settle(key),
                        Change::Delete => self.waiters.settle_all(key),
                        _ => {}
                    }
                }
                Entry::Begun(hold, steps) => self.holds.begin(hold, steps.clone()),
                Entry::Message(message) => {
                    self.messages.add(message.clone(), now.elapsed);
                    effects
                        .notifications
                        .push(Notice::Published(message.clone()));
                }
                _ => {}
            }
            self.log(entry, effects);
        }
        for key in &filled {
            self.waiters
                .wake(key, &self.store, now, &mut effects.replies);
        }
    }
}
