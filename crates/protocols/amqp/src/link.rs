//! What the tasks of a listener and of a connection share.

use std::{
    collections::HashMap,
    future::poll_fn,
    pin::Pin,
    sync::{Arc, OnceLock, Weak, atomic::AtomicBool},
    time::Duration,
};

use parking_lot::Mutex;
use quipu_broker::api::{
    BrokerApi, Session, Traffic,
    amqp::{AmqpCalls, Queue},
};
use quipu_transport::{ConnectionSlots, Shares};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::{error::Error, outbox::Outbox, turns::Turns};

/// The memory of the open transactions of all connections.
pub(crate) const MAX_TRANSACTION_BYTES: usize = 64 << 20;

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) api: BrokerApi,
    pub(crate) slots: ConnectionSlots,
    /// The parts of the memory for messages that the incomplete ones of each holder have.
    pub(crate) arrivals: Shares,
    pub(crate) transaction_memory: Arc<Semaphore>,
    turns: Mutex<HashMap<u64, Weak<Turns>>>,
}

impl Shared {
    pub(crate) fn new(api: BrokerApi, max_connections: usize) -> Self {
        Self {
            slots: api.connection_slots(max_connections),
            arrivals: api.arrival_shares(api.amqp_memory().total()),
            api,
            transaction_memory: Arc::new(Semaphore::new(MAX_TRANSACTION_BYTES)),
            turns: Mutex::default(),
        }
    }

    pub(crate) fn turns_of(&self, queue: &Queue) -> Arc<Turns> {
        let mut all = self.turns.lock();
        if all.len() == all.capacity() {
            all.retain(|_, it| it.strong_count() > 0);
        }
        let known = all.entry(queue.id()).or_default();
        known.upgrade().unwrap_or_else(|| {
            let new = Arc::default();
            *known = Arc::downgrade(&new);
            new
        })
    }
}

/// What a client and the server have agreed on.
#[derive(Debug)]
pub(crate) struct Terms {
    pub(crate) vhost: String,
    /// The name with which the client has logged in.
    pub(crate) user: Vec<u8>,
    pub(crate) channel_max: u16,
    pub(crate) frame_max: usize,
    pub(crate) heartbeat: Option<Duration>,
    pub(crate) knows_cancel: bool,
    pub(crate) knows_blocked: bool,
    /// Whether `basic.qos` also applies to existing consumers. Celery relies on that unless the
    /// server calls itself RabbitMQ.
    pub(crate) changes_prefetch: bool,
}

/// An open connection.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) shared: Arc<Shared>,
    pub(crate) session: Arc<Session>,
    pub(crate) terms: Terms,
    /// The owner of its exclusive queues.
    pub(crate) id: u64,
    pub(crate) outbox: Outbox,
    pub(crate) exclusive_queues: Mutex<HashMap<u64, Arc<Queue>>>,
    /// Whether the broker ends the connection for a cause of its own. Otherwise, the open
    /// deliveries of a channel that ends count as failed.
    pub(crate) is_excused: AtomicBool,
    failure: OnceLock<Error>,
    has_failed: CancellationToken,
}

impl Link {
    pub(crate) fn new(shared: Arc<Shared>, session: Session, terms: Terms) -> Self {
        Self {
            shared,
            session: Arc::new(session),
            terms,
            id: rand::random::<u64>().max(1),
            outbox: Outbox::default(),
            exclusive_queues: Mutex::default(),
            is_excused: AtomicBool::new(false),
            failure: OnceLock::new(),
            has_failed: CancellationToken::new(),
        }
    }

    pub(crate) fn calls(&self) -> AmqpCalls<'_> {
        self.session.amqp(&self.terms.vhost)
    }

    /// Charges the time in which a task runs to the client's quota for requests.
    pub(crate) async fn metered<T>(&self, mut task: Pin<&mut impl Future<Output = T>>) -> T {
        poll_fn(|cx| match self.session.request_meter() {
            Some(meter) => meter.measure(|| task.as_mut().poll(cx)),
            None => task.as_mut().poll(cx),
        })
        .await
    }

    /// Waits until the client's quota allows more requests.
    pub(crate) async fn throttle(&self) {
        let delay = self.session.request_meter().map(|it| it.throttle_time());
        if let Some(delay) = delay.filter(|it| !it.is_zero()) {
            tokio::time::sleep(delay).await;
        }
    }

    /// Waits until the client's quota allows it to take more messages.
    pub(crate) async fn throttle_fetch(&self) {
        let delay = self.session.records().throttle_time(Traffic::Fetch);
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
    }

    /// Makes the connection close with an error.
    pub(crate) fn fail(&self, error: Error) {
        self.failure.get_or_init(|| error);
        self.has_failed.cancel();
    }

    pub(crate) async fn failed(&self) -> Error {
        self.has_failed.cancelled().await;
        self.failure.wait().clone()
    }
}
