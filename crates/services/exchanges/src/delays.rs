//! Gives each delayed exchange a replicated queue for its messages.
//!
//! A message waits there for its time, and expires in the same moment. It then takes the path of a
//! dead letter, which routes it exactly once, with the bindings of that time.

use quipu_metadata::{Author, DELAY_QUEUE_LEVEL};
use quipu_proto::internal::v1::AmqpExchange;

use crate::{
    error::{ExchangeError, Refusal},
    exchanges::Exchanges,
    lifecycle::Declaration,
    names::delay_queue,
    queue::Queue,
    routing::DELAYED,
    table::{TableWriter, Value},
    topology::Topology,
};

/// Returns whether a queue holds the messages of an exchange that no longer delays any.
pub(crate) fn is_orphan(topology: &Topology, queue: &Queue) -> bool {
    queue.delays_for().is_some_and(|name| {
        let exchange = topology
            .vhost(&queue.vhost)
            .and_then(|it| it.exchanges.get(name));
        exchange.is_none_or(|it| it.r#type != DELAYED)
    })
}

impl Exchanges {
    /// An older node would take the due messages of a delay queue for dead letters.
    pub(crate) fn needs_delay_queue(&self, exchange: &AmqpExchange) -> bool {
        exchange.r#type == DELAYED && self.node.metadata.image().supports(DELAY_QUEUE_LEVEL)
    }

    /// Creates the delay queue of an exchange, if it needs one. It belongs to the exchange, so the
    /// client needs no right to it.
    ///
    /// # Errors
    /// Returns an error if the cluster cannot store the queue now.
    pub async fn provide_delay_queue(
        &self,
        vhost: &str,
        exchange: &AmqpExchange,
        author: Author<'_>,
    ) -> Result<(), ExchangeError> {
        if !self.needs_delay_queue(exchange) {
            return Ok(());
        }
        let route = Value::text(exchange.name.clone());
        let declaration = Declaration {
            name: delay_queue(&exchange.name),
            durable: true,
            arguments: TableWriter::default()
                .with("x-dead-letter-exchange", &route)
                .finish(),
            ..Declaration::default()
        };
        self.declare(vhost, &declaration, &|_| Ok(true), author)
            .await
            .map(drop)
    }

    /// Deletes the queue of a deleted exchange once it is empty. Until then, the exchange can
    /// return, as an auto-delete one does with its worker.
    pub(crate) async fn end_orphan(&self, queue: &Queue) -> Result<(), ExchangeError> {
        match self.delete_empty_queue(queue, None).await {
            // The new number of the entry puts off the next look.
            Err(error) if error.refusal == Refusal::Precondition => {
                Ok(self.topology.store_entry(queue, |_| ()).await.map(drop)?)
            }
            deleted => deleted,
        }
    }
}
