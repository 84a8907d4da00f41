//! Counts the messages that the clients of each queue receive through this node.

use std::{collections::HashMap, net::IpAddr, sync::Arc, time::Duration};

use parking_lot::Mutex;
use quipu_model::acl::Principal;
use tokio::time::Instant;

use crate::messages::QueueName;

/// Clients choose their ids, so the table needs a limit. Further clients are served, but not
/// listed.
const MAX_CONSUMERS: usize = 10_000;
const MAX_CLIENT_ID_BYTES: usize = 255;
const EXPIRY: Duration = Duration::from_secs(60);
const WINDOW: Duration = Duration::from_secs(10);

/// The members of a queue that belong to one client.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct QueueConsumer {
    pub queue: QueueName,
    pub client_id: Arc<str>,
    /// `None` on an insecure node.
    pub user: Option<Principal>,
    pub address: IpAddr,
}

/// The deliveries to a consumer. The consumer stays listed while a receiver holds this.
#[derive(Debug)]
pub struct Deliveries(Mutex<Windows>);

/// The start and the messages of the previous window and of the current one.
type Windows = [(Instant, u64); 2];

impl Deliveries {
    pub fn count(&self, messages: u64) {
        let (now, mut windows) = (Instant::now(), self.0.lock());
        if now - windows[1].0 >= WINDOW {
            *windows = [windows[1], (now, 0)];
        }
        windows[1].1 += messages;
    }

    fn per_second(&self) -> f64 {
        let [previous, current] = *self.0.lock();
        let (since, messages) = match current.0.elapsed() {
            age if age >= 2 * WINDOW => return 0.0,
            age if age >= WINDOW => current,
            _ => (previous.0, previous.1 + current.1),
        };
        messages as f64 / since.elapsed().max(WINDOW).as_secs_f64()
    }

    fn is_active(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) > 1 || self.0.lock()[1].0.elapsed() < EXPIRY + WINDOW
    }
}

/// The consumers of all queues.
#[derive(Debug, Default)]
pub struct QueueConsumers(Mutex<HashMap<QueueConsumer, Arc<Deliveries>>>);

impl QueueConsumers {
    /// Lists a consumer, and returns its counter.
    pub fn of(&self, consumer: QueueConsumer) -> Arc<Deliveries> {
        let mut all = self.0.lock();
        if let Some(known) = all.get(&consumer) {
            return Arc::clone(known);
        }
        if all.len() == all.capacity().min(MAX_CONSUMERS) {
            all.retain(|_, it| it.is_active());
        }
        let new = Arc::new(Deliveries(Mutex::new([(Instant::now(), 0); 2])));
        if all.len() < MAX_CONSUMERS && consumer.client_id.len() <= MAX_CLIENT_ID_BYTES {
            all.insert(consumer, Arc::clone(&new));
        }
        new
    }

    /// Returns the consumers of a queue with their messages per second.
    pub fn list(&self, queue: &QueueName) -> Vec<(QueueConsumer, f64)> {
        let all = self.0.lock();
        let active = all
            .iter()
            .filter(|(consumer, it)| consumer.queue == *queue && it.is_active());
        active
            .map(|(consumer, it)| (consumer.clone(), it.per_second()))
            .collect()
    }
}
