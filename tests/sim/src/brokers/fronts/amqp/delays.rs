//! Messages that a delayed exchange holds, and routes when they are due.

use quipu_broker::api::{
    Session,
    amqp::{Binding, Exchange, Message, TableWriter, Value},
};

use super::{account::Published, requests, topology::Rules};
use crate::{
    brokers::{
        client::{Client, Result},
        fronts::{Ending, insist},
        queues::count,
    },
    invariants::{Check, violated},
    trace::note,
};

const EXCHANGE: &str = "later";
const QUEUE: &str = "due";

/// For each message, whether it was confirmed.
pub(super) struct Delays(Vec<bool>);

async fn declare(session: Session) -> Result<()> {
    let calls = requests::open(&session).await?;
    let fanout = TableWriter::default().with("x-delayed-type", &Value::text("fanout"));
    let exchange = Exchange {
        name: EXCHANGE.to_owned(),
        r#type: "x-delayed-message".to_owned(),
        arguments: fanout.finish().bytes().clone(),
        ..Exchange::default()
    };
    calls.declare_exchange(exchange).await?;
    let binding = Binding {
        source: EXCHANGE.to_owned(),
        destination: QUEUE.to_owned(),
        ..Binding::default()
    };
    Ok(calls.bind(binding, true, requests::CONNECTION).await?)
}

fn message(number: usize, delay_ms: u64) -> Message {
    let mut message = requests::message((EXCHANGE, ""), number, None, 0);
    let headers = TableWriter::default().with("x-delay", &Value::integer(delay_ms.cast_signed()));
    message.properties = message.properties.with_headers(&headers.finish());
    message
}

impl Delays {
    pub(super) async fn collect(mut client: Client, ending: Ending) -> Self {
        let rules = &Rules::plain(QUEUE.to_owned(), QUEUE.to_owned());
        insist(&mut client, QUEUE, |it| requests::declare(it, rules)).await;
        insist(&mut client, EXCHANGE, declare).await;
        let mut confirmed = Vec::new();
        while !ending.has_begun() {
            let message = message(confirmed.len(), client.rng.within(1..3000));
            let node = client.any_node();
            let sent = client
                .on(node, |it| requests::publish(it, vec![message]))
                .await;
            confirmed.push(matches!(sent.as_deref(), Ok([Published::Confirmed])));
            client.pause(0..1500).await;
        }
        Self(confirmed)
    }

    pub(super) async fn check(self, client: &mut Client) -> Check {
        super::wait_until_empty(client, &format!("amq.delayed.{EXCHANGE}")).await?;
        let stored = count(client, QUEUE, 1).await?;
        note!(
            client.cluster.trace,
            "{} of {} delayed messages have arrived",
            stored.len(),
            self.0.len()
        );
        for (number, is_confirmed) in self.0.into_iter().enumerate() {
            let copies = stored.get(&number).copied().unwrap_or(0);
            if copies > 1 || is_confirmed && copies == 0 {
                return violated("delayed", format!("message {number} has {copies} copies"));
            }
        }
        Ok(())
    }
}
