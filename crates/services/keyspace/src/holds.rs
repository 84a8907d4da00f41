//! The holds of transactions on streams, with the steps that those transactions still owe.
//!
//! A transaction gets all its streams at once, in the order of one line, so no two wait for each
//! other. A hold enters the log only with the first step of its transaction.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use quipu_coordinator::RequestId;

use crate::{
    command::Command,
    hold::{Access, Era, Hold, HoldId, Remainder},
    outcomes::is_other_start,
    record::Entry,
    request::Step,
};

/// The silence of a node after which its transaction loses its hold, or is completed for it.
pub const HOLD_TIMEOUT: Duration = Duration::from_secs(3);

/// The further time for which commands for keys wait for the completion of a transaction.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(5);

/// The reply to a step that has waited for a transaction in vain.
pub(crate) const STUCK: &str = "TRYAGAIN an earlier transaction with streams is not complete: retry shortly, and look for streams without a leader or space in `quipu cluster status`";

type Replies = Vec<(RequestId, ())>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Waiting(Option<RequestId>),
    Granted,
    /// The node of a stored transaction is silent.
    Orphaned,
    /// The leader completes it.
    Adopted,
}

#[derive(Debug)]
struct Held {
    hold: Hold,
    state: State,
    deadline: Duration,
    /// Set once the first step is stored.
    steps: Option<Bytes>,
    /// The number of that step among the first steps.
    number: u64,
}

impl Held {
    fn waits(&self) -> bool {
        matches!(self.state, State::Waiting(_))
    }

    /// Further transactions would only pile up behind a stream that takes no step.
    fn access(&self) -> Access {
        match self.has_node() {
            true => self.hold.access,
            false => Access::Exclusive,
        }
    }

    fn has_stream(&self, key: &Bytes) -> bool {
        self.hold.streams.binary_search(key).is_ok()
    }

    fn excludes(&self, hold: &Hold) -> bool {
        (self.access() != hold.access || hold.access == Access::Exclusive)
            && hold.streams.iter().any(|it| self.has_stream(it))
    }

    /// Returns whether both holds wait for the same others, and not for each other.
    fn is_like(&self, hold: &Hold) -> bool {
        self.access() == hold.access
            && hold.access != Access::Exclusive
            && self.hold.streams == hold.streams
    }

    /// Returns whether the reply of a command can depend on the existence of one of the streams.
    fn concerns(&self, command: &Command) -> bool {
        let is_list = matches!(command.spec().name, "keys" | "scan" | "dbsize");
        command.database() == 0
            && !command.continues_transaction
            && (is_list || command.keys().into_iter().any(|it| self.has_stream(it)))
    }

    fn has_node(&self) -> bool {
        matches!(self.state, State::Waiting(_) | State::Granted)
    }

