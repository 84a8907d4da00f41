//! Reads and changes the entries of queues.

use std::sync::Arc;

use quipu_metadata::BrokerError;
use quipu_model::TimestampMs;
use quipu_proto::internal::v1::{AmqpQueue, amqp_entry::Kind};

use crate::{
    catalog::NUMBERS_PER_MS,
    entries::{put, queue_key, remove},
    names::{DEFAULT_VHOST, queue_resource},
    queue::Queue,
    signature::new_key,
    sync::TopologyCopy,
};

/// A queue counts as used again after this part of its `x-expires`.
pub(crate) const TOUCHES_PER_EXPIRY: u32 = 8;

/// Returns the time of the last change of a queue's entry.
fn stored_at(queue: &Queue) -> TimestampMs {
    TimestampMs::new((queue.number / NUMBERS_PER_MS).cast_signed())
}

impl TopologyCopy {
    /// Changes the entry of a queue, unless it has changed since it was read.
    pub(crate) async fn store_entry(
        &self,
        queue: &Queue,
        edit: impl FnOnce(&mut AmqpQueue),
    ) -> Result<bool, BrokerError> {
        let mut stored = queue.stored.clone();
        edit(&mut stored);
        self.change(put(&queue.vhost, Kind::Queue(stored), Some(queue.number)))
            .await
    }

    /// Restarts the `x-expires` of a replicated queue.
    pub(crate) async fn touch(&self, queue: &Queue) -> Result<(), BrokerError> {
        let current = self.read().queue(&queue.vhost, queue.name());
        let (Some(current), Some(expires)) = (current, queue.options.expires) else {
            return Ok(());
        };
        if stored_at(&current).plus(expires / TOUCHES_PER_EXPIRY) <= self.node.now() {
            self.store_entry(&current, |_| ()).await?;
        }
        Ok(())
    }

    /// Removes the entry of a deleted queue, if it has one. The sweep would do it a moment later.
    pub(crate) async fn remove_volatile_entry(&self, queue: &Queue) -> Result<(), BrokerError> {
        let listed = self.read().queue(&queue.vhost, queue.name());
        if let Some(listed) = listed.filter(|it| it.id() == queue.id()) {
            self.change(remove(
                queue_key(&queue.vhost, queue.name()),
                Some(listed.number),
            ))
            .await?;
        }
        Ok(())
    }

    /// Returns a queue that needs no entry: one that another protocol has created.
    pub(crate) fn foreign_queue(&self, vhost: &str, name: &str) -> Option<Arc<Queue>> {
        let (resource, image) = (
            queue_resource(vhost, name).ok()?,
            self.node.metadata.image(),
        );
        let topic = image
            .topic(&resource.topic)
            .filter(|_| vhost == DEFAULT_VHOST)?;
        let configs = &image.group_configs;
        if !configs.is_queue(topic.id, &resource.group)
            || configs.config(&resource.group).queue.follows_amqp
        {
            return None;
        }
        let id = topic
            .id
            .as_bytes()
            .last_chunk()
            .map_or(1, |it| u64::from_be_bytes(*it));
        let stored = AmqpQueue {
            name: name.to_owned(),
            id,
            durable: true,
            // No record has a signature with this key before the entry is stored.
            user_key: new_key(),
            ..AmqpQueue::default()
        };
        Queue::new(vhost, stored, 0).ok().map(Arc::new)
    }

    /// Returns the present entry of a queue that had none or no key. It has the lasting key.
    pub fn later_entry(&self, queue: &Queue) -> Option<Arc<Queue>> {
        let lacks_key = queue.number == 0 || queue.stored.user_key.is_empty();
        lacks_key.then(|| self.entry_of(queue)).flatten()
    }

    /// Returns a queue as its entry describes it at present, or `None` if it has none.
    pub fn entry_of(&self, queue: &Queue) -> Option<Arc<Queue>> {
        let current = self.read().queue(&queue.vhost, queue.name());
        current.filter(|it| it.id() == queue.id())
    }

    /// Stores a queue that has needed no entry so far: a server-named one, or one that was created
    /// through another protocol.
    pub(crate) async fn ensure_entry(&self, queue: &Queue) -> Result<(), BrokerError> {
        if self.read().queue(&queue.vhost, queue.name()).is_none() {
            self.change(put(
                &queue.vhost,
                Kind::Queue(queue.stored.clone()),
                Some(0),
            ))
            .await?;
        }
        Ok(())
    }
}
