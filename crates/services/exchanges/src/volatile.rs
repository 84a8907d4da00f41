//! Reaches volatile queues, whichever node has them.

use std::{sync::Arc, time::Duration};

use quipu_coordinator::queue::{Receipt, SettleAction, Settlement};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{NodeId, Offset, PartitionId};
use quipu_proto::peer::v1::{
    VolatileCall, VolatileMessage, VolatileReply, VolatileRequest, VolatileSettle,
    exchanges_client::ExchangesClient, volatile_call::Operation,
};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    entries::{queue_key, remove},
    error::ExchangeError,
    exchanges::Exchanges,
    lifecycle::Counts,
    message::Delivery,
    queue::Queue,
    sync::TIMEOUT,
    volatile_queues::message_of,
};

/// The time after which a wait ends, even without a message.
const MAX_WAIT: Duration = Duration::from_secs(5);

pub(crate) fn call_of(queue: &Queue, operation: Operation) -> VolatileCall {
    VolatileCall {
        vhost: queue.vhost.clone(),
        queue: queue.name().to_owned(),
        id: queue.id(),
        operation: Some(operation),
    }
}

fn delivery_of(message: VolatileMessage) -> Delivery {
    let delivery = message.deliveries.try_into().unwrap_or(u16::MAX);
    let receipt = Receipt {
        partition: PartitionId::default(),
        offset: Offset::new(message.id),
        delivery,
    };
    Delivery {
        receipt,
        message: message_of(message).for_consumer(),
    }
}

impl Exchanges {
    /// Performs a call on a queue of this node.
    pub(crate) async fn perform(&self, call: VolatileCall) -> VolatileReply {
        if matches!(call.operation, Some(Operation::Wait(_)))
            && let Some(mut changes) = self.volatile.watch_if_empty(&call)
        {
            let _ = timeout(MAX_WAIT, changes.changed()).await;
        }
        self.volatile.call(call)
    }

    pub(crate) async fn call_node(
        &self,
        node: NodeId,
        calls: Vec<VolatileCall>,
    ) -> Result<Vec<VolatileReply>, BrokerError> {
        if node == self.node.id {
            let mut replies = Vec::with_capacity(calls.len());
            for call in calls {
                replies.push(self.perform(call).await);
            }
            return Ok(replies);
        }
        let addresses = &self.node.node_addresses;
        let unreachable = || {
            BrokerError::indefinite(
                Reason::TimedOut,
                format!("node {node}, which has the queue in its memory, does not answer"),
            )
        };
        let address = addresses
            .address_of(node)
            .filter(|_| addresses.is_reachable(node))
            .ok_or_else(unreachable)?;
        let send = |channel| async {
            ExchangesClient::new(channel)
                .max_decoding_message_size(usize::MAX)
                .volatile(VolatileRequest { calls })
                .await
        };
        // The box keeps the state of a gRPC call out of the futures of local consumers.
        let calling = Box::pin(timeout(
            TIMEOUT,
            self.node
                .peers
                .call(&address, send, Instant::now() + TIMEOUT),
        ));
        Ok(calling
            .await
            .map_err(|_| unreachable())?
            .map_err(|_| unreachable())?
            .replies)
    }

    pub(crate) async fn on_owner(
        &self,
        queue: &Queue,
        operation: Operation,
    ) -> Result<VolatileReply, ExchangeError> {
        let node = queue.volatile_on().ok_or_else(|| queue.missing())?;
        let reply = self
            .call_node(node, vec![call_of(queue, operation)])
            .await?
            .pop();
        reply.ok_or_else(|| queue.missing())
    }

    /// Like [`Self::on_owner`], but a queue that is gone or out of reach is an error.
    async fn on_queue(
        &self,
        queue: &Queue,
        operation: Operation,
    ) -> Result<VolatileReply, ExchangeError> {
        let reply = self.on_owner(queue, operation).await.ok();
        reply
            .filter(|it| !it.is_missing)
            .ok_or_else(|| queue.missing())
    }

    pub(crate) async fn count_volatile(
        &self,
        queue: &Queue,
        operation: Operation,
    ) -> Result<Counts, ExchangeError> {
        let VolatileReply {
            waiting,
            locked,
            consumers,
            ..
        } = self.on_queue(queue, operation).await?;
        Ok(Counts {
            waiting,
            locked,
            consumers,
        })
    }

    /// Asks a node for a server-named queue.
    pub(crate) async fn find_volatile(
        &self,
        vhost: &str,
        name: &str,
        node: u64,
    ) -> Result<Option<Arc<Queue>>, ExchangeError> {
        if node == self.owner.node {
            return Ok(self.volatile.get(vhost, name));
        }
        let call = VolatileCall {
            vhost: vhost.to_owned(),
            queue: name.to_owned(),
            id: 0,
            operation: Some(Operation::Describe(false)),
        };
        let reply = self
            .call_node(NodeId::new(node), vec![call])
            .await
            .unwrap_or_default()
            .pop();
        reply
            .and_then(|it| it.queue)
            .map(|it| Queue::new(vhost, it, 0).map(Arc::new))
            .transpose()
    }

    /// Removes the entry of a deleted queue, if it has one. The sweep would do it a moment later.
    pub(crate) async fn remove_volatile_entry(&self, queue: &Queue) -> Result<(), BrokerError> {
        let listed = self.topology.read().queue(&queue.vhost, queue.name());
        if let Some(listed) = listed.filter(|it| it.id() == queue.id()) {
            self.change(remove(
                queue_key(&queue.vhost, queue.name()),
                Some(listed.number),
            ))
            .await?;
        }
        Ok(())
    }

    /// Resolves when a volatile queue may have a message, or is gone.
    pub async fn volatile_ready(&self, queue: &Queue) {
        while let Ok(reply) = self.on_queue(queue, Operation::Wait(true)).await
            && reply.waiting == 0
        {}
    }

    /// Locks messages of a volatile queue.
    ///
    /// # Errors
    /// Returns an error if the queue is gone.
    pub async fn take_volatile(
        &self,
        queue: &Queue,
        max: u32,
    ) -> Result<Vec<Delivery>, ExchangeError> {
        let reply = self.on_queue(queue, Operation::Take(max)).await?;
        Ok(reply.messages.into_iter().map(delivery_of).collect())
    }

    /// Settles messages of a volatile queue. After an error, their locks expire.
    pub async fn settle_volatile(&self, queue: &Queue, settlements: Vec<Settlement>) -> bool {
        let mut settle = VolatileSettle::default();
        for Settlement { receipt, action } in settlements {
            let list = match action {
                SettleAction::Accept => &mut settle.accepted,
                SettleAction::Reject { .. } => &mut settle.rejected,
                SettleAction::Requeue | SettleAction::Retry { .. } => &mut settle.requeued,
                SettleAction::Extend(_) => &mut settle.renewed,
            };
            list.push(receipt.offset.get());
        }
        self.on_owner(queue, Operation::Settle(settle))
            .await
            .is_ok()
    }

    /// Applies the timeouts of the volatile queues, and publishes their dead letters.
    pub(crate) async fn tend_volatile(self: &Arc<Self>) {
        loop {
            let (letters, next) = self.volatile.tick();
            for (queue, message, death) in letters {
                self.publish_dead_letter(&queue, &message, death);
            }
            tokio::select! {
                () = self.volatile.needs_tick() => {}
                () = sleep(next.unwrap_or_default()), if next.is_some() => {}
            }
        }
    }
}
