//! The state machine: its replay, its deadlines and its waiters.

mod execute;
mod rewrite;
mod room;
mod statistics;
mod transactions;

use std::{sync::Arc, time::Duration};

use quipu_coordinator::{EffectsOf, Now, RequestId, StateMachine, TopicsView};

pub use self::{
    execute::Ticket,
    statistics::{ListStatistics, Statistics},
};
use crate::{
    command::Command,
    commands::members::kind_of,
    credit::Credit,
    hold::Era,
    holds::Holds,
    limits::Limits,
    messages::{Message, Messages},
    outcomes::Outcomes,
    record::{Entry, Record},
    returns::Returns,
    scripts::Scripts,
    store::{Change, Journal, Key, Object, Store},
    waiters::Waiters,
    watches::Watches,
};

/// The number of expired keys and elements after which a sweep lets other events run.
const SWEEP_ITEMS: usize = 5000;
/// The limits for the time between two sweeps. The upper one covers jumps of the clock.
const SWEEP_INTERVAL_MS: (i64, i64) = (1000, 60_000);

type Effects = EffectsOf<Keyspace>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The keyspace was loaded, has looked for expired keys or sessions, or has a transaction to
    /// complete.
    Swept,
    Published(Message),
}

/// All databases, with the scripts, messages and outcomes that must survive a failover.
#[derive(Debug, Default)]
pub struct Keyspace {
    pub(crate) store: Store,
    pub(crate) scripts: Scripts,
    outcomes: Outcomes,
    messages: Messages,
    watches: Watches,
    waiters: Waiters,
    holds: Holds,
    pub(crate) limits: Limits,
    max_bytes: usize,
    /// The used memory at the last change of the limit, or at a load that exceeds twice the limit.
    /// It counts until new jobs fit again.
    inherited_bytes: usize,
    credit: Credit,
    returns: Returns,
    peak_bytes: usize,
    refusals: u64,
    /// The weight of the records since the start of the last rewrite.
    logged_bytes: usize,
    next_sweep: Option<Duration>,
    random: u64,
}

impl Keyspace {
    /// `seed` must be random for each load, so that no watch outlives its leader.
    pub fn new(max_bytes: usize, seed: u64) -> Self {
        Self {
            max_bytes,
            watches: Watches::new(seed as i64),
            holds: Holds::new(Era(seed)),
            random: seed,
            ..Self::default()
        }
    }

    /// A limit below the used memory removes nothing.
    pub fn set_max_bytes(&mut self, max_bytes: usize) {
        if max_bytes != self.max_bytes {
            (self.max_bytes, self.inherited_bytes) = (max_bytes, self.used_bytes());
        }
    }

    /// Sets the limits for the next steps. They are the lowest ones at first.
    pub fn set_limits(&mut self, limits: Limits) {
        self.limits = limits;
    }

    fn used_bytes(&self) -> usize {
        self.store.bytes() + self.scripts.sources.bytes + self.outcomes.bytes()
    }

    fn log(&mut self, entry: Entry, effects: &mut Effects) {
        self.logged_bytes += entry.weight();
        effects.records.push(Record(entry));
    }

    /// A job that was taken from the previous leader can return to this one, so it earns its
    /// credit again.
    fn replay_change(&mut self, key: &Key, change: Change) {
        let length = |store: &Store| {
            let collection = store.stored(key).and_then(Object::collection);
            collection
                .filter(|it| it.kind.is_queue())
                .map(|it| it.len())
        };
        let before =
            matches!(change, Change::Cut(..) | Change::Delete).then(|| length(&self.store));
        self.store.apply(key, change, Journal(None));
        if let Some(before) = before.flatten() {
            self.credit.earn(before - length(&self.store).unwrap_or(0));
        }
    }

    /// Replies to `id` when a blocking command can find an element, or after `timeout`. Each
    /// element wakes the waiter that came first. Nothing is taken.
    pub fn wait(
        &mut self,
        id: RequestId,
        command: &Command,
        timeout: Duration,
        now: Now,
        effects: &mut Effects,
    ) {
        let sources = if command.moves() { 1 } else { usize::MAX };
        let keys = command.keys().into_iter().take(sources);
        let keys = Vec::from_iter(keys.map(|it| Key::new(command.database(), it)));
        let deadline = now.elapsed.saturating_add(timeout);
        self.waiters
            .add(id, keys.clone(), kind_of(command.call()), deadline);
        for key in &keys {
            self.waiters
                .wake(key, &self.store, now, &mut effects.replies);
        }
    }

    pub fn cancel_wait(&mut self, id: RequestId) {
        self.waiters.remove(id);
    }

