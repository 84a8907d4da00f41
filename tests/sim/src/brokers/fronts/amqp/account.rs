//! Follows each message from its confirm to its acknowledgement, or to the rule that removes it.

use std::collections::BTreeMap;

use quipu_broker::api::{SettleAction, amqp::Delivery};
use quipu_model::Offset;
use tokio::time::Instant;

use super::{requests::number_of, topology::Rules};
use crate::invariants::{Check, Violation, violated};

/// The result of a publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Published {
    Unknown,
    Confirmed,
    /// It is confirmed, and has matched no binding.
    Unroutable,
}

#[derive(Debug)]
pub(super) struct Sent {
    key: &'static str,
    /// The queues that are bound to its exchange.
    heads: Vec<usize>,
    has_expiration: bool,
    pub(super) outcome: Published,
    /// The event that may have removed the message together with its first queue.
    pub(super) ends_with_queue: Option<&'static str>,
    /// By queue. A copy is known from its first delivery on.
    copies: BTreeMap<usize, Seen>,
}

#[derive(Debug)]
struct Seen {
    offset: Offset,
    may_be_accepted: bool,
    may_be_rejected: bool,
    is_rejected: bool,
    settled_at: Option<Instant>,
}

impl Sent {
    pub(super) fn new(key: &'static str, heads: Vec<usize>, has_expiration: bool) -> Self {
        Self {
            key,
            heads,
            has_expiration,
            outcome: Published::Unknown,
            ends_with_queue: None,
            copies: BTreeMap::new(),
        }
    }

    /// Returns whether a queue owes the message to its consumers.
    pub(super) fn waits_in(&self, queue: usize) -> bool {
        match self.copies.get(&queue) {
            Some(seen) => !seen.may_be_accepted && !seen.may_be_rejected,
            None => self.outcome == Published::Confirmed,
        }
    }

    pub(super) fn is_in_doubt(&self, queue: usize) -> bool {
        let seen = self.copies.get(&queue);
        seen.is_some_and(|it| it.may_be_rejected && !it.is_rejected)
    }

    /// Returns whether a rule of a queue can remove the message for this reason.
    fn may_die(&self, queue: usize, rules: &Rules, reason: &str) -> bool {
        match reason {
            "rejected" => self.copies.get(&queue).is_some_and(|it| it.may_be_rejected),
            // A dead letter has no expiration.
            "expired" => {
                rules.ttl_ms.is_some() || self.has_expiration && self.heads.contains(&queue)
            }
            "maxlen" => rules.drops_its_head(),
            "delivery_limit" => rules.delivery_limit.is_some(),
            _ => false,
        }
    }
}

/// The number of copies that have ended in each way.
type Summary = BTreeMap<&'static str, usize>;

#[derive(Debug)]
pub(super) struct Account {
    /// The lasting queues come first. Each later declaration of a name adds a queue.
    pub(super) queues: Vec<Rules>,
    lasting: usize,
    messages: Vec<Sent>,
    /// The first offset that the single active consumer has not processed.
    pub(super) next_in_order: Offset,
}

impl Account {
    pub(super) fn new(queues: Vec<Rules>) -> Self {
        Self {
            lasting: queues.len(),
            queues,
            messages: Vec::new(),
            next_in_order: Offset::ZERO,
        }
    }

    pub(super) fn add_queue(&mut self, rules: Rules) -> usize {
        self.queues.push(rules);
        self.queues.len() - 1
    }

    pub(super) fn add(&mut self, message: Sent) -> usize {
        self.messages.push(message);
        self.messages.len() - 1
    }

    pub(super) fn sent(&mut self, number: usize) -> &mut Sent {
        &mut self.messages[number]
    }

    /// Returns the exchanges of the lasting queues.
    pub(super) fn exchanges(&self) -> Vec<String> {
        let lasting = &self.queues[..self.lasting];
        lasting.iter().map(|it| it.source.clone()).collect()
    }

    /// Returns the lasting queues that receive a key from an exchange.
    pub(super) fn bound_to(&self, exchange: &str, key: &'static str) -> Vec<usize> {
        let is_bound = |it: &Rules| it.source == exchange && it.keys.contains(&key);
        (0..self.lasting)
            .filter(|it| is_bound(&self.queues[*it]))
            .collect()
    }

    /// The check of the single active consumer needs every offset.
    pub(super) fn tolerates_expiration(&self, heads: &[usize]) -> bool {
        heads.iter().all(|it| !self.queues[*it].has_single_consumer)
    }

    fn targets(&self, queue: usize, message: &Sent) -> Vec<usize> {
        let exchange = self.queues[queue].dead_letter_exchange.as_ref();
        exchange.map_or_else(Vec::new, |it| self.bound_to(it, message.key))
    }

    /// Returns the queue whose dead letters can bring a message to a queue.
    fn parent(&self, from: &[usize], queue: usize, message: &Sent) -> Option<usize> {
        from.iter().find_map(|it| {
            let targets = self.targets(*it, message);
            match targets.contains(&queue) {
                true => Some(*it),
                false => self.parent(&targets, queue, message),
            }
        })
    }

