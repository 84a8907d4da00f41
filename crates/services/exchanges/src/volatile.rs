//! Reaches volatile queues, whichever node has them.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::FutureExt;
use parking_lot::Mutex;
use prost::Message as _;
use quipu_coordinator::queue::{Receipt, SettleAction, Settlement};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{NodeId, Offset, PartitionId};
use quipu_node::Node;
use quipu_proto::peer::v1::{
    VolatileCall, VolatileMessage, VolatileReply, VolatileRequest, VolatileSettle,
    exchanges_client::ExchangesClient, volatile_call::Operation,
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout},
};

use crate::{
    error::ExchangeError,
    message::Delivery,
    queue::{Counts, Queue},
    sync::TIMEOUT,
    volatile_queues::{VolatileQueues, message_of},
};

const MAX_REQUEST_BYTES: usize = 512 << 10;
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

fn unreachable_error(node: NodeId) -> BrokerError {
    let message = format!("node {node}, which has the queue in its memory, does not answer");
    BrokerError::indefinite(Reason::TimedOut, message)
}

fn delivery_of(message: VolatileMessage) -> Delivery {
    let delivery = message.deliveries.try_into().unwrap_or(u16::MAX);
    let receipt = Receipt {
        partition: PartitionId::default(),
        offset: Offset::new(message.id),
        delivery,
        // Each call names the id of its queue.
        stamp: None,
    };
    Delivery {
        receipt,
        message: message_of(message).for_consumer(),
    }
}

/// A call, and the function that receives its reply.
type Enqueued = (
    VolatileCall,
    Box<dyn FnOnce(Result<VolatileReply, BrokerError>) + Send>,
);

/// The nodes that have volatile queues, including this one.
#[derive(Debug)]
pub struct QueueOwners {
    node: Arc<Node>,
    pub(crate) local: Arc<VolatileQueues>,
    /// The calls for each other node that must keep their order.
    ordered: Mutex<HashMap<NodeId, mpsc::UnboundedSender<Enqueued>>>,
}

impl QueueOwners {
    pub(crate) fn new(node: &Arc<Node>, local: &Arc<VolatileQueues>) -> Self {
        Self {
            node: Arc::clone(node),
            local: Arc::clone(local),
            ordered: Mutex::default(),
        }
    }

    /// Performs calls on the queues of this node.
    pub(crate) async fn perform(&self, calls: Vec<VolatileCall>) -> Vec<VolatileReply> {
        let mut replies = Vec::with_capacity(calls.len());
        for call in calls {
            if matches!(call.operation, Some(Operation::Wait(_)))
                && let Some(mut changes) = self.local.watch_if_empty(&call)
            {
                let _ = timeout(MAX_WAIT, changes.changed()).await;
            }
            replies.push(self.local.call(call));
        }
        replies
    }

    /// Performs a call after those that were enqueued before. It is never repeated, because the
    /// queues of an unreachable node are lost.
    pub(crate) fn enqueue(
        self: &Arc<Self>,
        node: NodeId,
        call: VolatileCall,
        end: impl FnOnce(Result<VolatileReply, BrokerError>) + Send + 'static,
    ) {
        if node == self.node.id {
            return end(Ok(self.local.call(call)));
        }
        // Clients choose the node in the name of a queue, so an unknown one must not get a task.
        if !self.node.node_addresses.is_reachable(node) {
            return end(Err(unreachable_error(node)));
        }
        let mut ordered = self.ordered.lock();
        let sender = ordered.entry(node).or_insert_with(|| {
            let (sender, calls) = mpsc::unbounded_channel();
            let sending = Arc::clone(self).send_in_order(node, calls);
            let sending = self.node.stop.clone().run_until_cancelled_owned(sending);
            self.node
                .tasks
                .spawn("messages for volatile queues", sending.map(drop).boxed());
            sender
        });
        // The task of a stopping node is gone. A dropped message then fails its ticket.
        drop(sender.send((call, Box::new(end))));
    }

    /// Enqueues a call. The future resolves when the call has succeeded or failed.
    pub(crate) fn call_in_order(
        self: &Arc<Self>,
        node: NodeId,
        call: VolatileCall,
    ) -> oneshot::Receiver<()> {
        let (sender, ended) = oneshot::channel();
        self.enqueue(node, call, |_| drop(sender));
        ended
    }

    async fn send_in_order(
        self: Arc<Self>,
        node: NodeId,
        mut enqueued: mpsc::UnboundedReceiver<Enqueued>,
    ) {
        while let Some(first) = enqueued.recv().await {
            let mut bytes = first.0.encoded_len();
            let more = std::iter::from_fn(|| {
                let next = (bytes < MAX_REQUEST_BYTES).then(|| enqueued.try_recv().ok())??;
                bytes += next.0.encoded_len();
                Some(next)
            });
            let (calls, ends): (Vec<_>, Vec<_>) = std::iter::once(first).chain(more).unzip();
            match self.call_node(node, calls).await {
                Ok(replies) => ends
                    .into_iter()
                    .zip(replies)
                    .for_each(|(end, it)| end(Ok(it))),
                Err(error) => ends.into_iter().for_each(|end| end(Err(error.clone()))),
            }
        }
    }

    pub(crate) async fn call_node(
        &self,
        node: NodeId,
        calls: Vec<VolatileCall>,
    ) -> Result<Vec<VolatileReply>, BrokerError> {
        if node == self.node.id {
            return Ok(self.perform(calls).await);
        }
        let addresses = &self.node.node_addresses;
        let unreachable = || unreachable_error(node);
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
        let calling = self
            .node
            .peers
            .call(&address, send, Instant::now() + TIMEOUT);
        // The box keeps the state of a gRPC call out of the futures of local consumers.
        match Box::pin(timeout(TIMEOUT, calling)).await {
            Ok(Ok(response)) => Ok(response.replies),
            _ => Err(unreachable()),
        }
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
        match self.on_owner(queue, operation).await {
            Ok(reply) if reply.lacks_memory => Err(queue.overrun()),
            Ok(reply) if !reply.is_missing => Ok(reply),
            _ => Err(queue.missing()),
        }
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
        if node == self.node.id.get() {
            return Ok(self.local.get(vhost, name));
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
}
