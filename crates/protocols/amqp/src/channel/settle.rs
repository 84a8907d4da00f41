//! The deliveries of a channel, from their tags until their outcomes are stored.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use quipu_broker::api::{
    Receipt, SettleAction, Settlement,
    amqp::{LOCK_DURATION, Queue},
};
use tokio::{task::JoinSet, time::Instant};

use super::ack_delay::AckDelay;
use crate::{
    error::{Code, Result},
    link::Link,
    pump::Holder,
};

/// Further settlements of a holder wait, and then share a request.
const MAX_REQUESTS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Accept,
    /// The message becomes a dead letter.
    Reject,
    /// The delivery has failed.
    Retry,
    /// The message returns without a failure.
    Requeue,
    /// One of the previous two, depending on the queue.
    Nack,
}

#[derive(Debug)]
struct Open {
    holder: Arc<Holder>,
    receipt: Receipt,
    delivered_at: Instant,
    locked_at: Instant,
    /// The verdict in the open transaction.
    pending: Option<Verdict>,
}

/// The next request of a holder.
#[derive(Debug)]
struct Request {
    holder: Arc<Holder>,
    settlements: Vec<Settlement>,
    /// The credit of the messages that return. It waits for them, so that they come first again.
    credit: u32,
    /// The time of the round of renewals that it contains.
    renewed_at: Option<Instant>,
}

#[derive(Debug)]
pub(super) struct Deliveries {
    link: Arc<Link>,
    last_tag: u64,
    open: BTreeMap<u64, Open>,
    unsent: Vec<Request>,
    delay: AckDelay,
    /// Each returns whether it has stored its outcomes.
    requests: JoinSet<bool>,
}

impl Deliveries {
    pub(super) fn new(link: &Arc<Link>) -> Self {
        Self {
            link: Arc::clone(link),
            last_tag: 0,
            open: BTreeMap::new(),
            unsent: Vec::new(),
            delay: AckDelay::default(),
            requests: JoinSet::new(),
        }
    }

    pub(super) fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Returns the tag of a new delivery.
    pub(super) fn add(
        &mut self,
        holder: &Arc<Holder>,
        receipt: Receipt,
        no_ack: bool,
        now: Instant,
    ) -> u64 {
        self.last_tag += 1;
        match no_ack {
            true => self.settle(holder, receipt, Verdict::Accept),
            false => drop(self.open.insert(
                self.last_tag,
                Open {
                    holder: Arc::clone(holder),
                    receipt,
                    delivered_at: now,
                    locked_at: now,
                    pending: None,
                },
            )),
        }
        self.last_tag
    }

    fn request_of(&mut self, holder: &Arc<Holder>) -> &mut Request {
        let index = self
            .unsent
            .iter()
            .rposition(|it| Arc::ptr_eq(&it.holder, holder))
            .unwrap_or_else(|| {
                self.unsent.push(Request {
                    holder: Arc::clone(holder),
                    settlements: Vec::new(),
                    credit: 0,
                    renewed_at: None,
                });
                self.unsent.len() - 1
            });
        &mut self.unsent[index]
    }

    pub(super) fn settle(&mut self, holder: &Arc<Holder>, receipt: Receipt, verdict: Verdict) {
        let action = match verdict {
            Verdict::Accept => SettleAction::Accept,
            Verdict::Reject => SettleAction::Reject {
                cause: Queue::REJECTED.to_owned(),
            },
            Verdict::Requeue => SettleAction::Requeue,
            Verdict::Nack if !holder.queue.options.counts_requeues() => SettleAction::Requeue,
            Verdict::Nack | Verdict::Retry => SettleAction::Retry {
                delay: Some(Duration::ZERO),
                cause: String::new(),
            },
        };
        let request = self.request_of(holder);
        request.settlements.push(Settlement { receipt, action });
        match verdict {
            Verdict::Accept | Verdict::Reject => holder.give_credit(1),
            _ => request.credit += 1,
        }
    }

    /// Applies `basic.ack`, `basic.nack` or `basic.reject`. With `multiple`, tag 0 means all.
    pub(super) fn decide(
        &mut self,
        tag: u64,
        multiple: bool,
        verdict: Verdict,
        is_transactional: bool,
    ) -> Result<()> {
        let is_all = multiple && tag == 0;
        if !is_all && self.open.get(&tag).is_none_or(|it| it.pending.is_some()) {
            return Err(Code::PreconditionFailed.error(format!("unknown delivery tag {tag}")));
        }
        let tags = (if multiple { 0 } else { tag })..=(if is_all { u64::MAX } else { tag });
        if is_transactional {
            self.open
                .range_mut(tags)
                .for_each(|(_, it)| it.pending = it.pending.or(Some(verdict)));
            return Ok(());
        }
        while let Some(open) = self
            .open
            .range(tags.clone())
            .next()
            .map(|it| *it.0)
            .and_then(|tag| self.open.remove(&tag))
        {
            self.settle(&open.holder, open.receipt, verdict);
        }
        Ok(())
    }