    /// Checks that a message may be in a queue.
    fn check_path(&self, queue: usize, delivery: &Delivery) -> Result<(), &'static str> {
        let message = &self.messages[number_of(delivery)];
        if message.heads.contains(&queue) {
            return Ok(());
        }
        // A message without a confirm can reach a later queue with the same name.
        let is_transient = message.heads.iter().any(|it| *it >= self.lasting);
        if is_transient && message.outcome == Published::Unknown {
            return Ok(());
        }
        if queue >= self.lasting {
            return Err("deleted");
        }
        let parent = self.parent(&message.heads, queue, message).ok_or("rule")?;
        let rules = &self.queues[parent];
        let headers = delivery.message.properties.headers();
        let reason = headers.get("x-last-death-reason").ok_or("rule")?;
        let reason = reason.as_text().ok_or("rule")?;
        let is_allowed = message.may_die(parent, rules, reason)
            || reason == "maxlen" && rules.forwards_refused();
        is_allowed.then_some(()).ok_or("rule")
    }

    pub(super) fn delivered(
        &mut self,
        queue: usize,
        delivery: &Delivery,
        asked_at: Instant,
    ) -> Check {
        let (number, offset) = (number_of(delivery), delivery.receipt.offset);
        let (path, rules) = (self.check_path(queue, delivery), &self.queues[queue]);
        let message = &mut self.messages[number];
        let seen = message.copies.entry(queue).or_insert(Seen {
            offset,
            may_be_accepted: false,
            may_be_rejected: false,
            is_rejected: false,
            settled_at: None,
        });
        let invariant = match path {
            Err(invariant) => invariant,
            Ok(()) if seen.offset != offset => "no-duplicates",
            // A volatile queue does not report that a lock has expired.
            Ok(()) if seen.settled_at.is_some_and(|at| at < asked_at) && !rules.is_volatile => {
                "settled"
            }
            Ok(()) => return Ok(()),
        };
        violated(
            invariant,
            format!("queue {queue} delivers {delivery:?}: {rules:?}, {message:?}"),
        )
    }

    fn seen(&mut self, number: usize, queue: usize) -> &mut Seen {
        let seen = self.messages[number].copies.get_mut(&queue);
        seen.expect("a settlement follows a delivery")
    }

    pub(super) fn decided(&mut self, number: usize, queue: usize, action: &SettleAction) {
        let seen = self.seen(number, queue);
        seen.may_be_accepted |= *action == SettleAction::Accept;
        seen.may_be_rejected |= matches!(action, SettleAction::Reject { .. });
    }

    pub(super) fn settled(&mut self, number: usize, queue: usize, action: &SettleAction) {
        let seen = self.seen(number, queue);
        let is_rejected = matches!(action, SettleAction::Reject { .. });
        if is_rejected || *action == SettleAction::Accept {
            seen.is_rejected |= is_rejected;
            seen.settled_at.get_or_insert(Instant::now());
        }
    }

    /// Accounts for the copy in a queue, and for its dead letters. `is_owed` is whether the queue
    /// must have received one.
    fn follow(&self, number: usize, (queue, is_owed): (usize, bool), sums: &mut Summary) -> Check {
        let (message, rules) = (&self.messages[number], &self.queues[queue]);
        let (seen, targets) = (message.copies.get(&queue), self.targets(queue, message));
        // A refused message becomes a dead letter at most once.
        let has_died = seen.is_some_and(|it| it.is_rejected)
            || !rules.forwards_refused()
                && targets.iter().any(|it| message.copies.contains_key(it));
        let reason = ["rejected", "expired", "maxlen", "delivery_limit"]
            .into_iter()
            .find(|it| message.may_die(queue, rules, it));
        let with_queue = message.ends_with_queue.filter(|_| queue >= self.lasting);
        let (end, owes_letters) = match (with_queue, reason) {
            _ if has_died && !targets.is_empty() => ("dead letter", true),
            _ if !is_owed && seen.is_none() => ("not confirmed", false),
            _ if seen.is_some_and(|it| it.may_be_accepted) => ("acknowledged", false),
            (Some(event), _) => (event, false),
            (None, Some(reason)) if targets.is_empty() => (reason, false),
            (None, Some(_)) => ("dead letter", true),
            (None, None) => {
                let detail =
                    format!("queue {queue} lacks message {number}: {rules:?}, {message:?}");
                return violated("kept", detail);
            }
        };
        *sums.entry(end).or_default() += 1;
        targets
            .into_iter()
            .try_for_each(|it| self.follow(number, (it, owes_letters), sums))
    }

    fn sum(&self) -> Result<Summary, Violation> {
        let mut sums = Summary::new();
        for (number, message) in self.messages.iter().enumerate() {
            let is_owed = message.outcome == Published::Confirmed;
            for head in &message.heads {
                self.follow(number, (*head, is_owed), &mut sums)?;
            }
        }
        Ok(sums)
    }

    pub(super) fn summary(&self) -> Summary {
        self.sum().unwrap_or_default()
    }

    pub(super) fn check_kept(&self) -> Check {
        self.sum().map(drop)
    }

    pub(super) fn check_routed(&self) -> Check {
        let is_missed =
            |it: &Sent| it.outcome == Published::Unroutable && it.ends_with_queue.is_none();
        match self.messages.iter().position(is_missed) {
            None => Ok(()),
            Some(number) => violated(
                "routed",
                format!("message {number} is {:?}", self.messages[number]),
            ),
        }
    }

    pub(super) fn confirmed(&self) -> usize {
        let is_confirmed = |it: &&Sent| it.outcome == Published::Confirmed;
        self.messages.iter().filter(is_confirmed).count()
    }
}
