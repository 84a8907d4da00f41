//! The invariants of queues:
//!
//! - `kept`: each message is accepted or becomes a dead letter.
//! - `held`: a message is not delivered while it is locked.
//! - `settled`: an accepted or rejected message is not delivered again.
//! - `counted`: deliveries have consecutive numbers, and no failure is forgotten.
//! - `keyed`: a message is delivered only after the previous message with its key is finished.
//! - `due`: a message is delivered only after a leader's clock has shown its time. If a leader
//!   without a confirmed time has begun the delay of a retry, the whole delay must really pass.
//! - `unique`: a message that repeats a recent id is not delivered, at any backlog.
//! - `urgent`: no scanned message waits behind one with a lower priority, at any backlog.
//! - `dead`: each dead letter is stored once, with its cause and its number of failures.
//! - `bounded`: the state stays within its memory, and snapshots shorten its log.
//! - `independent`: a message that is never settled stops no other. The load checks this.

use std::collections::BTreeMap;

use quipu_coordinator::{
    Now,
    group::GroupId,
    queue::{OffsetRange, QueueCoordinator, SettleAction},
};
use quipu_model::{Offset, TimestampMs};
use tokio::time::Instant;

use super::{Check, violated};
use crate::queues::{
    MAX_FAILURES,
    history::{Event, EventKind, History, Letter, Queue},
};

/// The limit only stops new messages. The last scan, locks and retries may exceed it by this much.
const MAX_EXCESS_BYTES: usize = 48 << 10;
/// A queue must keep its dead letters even at the limit.
const DEAD_LETTER_BYTES: usize = 1024;

pub(crate) fn check_memory(queues: &QueueCoordinator, limit: usize) -> Check {
    let dead: usize = queues.groups().map(|(_, view)| view.dead as usize).sum();
    let used = queues.memory_bytes();
    if used > limit + MAX_EXCESS_BYTES + dead * DEAD_LETTER_BYTES {
        return violated("bounded", format!("the queues use {used} of {limit} bytes"));
    }
    Ok(())
}

/// Checks the messages that a member has just received as the first.
pub(crate) fn check_priorities(
    (queues, now, group): (&QueueCoordinator, Now, &GroupId),
    history: &History,
    received: impl Iterator<Item = Offset>,
) -> Check {
    let message = |offset: Offset| history.messages[offset.get() as usize];
    let Some(lowest) = received.min_by_key(|it| message(*it).priority) else {
        return Ok(());
    };
    let next = queues.describe(group).map_or(Offset::ZERO, |it| it.next);
    let scanned = queues.undelivered(group, OffsetRange::new(Offset::ZERO, next), usize::MAX);
    let pending = queues
        .pending(now, group, Offset::ZERO, usize::MAX)
        .unwrap_or_default();
    let mut offsets = scanned.into_iter().flatten().flat_map(OffsetRange::offsets);
    let overtaken = offsets.find(|it| {
        message(*it).priority > message(lowest).priority
            && queues.is_due(now, group, *it)
            && pending.iter().all(|run| !run.range.contains(*it))
    });
    overtaken.map_or(Ok(()), |it| {
        violated("urgent", format!("{lowest} has overtaken {it}"))
    })
}

/// Checks the history of queues that have finished all messages.
pub(crate) fn check(history: &History, letters: &[Letter]) -> Check {
    for queue in Queue::ALL {
        let states = history.messages.iter().map(|message| State {
            due: message
                .deliver_at
                .filter(|_| queue != Queue::Plain)
                .map(|at| Due::Shown(at, message.earlier_times)),
            ..State::default()
        });
        let mut states: Vec<_> = states.collect();
        let events = history.events.iter().enumerate();
        for (index, event) in events.filter(|(_, event)| event.queue == queue) {
            let state = &mut states[event.offset.get() as usize];
            if let Some(invariant) = state.violated_by(event, &history.times) {
                return violated(invariant, format!("{event:?} follows {state:?}"));
            }
            state.apply(index, event);
        }
        for letter in letters.iter().filter(|letter| letter.queue == queue) {
            states[letter.offset.get() as usize].letters.push(letter);
        }
        for (offset, state) in states.iter().enumerate() {
            let first = history.messages[offset]
                .id
                .filter(|_| queue != Queue::Plain);
            let invariant = match first.is_some_and(|it| it.get() < offset as u64) {
                true => state.first_delivery.map(|_| "unique"),
                false => state.violated_at_end(),
            };
            if let Some(invariant) = invariant {
                return violated(invariant, format!("{queue:?} {offset} ends as {state:?}"));
            }
        }
        if queue == Queue::Ordered {
            check_keys(history, &states)?;
        }
    }
    Ok(())
}

