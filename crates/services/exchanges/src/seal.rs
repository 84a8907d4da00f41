//! Deletes a queue only if it is empty.
//!
//! The deletion seals the queue's entry, waits until each node knows that, and then counts. A node
//! confirms a mandatory message only if the queue has no seal after it has stored the message. So
//! the count includes each confirmed one. The leader of the queue's own topic does the same for the
//! records of all protocols.

use std::time::Duration;

use futures::future::BoxFuture;
use quipu_coordinator::group::GroupId;
use quipu_metadata::{Author, BrokerError, Reason, Topic};
use quipu_node::{CATALOG_LEASE, Owner, StoredBatch};
use quipu_proto::{internal::v1::amqp_queue::State, peer::v1::volatile_call::Operation};
use tokio::time::timeout;

use crate::{
    error::{ExchangeError, Refusal},
    exchanges::Exchanges,
    queue::Queue,
    routes::MAX_ATTEMPTS,
    sync::{TIMEOUT, TopologyCopy},
};

/// The sweep removes a seal after this time, because the node that has set it can fail.
pub(crate) const SEAL_TIMEOUT: Duration = TIMEOUT;

impl TopologyCopy {
    /// Returns whether a queue continues, or `None` while it is sealed.
    fn continues(&self, queue: &Queue) -> Option<bool> {
        let current = self.read().queue(&queue.vhost, queue.name());
        match current.filter(|it| it.id() == queue.id()) {
            Some(it) if it.is_live() => (!it.stored.is_sealed).then_some(true),
            Some(_) => Some(false),
            // The queue of another protocol has no entry until it is changed.
            None => Some(queue.number == 0),
        }
    }

    /// Returns whether no deletion of a queue has begun to count.
    pub(crate) fn is_open(&self, queue: &Queue) -> bool {
        self.is_current() && self.continues(queue) == Some(true)
    }

    /// Waits until a queue has no seal, and returns whether it still exists.
    pub(crate) async fn stays(&self, queue: &Queue) -> Result<bool, BrokerError> {
        let waiting = async {
            let mut changes = self.watch(queue);
            loop {
                self.ensure_current().await?;
                if let Some(stays) = self.continues(queue) {
                    return Ok(stays);
                }
                let _ = timeout(CATALOG_LEASE, changes.changed()).await;
            }
        };
        timeout(2 * SEAL_TIMEOUT, waiting)
            .await
            .unwrap_or_else(|_| {
                let message = format!("{queue} may be deleted: publish the message again");
                Err(BrokerError::indefinite(Reason::TimedOut, message))
            })
    }
}

impl TopologyCopy {
    /// Waits until no deletion looks at a topic. Returns whether its queue is deleted.
    async fn is_deleted(&self, topic: &Topic) -> Result<bool, BrokerError> {
        self.ensure_current().await?;
        let group = GroupId::new(topic.name.as_str())?;
        let queue = self.read().by_group.get(&group).cloned();
        match queue.filter(|it| it.stored.state() != State::Creating) {
            Some(queue) if !self.is_open(&queue) => Ok(!self.stays(&queue).await?),
            _ => Ok(false),
        }
    }
}

impl Owner for TopologyCopy {
    /// A deletion may have found the queue empty before the append. It has not if the queue has no
    /// seal after the append, and still gets its records.
    fn confirm<'a>(&'a self, stored: StoredBatch<'a>) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let StoredBatch {
                node,
                topic,
                key,
                base,
                is_repeated,
            } = stored;
            let is_deleted = self.is_deleted(topic).await;
            let is_deleted =
                is_deleted.map_err(|it| BrokerError::new(Reason::TimedOut, it.message))?;
            let is_kept = node
                .metadata
                .image()
                .topic_by_id(key.topic)
                .is_some_and(|it| {
                    let start = it.stored_owner().map(|it| it.start(key.partition));
                    it.closed_by().is_none() && base.is_none_or(|base| start <= Some(base))
                });
            if is_kept && !is_deleted {
                return Ok(());
            }
            let message = format!(
                "the queue of topic {} was deleted during the write: declare it again, and repeat the write",
                topic.name
            );
            // A retry reaches the next topic with this name. In a topic that stays, it would find
            // its first attempt again and again.
            let reason = if is_repeated {
                Reason::UnknownGroup
            } else {
                Reason::UnknownTopic
            };
            Err(BrokerError::new(reason, message))
        })
    }
}

fn not_empty(queue: &Queue) -> ExchangeError {
    Refusal::Precondition.error(format!("{queue} not empty"))
}

impl Exchanges {
    /// Like [`Exchanges::delete_queue`], unless a message waits for a consumer or for its time, or
    /// a schedule would end with the queue.
    ///
    /// # Errors
    /// Also returns an error if the queue is not empty.
    pub async fn delete_empty_queue(
        &self,
        queue: &Queue,
        author: Author<'_>,
    ) -> Result<(), ExchangeError> {
        if queue.volatile_on().is_some() {
            let reply = self
                .owners
                .on_owner(queue, Operation::Delete(false))
                .await?;
            if reply.is_refused {
                return Err(not_empty(queue));
            }
            return Ok(self.topology.remove_volatile_entry(queue).await?);
        }
        self.check_empty(queue).await?;
        self.topology.ensure_entry(queue).await?;
        for _ in 0..MAX_ATTEMPTS {
            let current = self.topology.read().queue(&queue.vhost, queue.name());
            let Some(current) = current.filter(|it| it.id() == queue.id() && it.is_live()) else {
                return self.delete_queue(queue, author).await;
            };
            if !current.stored.is_sealed {
                let sealing = self
                    .topology
                    .store_entry(&current, |it| it.is_sealed = true);
                sealing.await?;
                continue;
            }
            self.topology.propagate().await;
            let checked = self.check_empty(queue).await;
            let is_empty = checked.is_ok();
            let deciding = self.topology.store_entry(&current, |it| match is_empty {
                true => it.set_state(State::Deleting),
                false => it.is_sealed = false,
            });
            let is_decided = deciding.await?;
            checked?;
            if is_decided {
                return self.delete_queue(queue, author).await;
            }
        }
        Err(ExchangeError::contended(queue.name()))
    }

    async fn check_empty(&self, queue: &Queue) -> Result<(), ExchangeError> {
        // They come first, because a schedule that is published meanwhile becomes a message.
        if queue.owns_topic() {
            let counted = self.queues.count_schedules(&queue.resource.topic).await;
            if counted.map_err(|error| queue.explain(error))? > 0 {
                return Err(Refusal::Precondition.error(format!(
                    "{queue} not empty: it has schedules, which `quipu schedule list` shows"
                )));
            }
        }
        if queue.check_readable().is_err() {
            return Ok(());
        }
        let length = self.queues.queue_length(&queue.resource).await;
        let length = length.map_err(|error| queue.explain(error))?;
        match length.waiting + length.delayed {
            0 => Ok(()),
            _ => Err(not_empty(queue)),
        }
    }
}
