//! A queue with a limit in bytes, whose sum must outlast all changes of its leader.

use quipu_broker::{
    Outcome,
    api::{
        MemberId, QueueName, SettleAction, Settlement,
        amqp::{Message, Queue},
    },
};

use super::{account::Published, requests, topology::Rules};
use crate::{
    brokers::{
        client::{Client, Result, error},
        fronts::{Ending, insist},
    },
    invariants::{Check, violated},
    trace::note,
};

/// A batch of these fits into the simulated write-ahead log. A leader stores its sums only for a
/// backlog of about 20 MiB.
const LARGE_BODY_BYTES: u64 = 400 << 10;
const SMALL_BODY_BYTES: u64 = 1000;

/// A number of messages, with the size of their bodies.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    messages: u64,
    bytes: u64,
}

pub(super) struct Bounded {
    rules: Rules,
    max_bytes: u64,
}

impl Bounded {
    /// Publishes faster than it consumes. Priorities and returned messages leave gaps.
    pub(super) async fn collect(mut client: Client, ending: Ending) -> Self {
        let max_body = *client
            .rng
            .pick(&[SMALL_BODY_BYTES, SMALL_BODY_BYTES, LARGE_BODY_BYTES]);
        let max_bytes = max_body * client.rng.within(60..70);
        let rules = Rules {
            max_bytes: Some(max_bytes),
            overflow: *client.rng.pick(&[None, Some("reject-publish")]),
            max_priority: Some(1),
            ..Rules::plain("bounded".to_owned(), "bounded".to_owned())
        };
        note!(client.cluster.trace, "{rules:?}");
        insist(&mut client, &rules.name, |it| requests::declare(it, &rules)).await;
        let bounded = Self { rules, max_bytes };
        while !ending.has_begun() {
            let sizes = [(); 5].map(|()| client.rng.within(0..max_body));
            let published = bounded.publish(&mut client, &sizes).await;
            note!(
                client.cluster.trace,
                "publish {sizes:?} bytes: {published:?}"
            );
            if client.rng.per_mille(300) {
                let action = client
                    .rng
                    .pick(&[SettleAction::Accept, SettleAction::Requeue])
                    .clone();
                let consumed = bounded.consume(&mut client, action).await;
                note!(client.cluster.trace, "consume from bounded: {consumed:?}");
            }
            client.pause(0..800).await;
        }
        bounded
    }

    /// Returns whether all messages are confirmed.
    async fn publish(&self, client: &mut Client, sizes: &[u64]) -> Result<bool> {
        let address = (&*self.rules.source, self.rules.keys[0]);
        let messages = sizes.iter().map(|size| Message {
            body: vec![0; *size as usize].into(),
            ..requests::message(address, 0, None, client.rng.within(0..2) as u8)
        });
        let (messages, node) = (messages.collect(), client.any_node());
        let outcomes = client
            .on(node, |it| requests::publish(it, messages))
            .await?;
        Ok(outcomes.iter().all(|it| *it == Published::Confirmed))
    }

    async fn consume(&self, client: &mut Client, action: SettleAction) -> Result<Load> {
        let (node, member) = (client.any_node(), MemberId::generate(Queue::MEMBER_PREFIX));
        let taking = client.on(node, |it| requests::take(it, &self.rules.name, &member, 4));
        let (queue, deliveries) = taking.await?;
        let settlements = deliveries.iter().map(|it| Settlement {
            receipt: it.receipt,
            action: action.clone(),
        });
        let settlements = settlements.collect();
        if !client
            .on(node, |it| {
                requests::settle(it, &queue, &member, settlements)
            })
            .await?
        {
            return Err(error(Outcome::Indefinite, "a settlement is not stored"));
        }
        Ok(Load {
            messages: deliveries.len() as u64,
            bytes: deliveries
                .iter()
                .map(|it| it.message.body.len() as u64)
                .sum(),
        })
    }

    /// Returns the waiting messages as the leader reports them, once no lock is left.
    async fn measure(&self, client: &mut Client) -> Result<Load> {
        let (node, queue) = (client.any_node(), QueueName::new(&self.rules.name, "")?);
        let length = client.session(node)?.queues().queue_length(&queue).await?;
        if length.locked > 0 {
            return Err(error(Outcome::Definite, format!("locks stay: {length:?}")));
        }
        Ok(Load {
            messages: length.waiting,
            bytes: length.waiting_bytes,
        })
    }

    /// Reaches the limit exactly. That ends only if the queue keeps each message that fits.
    async fn fill(&self, client: &mut Client) -> Result<()> {
        let room = self
            .max_bytes
            .saturating_sub(self.measure(client).await?.bytes);
        if room == 0 {
            return Ok(());
        }
        self.publish(client, &[room.min(LARGE_BODY_BYTES)]).await?;
        Err(error(
            Outcome::Definite,
            format!("{room} bytes of the limit stay unused"),
        ))
    }

    /// Returns the size of the bodies as the leader reports it, and as they arrive.
    async fn drain(&self, client: &mut Client) -> Result<[u64; 2]> {
        let (reported, mut taken) = (self.measure(client).await?, Load::default());
        while let load @ Load { messages: 1.., .. } =
            self.consume(client, SettleAction::Accept).await?
        {
            taken.messages += load.messages;
            taken.bytes += load.bytes;
        }
        // A publish without a confirm can arrive this late.
        if taken.messages != reported.messages {
            return Err(error(
                Outcome::Definite,
                format!("{taken:?} of {reported:?} arrive"),
            ));
        }
        Ok([reported.bytes, taken.bytes])
    }

    pub(super) async fn check(self, client: &mut Client) -> Check {
        client
            .until("bytes", async |it| self.fill(it).await)
            .await?;
        let is_taken = client
            .until("bytes", async |it| self.publish(it, &[1]).await)
            .await?;
        let [reported, taken] = client
            .until("bytes", async |it| self.drain(it).await)
            .await?;
        let (rules, drops) = (&self.rules, self.rules.drops_its_head());
        let detail = format!(
            "{taken} bytes wait, the leader reports {reported}, and a byte beyond the limit is taken: {is_taken}: {rules:?}"
        );
        note!(client.cluster.trace, "{detail}");
        // Returned messages can exceed a limit that only refuses.
        if reported != taken
            || if drops {
                taken > self.max_bytes
            } else {
                is_taken
            }
        {
            return violated("bytes", detail);
        }
        Ok(())
    }
}
