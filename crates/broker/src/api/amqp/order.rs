//! Keeps the order for a single active consumer if the reply to a request for messages is lost.
//!
//! The messages of that reply are *strays*: the consumer holds their locks, but has never seen
//! them. Later messages would overtake them until those locks expire.

use quipu_coordinator::{
    group::MemberId,
    queue::{PendingState, Receipt, SettleAction, Settlement},
};
use quipu_exchanges::{ExchangeError, Queue, Refusal};
use quipu_model::{Offset, PartitionId};
use quipu_queues::QueueMessage;

use super::AmqpCalls;

#[derive(Debug)]
pub(super) struct Order {
    member: MemberId,
    /// The consumer has received no message from this offset on.
    next: Offset,
    may_have_strays: bool,
}

impl Order {
    pub(super) fn new(member: MemberId) -> Self {
        Self {
            member,
            next: Offset::ZERO,
            may_have_strays: false,
        }
    }

    /// Returns the locks of the member on messages that the consumer has not received.
    async fn unreceived(
        &self,
        calls: AmqpCalls<'_>,
        queue: &Queue,
    ) -> Result<Vec<Receipt>, ExchangeError> {
        let (queues, partition) = (&calls.session.unrestricted().queues, PartitionId::new(0));
        let pending = queues
            .list_pending(&queue.resource, partition, self.next)
            .await;
        let held = pending.map_err(|it| queue.explain(it))?.into_iter().filter(
            |it| matches!(&it.state, PendingState::Locked(member, _) if *member == self.member),
        );
        let receipts = held.flat_map(|run| {
            let delivery = run.deliveries;
            run.range.offsets().map(move |offset| Receipt {
                partition,
                offset,
                delivery,
                stamp: None,
            })
        });
        Ok(receipts.collect())
    }

    /// Must precede each request for messages.
    pub(super) async fn return_strays(
        &mut self,
        calls: AmqpCalls<'_>,
        queue: &Queue,
    ) -> Result<(), ExchangeError> {
        if !self.may_have_strays {
            return Ok(());
        }
        let strays = self.unreceived(calls, queue).await?.into_iter();
        let returns = strays.map(|receipt| Settlement {
            receipt,
            action: SettleAction::Requeue,
        });
        if !calls.settle(queue, &self.member, returns.collect()).await {
            return Err(
                Refusal::Unavailable.error(format!("{queue} does not answer: retry shortly"))
            );
        }
        self.may_have_strays = false;
        Ok(())
    }

    /// Removes the messages that would overtake strays. They become strays too.
    pub(super) async fn admit(
        &mut self,
        calls: AmqpCalls<'_>,
        queue: &Queue,
        messages: &mut Vec<QueueMessage>,
    ) {
        // The queue of another protocol can have more partitions, and has no order then.
        let (next, first) = (self.next, PartitionId::new(0));
        let is_new = |it: &QueueMessage| it.receipt.partition == first && it.receipt.offset >= next;
        let new = || messages.iter().filter(|it| is_new(it));
        let (count, Some(last)) = (new().count(), new().map(|it| it.receipt.offset).max()) else {
            return;
        };
        if last.since(next) >= count as u64 {
            let held = self.unreceived(calls, queue).await;
            self.may_have_strays = !held.is_ok_and(|it| it.len() <= count);
        }
        match self.may_have_strays {
            true => messages.retain(|it| !is_new(it)),
            false => self.next = last.plus(1),
        }
    }
}
