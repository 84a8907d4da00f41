//! Calls `api::Session` as a channel does.

use std::{sync::Arc, time::Duration};

use quipu_broker::Outcome;
use quipu_broker::api::{
    MemberId, MemoryPermit, Session, SettleAction, Settlement,
    amqp::{
        AmqpCalls, Binding, DEFAULT_VHOST, Declaration, Delivery, Exchange, Message, NewConsumer,
        Properties, Property, Queue, Receiver, Refusal, Ticket,
    },
};
use tokio::{sync::mpsc, time::timeout};

use super::{account::Published, topology::Rules};
use crate::brokers::client::{Result, error};

/// All clients count as one connection, so any of them may use an exclusive queue.
pub(super) const CONNECTION: u64 = 1;
const MAX_WAIT: Duration = Duration::from_secs(1);

pub(super) async fn open(session: &Session) -> Result<AmqpCalls<'_>> {
    let calls = session.amqp(DEFAULT_VHOST);
    calls.open().await?;
    Ok(calls)
}

/// Declares a queue with its exchanges and its bindings.
pub(super) async fn declare(session: Session, rules: &Rules) -> Result<()> {
    let calls = open(&session).await?;
    let mut exchanges = vec![rules.source.clone()];
    exchanges.extend(rules.dead_letter_exchange.clone());
    for name in exchanges {
        let exchange = Exchange {
            name,
            r#type: "direct".to_owned(),
            durable: true,
            ..Exchange::default()
        };
        calls.declare_exchange(exchange).await?;
    }
    let declaration = Declaration {
        name: rules.name.clone(),
        durable: !rules.is_volatile,
        exclusive: rules.is_volatile,
        auto_delete: rules.auto_delete,
        arguments: rules.arguments(),
        connection: CONNECTION,
    };
    let queue = calls.declare_queue(&declaration).await?;
    calls.counts(&queue).await?;
    for key in &rules.keys {
        let binding = Binding {
            source: rules.source.clone(),
            destination: rules.name.clone(),
            routing_key: (*key).to_owned(),
            ..Binding::default()
        };
        calls.bind(binding, true, CONNECTION).await?;
    }
    Ok(())
}

/// An auto-delete queue gets a consumer that leaves at once.
pub(super) async fn delete(session: Session, rules: &Rules) -> Result<()> {
    let calls = open(&session).await?;
    let deleting = async {
        let queue = calls.find_queue(&rules.name, CONNECTION, true).await?;
        if !rules.auto_delete {
            return match calls.delete_queue_if(&queue, true).await {
                Err(_) => calls.delete_queue(&queue).await.map(|()| true),
                Ok(()) => Ok(true),
            };
        }
        let consumer = calls.register(queue, NewConsumer::default()).await?;
        calls.end_consumer(&consumer).await;
        Ok(false)
    };
    match deleting.await {
        Err(error) if error.refusal != Refusal::NotFound => Err(error.into()),
        Ok(false) => Err(error(Outcome::Indefinite, "the queue may stay".to_owned())),
        _ => Ok(()),
    }
}

pub(super) fn message(
    (exchange, key): (&str, &'static str),
    number: usize,
    expiration_ms: Option<u64>,
    priority: u8,
) -> Message {
    let expiration = expiration_ms.map(|it| it.to_string().into());
    Message {
        exchange: exchange.to_owned(),
        routing_key: key.into(),
        properties: Properties::default()
            .with(Property::Expiration, expiration)
            .with(Property::Priority, Some(vec![priority].into())),
        body: number.to_string().into(),
    }
}

pub(super) fn number_of(delivery: &Delivery) -> usize {
    let text = String::from_utf8_lossy(&delivery.message.body);
    text.parse().expect("only the simulator publishes")
}

pub(super) async fn publish(session: Session, messages: Vec<Message>) -> Result<Vec<Published>> {
    let calls = open(&session).await?;
    let ((sender, mut confirms), mut outcomes) = (mpsc::unbounded_channel(), Vec::new());
    for message in messages {
        let routed = calls.route(message).await?;
        let number = outcomes.len() as u64;
        outcomes.push(match routed.has_queues() {
            true => Published::Confirmed,
            false => Published::Unroutable,
        });
        let ticket = Ticket::new(number, sender.clone(), MemoryPermit::default());
        calls.publish(routed, ticket);
    }
    drop(sender);
    while let Some(confirm) = confirms.recv().await {
        if confirm.failure.is_some() {
            outcomes[confirm.number as usize] = Published::Unknown;
        }
    }
    Ok(outcomes)
}

pub(super) async fn take(
    session: Session,
    name: &str,
    member: &MemberId,
    count: u32,
) -> Result<(Arc<Queue>, Vec<Delivery>)> {
    let session = Arc::new(session);
    let calls = open(&session).await?;
    let queue = calls.find_queue(name, CONNECTION, false).await?;
    let mut receiver = Receiver::new(&session, &queue, member)?;
    let mut taken = receiver.take(count).await?;
    if taken.messages.is_empty() && timeout(MAX_WAIT, receiver.ready()).await.is_ok() {
        taken = receiver.take(count).await?;
    }
    Ok((queue, taken.messages))
}

/// Returns whether all outcomes are stored.
pub(super) async fn settle(
    session: Session,
    queue: &Queue,
    member: &MemberId,
    settlements: Vec<Settlement>,
) -> Result<bool> {
    let calls = open(&session).await?;
    Ok(calls.settle(queue, member, settlements).await)
}

pub(super) fn retry() -> SettleAction {
    SettleAction::Retry {
        delay: Some(Duration::ZERO),
        cause: String::new(),
    }
}

pub(super) fn reject() -> SettleAction {
    SettleAction::Reject {
        cause: Queue::REJECTED.to_owned(),
    }
}
