//! Reads the published messages from the leader while this node has subscribers.
//!
//! The messages are in the log and have consecutive numbers, so the feed continues at a new leader.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use quipu_metadata::{BrokerError, Reason};
use quipu_proto::peer::v1::{
    AnnounceSubscriptions, ChannelMessage, ListenForMessages, keyspace_call::Action,
};
use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{sleep, timeout},
};

use crate::{keys::Keys, state::audience::MAX_QUICK_MATCHING};

/// Celery subscribes for each result, so the feed stays for a moment without subscribers.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const ANNOUNCEMENT_BACKOFF: Duration = Duration::from_millis(20);

struct Feed<'a> {
    keys: &'a Arc<Keys>,
    /// The number of the last message that the inboxes have. The first announcement sets it.
    delivered: watch::Sender<Option<u64>>,
    /// Whether the leader needs all subscriptions.
    is_unknown: AtomicBool,
}

pub(crate) async fn run(keys: Arc<Keys>) {
    let feed = Feed {
        keys: &keys,
        delivered: watch::Sender::new(None),
        is_unknown: AtomicBool::new(true),
    };
    let ended = tokio::select! {
        biased;
        () = keys.node.stop.cancelled() => Err(BrokerError::shutting_down()),
        ended = feed.announce() => ended,
        ended = feed.listen() => ended,
    };
    if let Err(error) = ended {
        let message = format!("the subscriptions have ended: {error}");
        let error = BrokerError::new(error.reason, message);
        keys.subscriptions.table.lock().fail(&error);
    }
}

impl Feed<'_> {
    /// Returns when the node has no subscribers.
    async fn announce(&self) -> Result<(), BrokerError> {
        let (subscriptions, mut version) = (&self.keys.subscriptions, rand::random::<u64>());
        let mut waiters = Vec::new();
        loop {
            let is_whole = self.is_unknown.swap(false, Relaxed);
            let counts = {
                let mut table = subscriptions.table.lock();
                waiters.append(&mut table.waiters);
                table.announcement(is_whole)
            };
            if is_whole || !counts.is_empty() || !waiters.is_empty() {
                version = version.wrapping_add(1);
                let node = self.keys.node.id.get();
                let announcement = AnnounceSubscriptions {
                    node,
                    version,
                    is_whole,
                    counts,
                };
                let reply = self
                    .keys
                    .ask_keyspace(Action::Announce(announcement))
                    .await?;
                if reply.lacks_subscriptions {
                    self.is_unknown.store(true, Relaxed);
                    continue;
                }
                let last = reply.last_message;
                self.delivered.send_modify(|it| *it = it.or(Some(last)));
                self.reach(last).await;
                for waiter in waiters.drain(..) {
                    // The client may have left.
                    let _ = waiter.send(last);
                }
            }
            if timeout(IDLE_TIMEOUT, subscriptions.changed.notified())
                .await
                .is_err()
            {
                let mut table = subscriptions.table.lock();
                if table.is_unused() {
                    table.has_feed = false;
                    return Ok(());
                }
            }
        }
    }

    /// Waits until the inboxes have a message, and returns the number of their last one.
    async fn reach(&self, number: u64) -> u64 {
        let mut delivered = self.delivered.subscribe();
        let reached = delivered.wait_for(|it| *it >= Some(number)).await;
        reached.ok().and_then(|it| *it).unwrap_or(number)
    }

    /// Returns only errors.
    async fn listen(&self) -> Result<(), BrokerError> {
        let (node, mut after) = (self.keys.node.id.get(), self.reach(0).await);
        loop {
            let listen = Action::Listen(ListenForMessages { node, after });
            let reply = self.keys.ask_keyspace(listen).await?;
            if reply.has_gap {
                let message = "this node has fallen behind the published messages: connect again";
                return Err(BrokerError::new(Reason::Overloaded, message));
            }
            if let Some(last) = reply.messages.last() {
                after = last.number;
                self.deliver(reply.messages).await?;
                self.delivered.send_replace(Some(after));
            }
            if reply.lacks_subscriptions {
                self.is_unknown.store(true, Relaxed);
                self.keys.subscriptions.changed.notify_one();
                sleep(ANNOUNCEMENT_BACKOFF).await;
            }
        }
    }

    async fn deliver(&self, messages: Vec<ChannelMessage>) -> Result<(), BrokerError> {
        let keys = Arc::clone(self.keys);
        let patterns = Arc::clone(&keys.subscriptions.table.lock().patterns);
        let work = patterns.keys().map(|it| it.len() + 1).sum::<usize>()
            * messages
                .iter()
                .map(|it| it.channel.len() + 1)
                .sum::<usize>();
        let deliver = move || {
            for message in &messages {
                let matching = patterns.iter().filter(|it| it.1.matches(&message.channel));
                let names = matching.map(|it| it.0.clone()).collect();
                keys.subscriptions.table.lock().deliver(message, names);
            }
        };
        if work > MAX_QUICK_MATCHING {
            return spawn_blocking(deliver)
                .await
                .map_err(|_| BrokerError::shutting_down());
        }
        deliver();
        Ok(())
    }
}