fn check_keys(history: &History, states: &[State<'_>]) -> Check {
    let mut previous = BTreeMap::new();
    for (offset, (message, state)) in history.messages.iter().zip(states).enumerate() {
        // The position of a scheduled message depends on the time of its scan.
        let Some(first) = state
            .first_delivery
            .filter(|_| message.deliver_at.is_none())
        else {
            continue;
        };
        let accept = state.first_accept.filter(|_| state.letters.is_empty());
        let unfinished_until = state.last_unfinished.max(accept.unwrap_or_default());
        if let Some((earlier, until)) = previous.insert(message.key, (offset, unfinished_until))
            && first < until
        {
            return violated(
                "keyed",
                format!("{offset} was delivered before {earlier} was finished"),
            );
        }
    }
    Ok(())
}

/// The earliest time of the next delivery of a message.
#[derive(Clone, Copy, Debug)]
enum Due {
    /// A time of day, and the first of [`History::times`] that counts.
    Shown(TimestampMs, usize),
    /// The end of a delay that began without a confirmed time. The time of day of its beginning can
    /// be a year ahead, so no clock needs to show its end.
    Elapsed(Instant),
}

/// The known state of a message in one queue. Events are identified by their index.
#[derive(Debug, Default)]
struct State<'a> {
    /// The number of the last confirmed delivery.
    delivery: u16,
    /// The number of unconfirmed deliveries since then.
    unconfirmed: u16,
    min_failures: u16,
    locked_until: Option<Instant>,
    due: Option<Due>,
    is_settled: bool,
    /// A later accept also succeeds for a message that has become a dead letter.
    is_accepted_in_time: bool,
    /// The causes and numbers of failures with which members may have rejected the message.
    rejections: Vec<(&'a str, u16)>,
    /// The cause of a confirmed event that made the message a dead letter.
    cause: Option<&'a str>,
    first_delivery: Option<usize>,
    first_accept: Option<usize>,
    /// The last event that proves that the message was unfinished.
    last_unfinished: usize,
    letters: Vec<&'a Letter>,
}

impl<'a> State<'a> {
    fn is_locked(&self, at: Instant) -> bool {
        self.locked_until.is_some_and(|until| at < until)
    }

    fn violated_by(&self, event: &Event, times: &[TimestampMs]) -> Option<&'static str> {
        let (EventKind::Delivered { failures, .. }, true) = (&event.kind, event.is_confirmed)
        else {
            return None;
        };
        let is_counted = (self.delivery + 1..=self.delivery + 1 + self.unconfirmed)
            .contains(&event.delivery)
            && (self.min_failures..event.delivery.min(MAX_FAILURES)).contains(failures);
        let is_due = self.due.is_none_or(|due| match due {
            // A message stays due if the clock is set back or the next leader's clock is behind.
            Due::Shown(due, first) => times[first..event.earlier_times]
                .iter()
                .rev()
                .any(|time| *time >= due),
            Due::Elapsed(due) => event.at >= due,
        });
        let checks = [
            ("settled", !self.is_settled),
            ("counted", is_counted),
            ("held", !self.is_locked(event.at)),
            ("due", is_due),
        ];
        checks
            .into_iter()
            .find_map(|(name, holds)| (!holds).then_some(name))
    }

    fn apply(&mut self, index: usize, event: &'a Event) {
        match &event.kind {
            EventKind::Delivered { .. } if !event.is_confirmed => self.unconfirmed += 1,
            EventKind::Delivered { failures, lock } => {
                (self.delivery, self.unconfirmed) = (event.delivery, 0);
                (self.min_failures, self.due) = (*failures, None);
                self.locked_until = Some(event.at + *lock);
                self.first_delivery.get_or_insert(index);
            }
            EventKind::Settled(SettleAction::Accept) => {
                self.first_accept.get_or_insert(index);
                self.is_settled |= event.is_confirmed;
                self.is_accepted_in_time |= event.is_confirmed && self.is_locked(event.at);
                return;
            }
            EventKind::Settled(SettleAction::Extend(lock)) if event.is_confirmed => {
                self.locked_until = lock.map(|lock| event.at + lock);
            }
            EventKind::Settled(SettleAction::Extend(_)) => {}
            EventKind::Settled(action) => self.release(event, action),
        }
        if event.is_confirmed {
            self.last_unfinished = index;
        }
    }

    fn release(&mut self, event: &Event, action: &'a SettleAction) {
        self.locked_until = None;
        match action {
            SettleAction::Reject { cause } => {
                self.rejections.push((cause, self.min_failures + 1));
                if event.is_confirmed {
                    (self.is_settled, self.cause) = (true, Some(cause.as_str()));
                }
            }
            SettleAction::Retry { delay, cause } if event.is_confirmed => {
                self.min_failures += 1;
                self.due = delay.map(|delay| match event.is_wall_confirmed {
                    true => Due::Shown(event.wall.plus(delay), event.earlier_times),
                    false => Due::Elapsed(event.at + delay),
                });
                self.cause = (self.min_failures == MAX_FAILURES).then_some(cause);
            }
            _ => {}
        }
    }

    fn violated_at_end(&self) -> Option<&'static str> {
        match self.letters[..] {
            [] if self.cause.is_none() => self.first_accept.is_none().then_some("kept"),
            [letter] => {
                let has_failed = letter.failures == MAX_FAILURES
                    || self
                        .rejections
                        .contains(&(letter.cause.as_str(), letter.failures));
                let has_cause = self.cause.is_none_or(|cause| cause == letter.cause);
                (self.is_accepted_in_time || !has_failed || !has_cause).then_some("dead")
            }
            _ => Some("dead"),
        }
    }
}
