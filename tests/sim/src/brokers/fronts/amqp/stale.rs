//! A slow worker that acknowledges the messages of a deleted queue when its successor has the same
//! offsets. The account knows nothing of it, so any effect violates `kept`.

use std::sync::Arc;

use quipu_broker::api::{MemberId, Receipt, SettleAction, Settlement, amqp::Queue};

use super::requests;
use crate::{
    brokers::client::{Client, Result},
    trace::note,
};

/// The deliveries of one queue.
pub(super) struct Held {
    queue: Arc<Queue>,
    member: MemberId,
    receipts: Vec<Receipt>,
}

impl Held {
    /// Takes and requeues the messages of a new queue, and then accepts those of the old one.
    pub(super) async fn succeed(
        client: &mut Client,
        name: &str,
        mut old: Option<Self>,
    ) -> Result<Self> {
        let mut member = MemberId::generate(Queue::MEMBER_PREFIX);
        match &mut old {
            // Only the stamp tells the receipts apart.
            Some(old) if client.rng.per_mille(500) => member = old.member.clone(),
            // Only the member does, as for an older client.
            Some(old) => old.receipts.iter_mut().for_each(|it| it.stamp = None),
            None => {}
        }
        let node = client.any_node();
        let taking = client.on(node, |it| requests::take(it, name, &member, 10));
        let (queue, deliveries) = taking.await?;
        let receipts = deliveries.iter().map(|it| it.receipt).collect();
        let new = Self {
            queue,
            member,
            receipts,
        };
        new.settle(client, SettleAction::Requeue).await?;
        if let Some(old) = old {
            let accepted = old.settle(client, SettleAction::Accept).await;
            note!(
                client.cluster.trace,
                "stale receipts {:?} for {name}: {accepted:?}",
                old.receipts
            );
        }
        Ok(new)
    }

    async fn settle(&self, client: &mut Client, action: SettleAction) -> Result<bool> {
        let settlements = self.receipts.iter().map(|it| Settlement {
            receipt: *it,
            action: action.clone(),
        });
        let (settlements, node) = (Vec::from_iter(settlements), client.any_node());
        let settling = client.on(node, |it| {
            requests::settle(it, &self.queue, &self.member, settlements)
        });
        settling.await
    }
}
