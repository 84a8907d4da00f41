//! The subscriptions of one client.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures::future::BoxFuture;
use quipu_metadata::{BrokerError, Reason};
use tokio::sync::{Notify, oneshot};

use crate::{
    feed,
    keys::Keys,
    state::{
        audience::Interest,
        subscriptions::{Delivery, Table},
    },
};

/// Gets each message of its subscriptions once and in order, until it gets an error.
#[derive(Debug)]
pub struct Subscriber {
    keys: Arc<Keys>,
    id: u64,
    arrived: Arc<Notify>,
    /// Each has the number of the last message before it.
    interests: BTreeMap<Interest, u64>,
}

impl Subscriber {
    pub fn new(keys: &Arc<Keys>) -> Self {
        let arrived = Arc::new(Notify::new());
        Self {
            keys: Arc::clone(keys),
            id: keys.subscriptions.table.lock().open(Arc::clone(&arrived)),
            arrived,
            interests: BTreeMap::new(),
        }
    }

    pub fn interests(&self) -> impl ExactSizeIterator<Item = &Interest> {
        self.interests.keys()
    }

    pub fn has(&self, interest: &Interest) -> bool {
        self.interests.contains_key(interest)
    }

    /// Changes the table and tells the leader. The future has the number of the last message
    /// before the change.
    fn announce(
        &self,
        change: impl FnOnce(&mut Table) -> Result<(), BrokerError>,
    ) -> Result<BoxFuture<'static, Result<u64, BrokerError>>, BrokerError> {
        let (subscriptions, (sender, announced)) = (&self.keys.subscriptions, oneshot::channel());
        let mut table = subscriptions.table.lock();
        change(&mut table)?;
        table.waiters.push(sender);
        if !std::mem::replace(&mut table.has_feed, true) {
            let feeding = Box::pin(feed::run(Arc::clone(&self.keys)));
            self.keys.node.tasks.spawn("feed of subscribers", feeding);
        }
        subscriptions.changed.notify_one();
        let message =
            "the leader of the keyspace has not confirmed the subscriptions: connect again";
        let unconfirmed = move |_| BrokerError::new(Reason::TimedOut, message);
        Ok(Box::pin(
            async move { announced.await.map_err(unconfirmed) },
        ))
    }

    /// Resolves when each later `PUBLISH` on any node reaches the subscriber.
    pub fn subscribe(
        &mut self,
        interests: Vec<Interest>,
    ) -> BoxFuture<'_, Result<(), BrokerError>> {
        Box::pin(async move {
            self.keys.find_keyspace(true).await?;
            let new = BTreeSet::from_iter(interests.into_iter().filter(|it| !self.has(it)));
            let announcing = self.announce(|table| table.join(self.id, &new))?;
            // The subscriber must leave the table even if the caller stops waiting.
            self.interests.extend(new.iter().map(|it| (it.clone(), 0)));
            let last = announcing.await?;
            self.interests.extend(new.into_iter().map(|it| (it, last)));
            Ok(())
        })
    }

    /// Returns the messages that precede the end of the subscriptions.
    pub fn unsubscribe(
        &mut self,
        mut interests: Vec<Interest>,
    ) -> BoxFuture<'_, Result<Vec<Delivery>, BrokerError>> {
        Box::pin(async move {
            interests.retain(|it| self.has(it));
            if interests.is_empty() {
                return Ok(Vec::new());
            }
            let announcing = self.announce(|table| {
                interests
                    .iter()
                    .for_each(|it| table.begin_leaving(self.id, it));
                Ok(())
            })?;
            announcing.await?;
            let mut table = self.keys.subscriptions.table.lock();
            let mut earlier = Vec::new();
            while let Some(delivery) = self.take(&mut table)? {
                earlier.push(delivery);
            }
            for interest in &interests {
                table.leave(self.id, interest);
                self.interests.remove(interest);
            }
            Ok(earlier)
        })
    }

    fn take(&self, table: &mut Table) -> Result<Option<Delivery>, BrokerError> {
        while let Some(delivery) = table.take(self.id)? {
            let start = self.interests.get(&delivery.interest());
            if start.is_some_and(|it| *it < delivery.number) {
                return Ok(Some(delivery));
            }
        }
        Ok(None)
    }

    /// Returns a message that has arrived.
    ///
    /// # Errors
    /// Returns an error, also in all later calls, if the subscriber may have missed a message.
    pub fn try_next(&mut self) -> Result<Option<Delivery>, BrokerError> {
        self.take(&mut self.keys.subscriptions.table.lock())
    }

    /// Resolves when [`Subscriber::try_next`] may have something after it has returned `None`.
    pub async fn arrival(&self) {
        self.arrived.notified().await;
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        let subscriptions = &self.keys.subscriptions;
        let mut table = subscriptions.table.lock();
        self.interests
            .keys()
            .for_each(|it| table.leave(self.id, it));
        table.close(self.id);
        subscriptions.changed.notify_one();
    }
}