    /// Returns the number of the last published message, or 0.
    pub fn last_message(&self) -> u64 {
        self.messages.last()
    }

    /// Returns `None` if a message after this number is no longer kept.
    pub fn messages_after(&self, number: u64) -> Option<impl Iterator<Item = &Message>> {
        self.messages.after(number)
    }

    fn schedule_sweep(&mut self, now: Now) {
        if let Some((first, _)) = self.store.next_expiry() {
            let (min, max) = SWEEP_INTERVAL_MS;
            let wait = first.saturating_sub(now.wall.get()).clamp(min, max);
            let due = now.elapsed + Duration::from_millis(wait as u64);
            self.next_sweep = Some(self.next_sweep.map_or(due, |it| it.min(due)));
        }
    }

    fn elements_of(&self, key: &Key) -> usize {
        let collection = self.store.stored(key).and_then(Object::collection);
        collection.map_or(0, |it| it.len())
    }

    /// An expired key needs no record, so this works on a full disk. The next rewrite makes the
    /// removal permanent, which is why it needs a confirmed time. Without `may_block`, the
    /// sweep ends before a large collection.
    fn sweep(&mut self, now: Now, may_block: bool, effects: &mut Effects) {
        let mut items = 0;
        while let Some((end, key)) = self.store.next_expiry().cloned()
            && end <= now.wall.get()
            && now.confirmed
            && items < SWEEP_ITEMS
        {
            let elements = self.elements_of(&key);
            items += 1 + elements;
            if may_block || elements <= SWEEP_ITEMS {
                self.store.apply(&key, Change::Delete, Journal(None));
            }
        }
        self.outcomes.trim(now.elapsed);
        self.next_sweep = (items >= SWEEP_ITEMS).then_some(now.elapsed);
        self.schedule_sweep(now);
        effects.notifications.push(Notice::Swept);
    }

    fn sweep_deadline(&self) -> Option<Duration> {
        self.next_sweep
            .into_iter()
            .chain(self.outcomes.deadline())
            .min()
    }
}

impl StateMachine for Keyspace {
    type Record = Record;
    /// A waiter is woken.
    type Reply = ();
    type Notification = Notice;

    const HAS_LARGE_EVENTS: bool = true;

    fn replay(&mut self, Record(entry): Record) {
        self.logged_bytes += entry.weight();
        match entry {
            Entry::Key(key, change) => self.replay_change(&key, change),
            Entry::Flush(database) => drop(self.store.flush(database)),
            Entry::Script(source) => self.scripts.sources.add(source),
            Entry::FlushScripts => self.scripts = Scripts::default(),
            Entry::Message(message) => self.messages.add(message, Duration::ZERO),
            Entry::LastMessage(number) => self.messages.skip_to(number),
            Entry::PoppedEnd { list, at_back } => {
                self.returns.set(list, at_back);
            }
            Entry::Begun(hold, steps) => self.holds.begin(&hold, steps),
            Entry::Completed(id) => drop(self.holds.end(id, &mut Vec::new())),
            Entry::Session {
                session,
                confirmed_below,
                outcome,
            } => {
                self.outcomes
                    .confirm(session, confirmed_below, Duration::ZERO);
                if let Some((number, packed)) = outcome {
                    self.outcomes.add(session, number, packed);
                }
            }
        }
    }

    fn on_loaded(&mut self, now: Now, _: Arc<TopicsView>, effects: &mut Effects) {
        // Otherwise, each failover would let a full keyspace grow.
        if self.used_bytes() / 2 > self.max_bytes {
            self.inherited_bytes = self.used_bytes();
        }
        self.outcomes.renew(now.elapsed);
        self.messages.renew(now.elapsed);
        self.holds.renew_all(now.elapsed);
        self.sweep(now, false, effects);
    }

    fn topics_changed(&mut self, _: Now, _: Arc<TopicsView>, _: &mut Effects) {}

    fn next_deadline(&self) -> Option<Duration> {
        let deadlines = [
            self.sweep_deadline(),
            self.waiters.deadline(),
            self.messages.deadline(),
            self.holds.deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    fn is_tick_slow(&self) -> bool {
        let next = self.store.next_expiry();
        next.is_some_and(|(_, key)| self.elements_of(key) > SWEEP_ITEMS)
    }

    fn tick(&mut self, now: Now, effects: &mut Effects) {
        self.waiters.tick(&self.store, now, &mut effects.replies);
        self.messages.trim(now.elapsed);
        if self.holds.tick(now.elapsed, &mut effects.replies) {
            effects.notifications.push(Notice::Swept);
        }
        if self.sweep_deadline().is_some_and(|it| it <= now.elapsed) {
            self.sweep(now, self.is_tick_slow(), effects);
        }
    }
}
