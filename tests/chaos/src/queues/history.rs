//! Checks the deliveries of a queue.
//!
//! A client does not know when the broker has locked a message, and it misses deliveries whose
//! responses are lost. Each check therefore assumes the earliest possible time. All times are
//! milliseconds since the Unix epoch.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};

use quipu_proto::v1::SettleAction::{self, Accept, Reject, Requeue, Retry};

/// The duration of locks. It exceeds a failover, so that a new leader inherits locks.
pub(super) const LOCK_MS: i64 = 4000;
pub(super) const RETRY_DELAY_MS: i64 = 300;
pub(super) const MAX_FAILURES: u32 = 3;

/// A partition and an offset.
pub(super) type Position = (u32, u64);
pub(super) type Violation = (Kind, String);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A message was neither accepted nor became a dead letter, or a schedule was not published.
    Lost,
    /// A delivery differs from the topic or exceeds the credit, or a record has no schedule.
    Unexpected,
    LockedTwice,
    /// A message was delivered after it was accepted or rejected.
    Returned,
    /// The numbers of a message's deliveries do not increase.
    Miscounted,
    /// A message was delivered before the previous message with its key was finished.
    Reordered,
    Early,
    /// A dead letter or a scheduled record was stored more than once.
    Duplicated,
    /// A message became a dead letter although it was accepted or had attempts left.
    WronglyDead,
}

/// A record of the queue's topic.
#[derive(Clone, Debug, Default)]
pub(super) struct Message {
    /// The key, if the queue is ordered.
    pub(super) key: Option<Vec<u8>>,
    pub(super) value: Vec<u8>,
    pub(super) produced_at: i64,
    pub(super) deliver_at: Option<i64>,
    /// The number of failures in each dead letter of the message.
    pub(super) dead_letters: Vec<u32>,
}

#[derive(Clone, Debug)]
pub(super) struct Delivery {
    pub(super) position: Position,
    pub(super) number: u32,
    pub(super) value: Vec<u8>,
    /// The time at which the member granted the credit. `None` if it had no credit.
    pub(super) requested_at: Option<i64>,
    pub(super) received_at: i64,
    /// The settlement that the member sends after `received_at`.
    pub(super) action: Option<SettleAction>,
    /// The time at which the member learned that the settlement has succeeded.
    pub(super) confirmed_at: Option<i64>,
}

#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) deliveries: Vec<Delivery>,
}

impl History {
    /// Checks the history of an empty queue against all messages of its topic.
    pub(super) fn check(&self, messages: &BTreeMap<Position, Message>) -> Vec<Violation> {
        let mut by_position = BTreeMap::<_, Vec<_>>::new();
        for delivery in &self.deliveries {
            by_position
                .entry(delivery.position)
                .or_default()
                .push(delivery);
        }
        let (mut violations, mut key_free_at) = (Vec::new(), HashMap::new());
        for (position, message) in messages {
            let mut deliveries = by_position.remove(position).unwrap_or_default();
            deliveries.sort_by_key(|delivery| delivery.number);
            let checked = check_message(message, &deliveries).and_then(|finished_at| {
                // A message with a delivery time joins the order at an unknown position.
                let key = message
                    .key
                    .as_ref()
                    .filter(|_| message.deliver_at.is_none());
                let free_at = key.and_then(|key| key_free_at.insert(key, finished_at));
                require(
                    deliveries.iter().all(|it| Some(it.received_at) >= free_at),
                    Kind::Reordered,
                )
            });
            if let Err(kind) = checked {
                violations.push((kind, format!("{position:?}, {message:?}, {deliveries:?}")));
            }
        }
        violations.extend(
            by_position
                .values()
                .map(|it| (Kind::Unexpected, format!("{it:?}"))),
        );
        violations
    }
}

pub(super) fn require(holds: bool, violation: Kind) -> Result<(), Kind> {
    holds.then_some(()).ok_or(violation)
}

/// Returns the earliest time at which the message may have been finished.
fn check_message(message: &Message, deliveries: &[&Delivery]) -> Result<i64, Kind> {
    let mut due_at = message.deliver_at.unwrap_or(message.produced_at);
    let (mut unlocked_at, mut is_settled) = (message.produced_at, false);
    let mut previous: Option<&Delivery> = None;
    for &delivery in deliveries {
        let Delivery {
            number,
            received_at,
            action,
            confirmed_at,
            ..
        } = *delivery;
        let requested_at = delivery.requested_at.ok_or(Kind::Unexpected)?;
        require(delivery.value == message.value, Kind::Unexpected)?;
        let follows = |it: &Delivery| it.number < number && it.requested_at <= Some(received_at);
        require(previous.is_none_or(follows), Kind::Miscounted)?;
        let accepted_at = previous
            .filter(|it| it.action == Some(Accept))
            .and_then(|it| it.confirmed_at);
        require(
            !is_settled && accepted_at.is_none_or(|at| at >= requested_at),
            Kind::Returned,
        )?;
        require(received_at >= unlocked_at, Kind::LockedTwice)?;
        require(received_at >= due_at, Kind::Early)?;
        unlocked_at = unlocked_at.max(due_at).max(requested_at) + LOCK_MS;
        match (action, confirmed_at) {
            // After the lock, an accept also succeeds if another delivery has finished the message.
            (Some(Accept), Some(at)) => is_settled = at < unlocked_at,
            (Some(Reject), Some(_)) => is_settled = true,
            (Some(Retry), Some(_)) => due_at = received_at + RETRY_DELAY_MS,
            _ => {}
        }
        if matches!(action, Some(Retry | Requeue | Reject)) {
            unlocked_at = unlocked_at.min(received_at);
        }
        previous = Some(delivery);
    }
    let action = previous.and_then(|last| last.action);
    match message.dead_letters[..] {
        [] => previous
            .filter(|_| action == Some(Accept))
            .map(|last| last.received_at)
            .ok_or(Kind::Lost),
        [failures] => {
            let may_be_dead = action == Some(Reject) || !is_settled && failures == MAX_FAILURES;
            require(may_be_dead, Kind::WronglyDead).map(|()| unlocked_at)
        }
        _ => Err(Kind::Duplicated),
    }
}
