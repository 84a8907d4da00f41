//! A leader returns from a pause of its network, and gets a deletion and a redrive before it learns
//! of its successor. In its outdated state, neither needs a write.

use std::collections::BTreeSet;

use quipu_broker::{
    Outcome,
    api::{
        Letter, MemberId, QueueMember, QueueMessage, QueueName, Session, SettleAction, Settlement,
    },
};
use quipu_model::{NodeId, PartitionId};
use serde_json::json;
use tokio::time::sleep;

use super::endpoints::{Endpoints, Message};
use crate::{
    brokers::{
        POLL_INTERVAL,
        client::{Client, Result, error, number},
        fronts::in_time,
    },
    invariants::{Check, violated},
    trace::note,
};

const PARTITION: PartitionId = PartitionId::new(0);
const VISIBILITY_SECONDS: u64 = 3600;
/// The leader is outdated for only a few milliseconds, so not each round meets it then.
const ROUNDS: usize = 4;
const FINAL_READS: usize = 3;

struct Round<'a> {
    endpoints: &'a Endpoints,
    queue: String,
    member: MemberId,
}

pub(super) async fn check(client: &mut Client, endpoints: &Endpoints) -> Check {
    for number in 0..ROUNDS {
        let round = Round {
            endpoints,
            queue: format!("deposed-{number}"),
            member: MemberId::generate("simulator"),
        };
        let running = async {
            match round.run(client).await {
                Ok(check) => client.cluster.invariants.note(check),
                Err(error) => note!(client.cluster.trace, "{}: {error}", round.queue),
            }
        };
        in_time("the change of a queue's leader", running).await?;
    }
    Ok(())
}

impl Round<'_> {
    /// After an error, the round promises nothing.
    async fn run(&self, client: &mut Client) -> Result<Check> {
        let attributes = json!({"VisibilityTimeout": VISIBILITY_SECONDS.to_string()});
        self.endpoints.create(client, &self.queue, attributes).await;
        let node = client.any_node();
        self.send(client, node, 1).await?;
        let first = client.on(node, |it| self.take(it)).await?;
        let leader = client.leader(&self.queue, PARTITION).await?;
        client.cluster.network.stall(leader);
        let second = self.go_on_without(client, leader, &first).await;
        client.cluster.network.resume(leader);
        let second = second?;
        sleep(client.rng.millis(0..4)).await;
        let params = json!({"QueueUrl": self.queue, "ReceiptHandle": second.handle});
        let letters = [Letter {
            origin_timestamp: first.record.timestamp,
            record: first.record.clone(),
        }];
        let (deleted, redriven) = tokio::join!(
            (self.endpoints).call_on(client, leader, "DeleteMessage", &params),
            client.on(leader, async |it: Session| {
                let queue = self.name()?;
                it.queues().redrive(&queue, PARTITION, &letters).await
            }),
        );
        let delivered = self.read_all(client, &second).await;
        let is_lost = number(&first.record).is_none_or(|it| !delivered.contains(&it));
        Ok(if redriven.is_ok_and(|it| it == [true]) && is_lost {
            violated("kept", format!("{} has lost a redrive", self.queue))
        } else if deleted.is_ok() && delivered.contains(&second.number) {
            violated("once", format!("{} has lost a deletion", self.queue))
        } else {
            Ok(())
        })
    }

    fn name(&self) -> Result<QueueName> {
        QueueName::new(&self.queue, &self.queue)
    }

    async fn send(&self, client: &Client, node: NodeId, number: usize) -> Result<()> {
        let params = json!({"QueueUrl": self.queue, "MessageBody": number.to_string()});
        let sending = self.endpoints.call_on(client, node, "SendMessage", &params);
        sending.await.map(drop)
    }

    async fn take(&self, session: Session) -> Result<QueueMessage> {
        let mut receiver = session.queues().queue_receiver(QueueMember {
            queue: self.name()?,
            id: self.member.clone(),
            lock_duration: None,
            batch_keys: false,
        })?;
        let taken = receiver.take(1).await?.unless_damaged()?.messages.pop();
        taken.ok_or_else(|| error(Outcome::Definite, "no message"))
    }

    /// Finishes the first message on the next leader, and returns a second one that it has locked.
    async fn go_on_without(
        &self,
        client: &mut Client,
        leader: NodeId,
        first: &QueueMessage,
    ) -> Result<Message> {
        let other = client.cluster.nodes.iter().find(|it| **it != leader);
        let other = *other.ok_or_else(|| error(Outcome::Definite, "no other node"))?;
        self.send(client, other, 2).await?;
        let accepting = client.on(other, async |it: Session| {
            let accept = vec![Settlement {
                receipt: first.receipt,
                action: SettleAction::Accept,
            }];
            it.queues()
                .settle(&self.name()?, &self.member, accept)
                .await
        });
        accepting.await?.into_iter().collect::<Result<()>>()?;
        loop {
            if let Some(second) = self.receive(client).await.pop() {
                return Ok(second);
            }
        }
    }

    async fn receive(&self, client: &mut Client) -> Vec<Message> {
        sleep(POLL_INTERVAL).await;
        let receiving = self
            .endpoints
            .receive(client, &self.queue, VISIBILITY_SECONDS);
        receiving.await
    }

    /// Releases a message, and returns the numbers of all that the queue still delivers.
    async fn read_all(&self, client: &mut Client, held: &Message) -> BTreeSet<usize> {
        let params =
            json!({"QueueUrl": self.queue, "ReceiptHandle": held.handle, "VisibilityTimeout": 0});
        let releasing = self
            .endpoints
            .insist(client, "ChangeMessageVisibility", &params);
        releasing.await;
        let mut numbers = BTreeSet::new();
        for _ in 0..FINAL_READS {
            numbers.extend(self.receive(client).await.iter().map(|it| it.number));
        }
        numbers
    }
}