    fn entry(&self) -> Option<Entry> {
        Some(Entry::Begun(self.hold.clone(), self.steps.clone()?))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Holds {
    line: Vec<Held>,
    /// No hold ends before this time.
    deadline: Option<Duration>,
    /// The number of first steps so far.
    pub(crate) begun: u64,
    pub(crate) era: Era,
}

impl Holds {
    pub(crate) fn new(era: Era) -> Self {
        Self {
            era,
            ..Self::default()
        }
    }

    fn find(&mut self, id: HoldId) -> Option<&mut Held> {
        self.line.iter_mut().find(|it| it.hold.id == id)
    }

    /// Grants each hold that no earlier one excludes.
    fn grant(&mut self, replies: &mut Replies) {
        let mut taken = BTreeMap::new();
        for held in &mut self.line {
            let access = held.access();
            let mut is_free = true;
            for stream in &held.hold.streams {
                let shared = taken.entry(stream.clone()).and_modify(|earlier| {
                    if *earlier != access || access == Access::Exclusive {
                        (*earlier, is_free) = (Access::Exclusive, false);
                    }
                });
                shared.or_insert(access);
            }
            if let (State::Waiting(waiter), true) = (held.state, is_free) {
                held.state = State::Granted;
                replies.extend(waiter.map(|it| (it, ())));
            }
        }
        let timed = self.line.iter().filter(|it| it.has_node());
        self.deadline = timed.map(|it| it.deadline).min();
    }

    /// Returns the place of a hold that must wait. Strictly in the order of arrival, single
    /// commands and transactions would alternate, and none would share its syncs. So a hold joins
    /// those like it, and a single command waits only for the next turn.
    fn place_of(&self, hold: &Hold, next: &Held) -> usize {
        let is_next = |it: &Held| it.hold.id == next.hold.id || it.is_like(&next.hold);
        let is_before = |it: &Held| match hold.access {
            Access::Single => it.excludes(hold) && (!it.waits() || is_next(it)),
            _ => true,
        };
        let alike = self
            .line
            .iter()
            .rposition(|it| it.waits() && it.is_like(hold));
        let last = alike.or_else(|| self.line.iter().rposition(is_before));
        last.map_or(self.line.len(), |it| it + 1)
    }

    fn insert(&mut self, at: usize, hold: Hold, state: State, now: Duration) {
        let deadline = now + HOLD_TIMEOUT;
        self.deadline = Some(self.deadline.map_or(deadline, |it| it.min(deadline)));
        let held = Held {
            hold,
            state,
            deadline,
            steps: None,
            number: 0,
        };
        self.line.insert(at, held);
    }

    /// Joins the line, or keeps the place in it. Returns whether the hold is granted.
    pub(crate) fn acquire(&mut self, mut hold: Hold, now: Duration) -> bool {
        let id = hold.id;
        if self.find(id).is_none() {
            hold.streams.sort_unstable();
            hold.streams.dedup();
            match self.line.iter().find(|it| it.excludes(&hold)) {
                Some(next) => {
                    let at = self.place_of(&hold, next);
                    self.insert(at, hold, State::Waiting(None), now);
                }
                None => self.insert(self.line.len(), hold, State::Granted, now),
            }
        }
        self.renew(id, now)
    }

    /// Returns whether the hold is granted.
    pub(crate) fn renew(&mut self, id: HoldId, now: Duration) -> bool {
        self.find(id).is_some_and(|held| {
            held.deadline = now + HOLD_TIMEOUT;
            held.state == State::Granted
        })
    }

    /// Replies to `request` when the hold no longer waits.
    pub(crate) fn wait(&mut self, id: HoldId, request: RequestId, replies: &mut Replies) {
        match self.find(id).map(|it| &mut it.state) {
            Some(State::Waiting(waiter)) => *waiter = Some(request),
            _ => replies.push((request, ())),
        }
    }

    /// Returns the record for a first step, or `None` if its hold has ended.
    pub(crate) fn entry_for(&mut self, remainder: &Remainder) -> Option<Entry> {
        let held = self.find(remainder.hold)?;
        let may_begin = held.state == State::Granted && held.steps.is_none();
        // A slice would keep the whole request in memory.
        may_begin.then(|| Entry::Begun(held.hold.clone(), Bytes::copy_from_slice(&remainder.steps)))
    }

    pub(crate) fn begin(&mut self, hold: &Hold, steps: Bytes) {
        if self.find(hold.id).is_none() {
            self.insert(
                self.line.len(),
                hold.clone(),
                State::Granted,
                Duration::ZERO,
            );
        }
        self.begun += 1;
        let number = self.begun;
        if let Some(held) = self.find(hold.id) {
            (held.steps, held.number) = (Some(steps), number);
        }
    }

    /// Returns whether a step must wait for one of the first `begun` transactions, which can still
    /// create or delete a stream.
    pub(crate) fn delay(&self, step: &Step, begun: u64, now: Duration) -> bool {
        self.line.iter().any(|held| {
            held.steps.is_some()
                && held.number <= begun
                && now < held.deadline + COMPLETION_TIMEOUT
                && step.commands().iter().any(|it| held.concerns(it))
        })
    }

    /// Returns whether a step would see half of a transaction for which it no longer waits.
    /// `SCAN` runs, because Redis lets it miss or return a key that is being created or deleted.
    pub(crate) fn refuse(&self, step: &Step, now: Duration) -> bool {
        let may_pass = |it: &Command| it.spec().name == "scan";
        self.line.iter().any(|held| {
            held.steps.is_some()
                && now >= held.deadline + COMPLETION_TIMEOUT
                && (step.commands().iter()).any(|it| held.concerns(it) && !may_pass(it))
        })
    }

    pub(crate) fn is_adopted(&mut self, id: HoldId) -> bool {
        self.find(id).is_some_and(|it| it.state == State::Adopted)
    }

    /// Ends a hold. Returns whether it was stored, or `None` if there is none.
    pub(crate) fn end(&mut self, id: HoldId, replies: &mut Replies) -> Option<bool> {
        let at = self.line.iter().position(|it| it.hold.id == id)?;
        let held = self.line.remove(at);
        // Thousands of commands can share a turn, and only the last one frees its streams.
        let has_turn = |it: &Held| it.state == State::Granted && it.is_like(&held.hold);
        if held.state != State::Granted || !self.line.iter().any(has_turn) {
            self.grant(replies);
        }
        Some(held.steps.is_some())
    }

    /// Returns the stored transactions that no node continues. `session` is that of the leader.
    pub(crate) fn adopt(&mut self, session: u64) -> Vec<Remainder> {
        let adopted = self.line.iter_mut().filter_map(|held| {
            let (hold, steps) = (held.hold.id, held.steps.clone()?);
            (!held.has_node() || is_other_start(hold.session, session)).then(|| {
                held.state = State::Adopted;
                Remainder { hold, steps }
            })
        });
        adopted.collect()
    }

    /// Gives the nodes of the replayed holds time to find this leader.
    pub(crate) fn renew_all(&mut self, now: Duration) {
        self.era = self.era.next();
        for held in &mut self.line {
            held.deadline = now + HOLD_TIMEOUT;
        }
        self.grant(&mut Vec::new());
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.deadline
    }

    /// Returns whether a stored transaction has lost its node.
    pub(crate) fn tick(&mut self, now: Duration, replies: &mut Replies) -> bool {
        if self.deadline.is_none_or(|it| it > now) {
            return false;
        }
        let mut has_orphans = false;
        self.line.retain_mut(|held| {
            let has_ended = held.has_node() && held.deadline <= now;
            if has_ended && held.steps.is_some() {
                (held.state, has_orphans) = (State::Orphaned, true);
            }
            if has_ended && held.hold.access == Access::Single && !held.waits() {
                self.era = self.era.next();
            }
            !has_ended || held.steps.is_some()
        });
        self.grant(replies);
        has_orphans
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = Entry> {
        self.line.iter().filter_map(Held::entry)
    }
}
