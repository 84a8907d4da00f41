//! The holds of transactions on streams, with the steps that those transactions still owe.
//!
//! A transaction gets all its streams at once, in the order of arrival, so no two wait for each
//! other. A hold enters the log only with the first step of its transaction.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use quipu_coordinator::RequestId;

use crate::{
    hold::{Access, Hold, HoldId, Remainder},
    outcomes::is_other_start,
    record::Entry,
};

/// The silence of a node after which its transaction loses its hold, or is completed for it.
pub const HOLD_TIMEOUT: Duration = Duration::from_secs(3);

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
}

impl Held {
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
}

impl Holds {
    fn find(&mut self, id: HoldId) -> Option<&mut Held> {
        self.line.iter_mut().find(|it| it.hold.id == id)
    }

    /// Grants each hold that no earlier one excludes.
    fn grant(&mut self, replies: &mut Replies) {
        let mut taken = BTreeMap::new();
        for held in &mut self.line {
            // Further transactions would only pile up behind a stream that takes no step.
            let access = match held.has_node() {
                true => held.hold.access,
                false => Access::Exclusive,
            };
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

    fn join(&mut self, mut hold: Hold, state: State, now: Duration) {
        hold.streams.sort_unstable();
        hold.streams.dedup();
        self.line.push(Held {
            hold,
            state,
            deadline: now + HOLD_TIMEOUT,
            steps: None,
        });
    }

    /// Joins the line, or keeps the place in it. Returns whether the hold is granted.
    pub(crate) fn acquire(&mut self, hold: Hold, now: Duration, replies: &mut Replies) -> bool {
        let id = hold.id;
        if self.find(id).is_none() {
            self.join(hold, State::Waiting(None), now);
            self.grant(replies);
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
            self.join(hold.clone(), State::Granted, Duration::ZERO);
        }
        if let Some(held) = self.find(hold.id) {
            held.steps = Some(steps);
        }
    }

    pub(crate) fn is_adopted(&mut self, id: HoldId) -> bool {
        self.find(id).is_some_and(|it| it.state == State::Adopted)
    }

    /// Ends a hold. Returns whether it was stored, or `None` if there is none.
    pub(crate) fn end(&mut self, id: HoldId, replies: &mut Replies) -> Option<bool> {
        let at = self.line.iter().position(|it| it.hold.id == id)?;
        let held = self.line.remove(at);
        self.grant(replies);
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
            !has_ended || held.steps.is_some()
        });
        self.grant(replies);
        has_orphans
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = Entry> {
        self.line.iter().filter_map(Held::entry)
    }
}
