//! The rivals for a queue with a single active consumer.

use std::{sync::Arc, time::Duration};

use quipu_broker::api::{
    MemberId, Session, SettleAction, Settlement,
    amqp::{Delivery, NewConsumer, Queue, Receiver},
};
use tokio::time::{Instant, sleep};

use super::{Work, requests};
use crate::{
    brokers::client::{Client, Result},
    invariants::{Check, violated},
    trace::note,
};

impl Work {
    pub(super) async fn consume_alone(self, mut client: Client, index: usize) {
        let network = client.cluster.network.clone();
        loop {
            client.pause(100..2000).await;
            let node = client.any_node();
            let (boot, Ok(session)) = (network.boot(node), client.session(node)) else {
                continue;
            };
            let stopped = async {
                while network.boot(node) == boot {
                    sleep(Duration::from_millis(50)).await;
                }
            };
            let end = tokio::select! {
                biased;
                () = stopped => Ok("its node has stopped"),
                end = self.connect(&mut client, Arc::new(session), index) => end,
            };
            note!(
                client.cluster.trace,
                "single consumer on node {node}: {end:?}"
            );
        }
    }

    /// Consumes on one connection, and returns the reason for its end.
    async fn connect(
        &self,
        client: &mut Client,
        session: Arc<Session>,
        index: usize,
    ) -> Result<&'static str> {
        let name = self.account.lock().queues[index].name.clone();
        let calls = requests::open(&session).await?;
        let queue = calls.find_queue(&name, requests::CONNECTION, false).await?;
        let member = MemberId::generate(Queue::MEMBER_PREFIX);
        let mut receiver = Receiver::new(&session, &queue, &member)?;
        receiver.keep_order(&member);
        let registering = calls.register(Arc::clone(&queue), NewConsumer::default());
        let registration = registering.await?;
        let consuming = async {
            registration.activated().await;
            note!(client.cluster.trace, "single consumer {member:?} is active");
            loop {
                client.pause(10..300).await;
                receiver.ready().await;
                let (count, asked_at) = (client.rng.within(1..30) as u32, Instant::now());
                // A channel also continues after an outage.
                let Ok(taken) = receiver.take(count).await else {
                    continue;
                };
                if taken.messages.is_empty() {
                    continue;
                }
                if !self.ending.has_begun() && client.rng.per_mille(10) {
                    return "it has vanished with its messages";
                }
                let mut settlements = Vec::new();
                for delivery in &taken.messages {
                    let processed = self.process(index, delivery, asked_at);
                    client.cluster.invariants.note(processed);
                    settlements.push(Settlement {
                        receipt: delivery.receipt,
                        action: SettleAction::Accept,
                    });
                }
                calls.settle(&queue, &member, settlements).await;
            }
        };
        Ok(tokio::select! {
            biased;
            _ = registration.ended() => "the cluster has ended it",
            end = consuming => end,
        })
    }

    fn process(&self, index: usize, delivery: &Delivery, asked_at: Instant) -> Check {
        let mut account = self.account.lock();
        account.delivered(index, delivery, asked_at)?;
        account.decided(requests::number_of(delivery), index, &SettleAction::Accept);
        let (offset, next) = (delivery.receipt.offset, account.next_in_order);
        if offset > next {
            return violated("ordered", format!("offset {offset} overtakes {next}"));
        }
        account.next_in_order = next.max(offset.plus(1));
        Ok(())
    }
}