    pub(super) async fn commit(&mut self) -> Result<()> {
        // Earlier requests, such as renewals, are no part of the transaction.
        self.finish().await;
        for (_, open) in self
            .open
            .extract_if(.., |_, it| it.pending.is_some())
            .collect::<Vec<_>>()
        {
            self.settle(
                &open.holder,
                open.receipt,
                open.pending.unwrap_or(Verdict::Requeue),
            );
        }
        match self.finish().await {
true => Ok(()),
false => Err(Code::PreconditionFailed.error("partial tx completion: the published messages are stored, but a queue has not confirmed the acknowledgements, and can deliver their messages again")),
}
    }

    pub(super) fn roll_back(&mut self) {
        self.open.values_mut().for_each(|it| it.pending = None);
    }

    /// Returns the deliveries that the open transaction has not decided.
    pub(super) async fn return_all(&mut self, verdict: Verdict) {
        let undecided: Vec<_> = self
            .open
            .extract_if(.., |_, it| it.pending.is_none())
            .collect();
        for (_, open) in undecided {
            self.settle(&open.holder, open.receipt, verdict);
        }
        self.finish().await;
    }

    /// Fails if a delivery is open for longer than its timeout.
    /// `pause` is the delay of this check, in which the channel could take no acknowledgement.
    pub(super) fn check_timeouts(&mut self, pause: Duration) -> Result<()> {
        let now = Instant::now();
        for it in self.open.values_mut() {
            it.delivered_at = (it.delivered_at + pause).min(now);
        }
        let exceeds = |it: &Open, queue: &Queue| {
            now - it.delivered_at > it.holder.options.timeout(&queue.options)
        };
        // A policy can have raised the timeout since the consumer has started.
        let is_late = |it: &Open| {
            let queue = &it.holder.queue;
            exceeds(it, queue) && exceeds(it, &self.link.calls().with_present_policy(queue))
        };
        let Some((tag, late)) = self.open.iter().find(|it| is_late(it.1)) else {
            return Ok(());
        };
        let queue = &late.holder.queue;
        let present = self.link.calls().with_present_policy(queue);
        let timeouts = [&queue.options, &present.options].map(|it| late.holder.options.timeout(it));
        let ms = timeouts[0].max(timeouts[1]).as_millis();
        Err(Code::PreconditionFailed.error(format!("delivery acknowledgement {tag} for {queue} timed out, because its timeout is {ms} ms: acknowledge sooner, or raise x-consumer-timeout")))
    }

    /// Restarts the locks that are older than `age`.
    pub(super) fn renew(&mut self, age: Duration) {
        let (now, mut open) = (Instant::now(), std::mem::take(&mut self.open));
        for it in open.values_mut().filter(|it| now - it.locked_at >= age) {
            let request = self.request_of(&it.holder);
            // The renewals for a slow queue must not pile up.
            if *request.renewed_at.get_or_insert(now) != now {
                continue;
            }
            it.locked_at = now;
            let action = SettleAction::Extend(Some(LOCK_DURATION));
            request.settlements.push(Settlement {
                receipt: it.receipt,
                action,
            });
        }
        self.open = open;
    }

    /// Like [`Self::send`], but a few acknowledgements can wait until [`Self::deadline`].
    pub(super) fn send_due(&mut self) {
        let settlements = || self.unsent.iter().flat_map(|it| &it.settlements);
        let count = self.unsent.iter().map(|it| it.settlements.len()).sum();
        let is_accepted = |it: &Settlement| matches!(it.action, SettleAction::Accept);
        if count == 0 || !self.delay.holds(count, self.last_tag) || !settlements().all(is_accepted)
        {
            self.send();
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.delay.deadline()
    }

    /// Starts the requests that may start. The limit is for each holder, so that a queue without a
    /// leader does not delay the others.
    pub(super) fn send(&mut self) {
        self.delay.end();
        for Request {
            holder,
            settlements,
            credit,
            ..
        } in self
            .unsent
            .extract_if(.., |it| it.holder.requests.load(Relaxed) < MAX_REQUESTS)
        {
            let link = Arc::clone(&self.link);
            holder.requests.fetch_add(1, Relaxed);
            self.requests.spawn(async move {
                let is_stored = link
                    .calls()
                    .settle(&holder.queue, &holder.member, settlements)
                    .await;
                holder.give_credit(credit);
                holder.requests.fetch_sub(1, Relaxed);
                is_stored
            });
        }
    }

    /// Returns whether the next request that ends has succeeded. This method is cancel safe.
    pub(super) async fn request_ended(&mut self) -> bool {
        match self.requests.join_next().await {
            Some(Ok(is_stored)) => is_stored,
            Some(Err(_)) => {
                self.link.fail(
                    Code::InternalError
                        .error("a settlement has failed: the broker's log has the cause"),
                );
                false
            }
            None => std::future::pending().await,
        }
    }

    /// Waits for all outcomes, and returns whether they are stored.
    pub(super) async fn finish(&mut self) -> bool {
        let mut is_stored = true;
        self.send();
        while !self.requests.is_empty() {
            is_stored &= self.request_ended().await;
            self.send();
        }
        is_stored
    }
}
