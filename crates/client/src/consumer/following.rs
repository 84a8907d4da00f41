//! Takes up the partitions that a topic gains while a consumer reads it.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use quipu_model::{Cursor, TimestampMs};
use tokio::time::sleep;

use super::{Consumer, partition::AssignedPartition, topic_ids::SharedTopicId};
use crate::{Error, Result};

const LOOKUP_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct FollowedTopic {
    name: Arc<str>,
    id: SharedTopicId,
    not_before: Option<TimestampMs>,
    /// The first partition that the consumer does not read yet.
    next: u32,
    /// The number of partitions at each lookup. It ends when another topic has the name.
    counts: parking_lot::Mutex<BoxStream<'static, u32>>,
}

impl std::fmt::Debug for FollowedTopic {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name)
    }
}

impl Consumer {
    /// Also reads each partition of a topic that comes after the highest assigned one, now or
    /// later, from its first record on. The next [`Consumer::assign`] ends this.
    ///
    /// # Errors
    /// Returns an error unless a partition of the topic is assigned without an end.
    pub fn follow(&mut self, topic: &str) -> Result<()> {
        let assigned = self.partitions.iter().filter(|it| *it.topic == *topic);
        let last = assigned.max_by_key(|it| it.partition);
        let Some(last) = last.filter(|it| it.end.is_none()) else {
            return Err(Error::invalid(format_args!(
                "topic {topic} cannot be followed: first assign its partitions without an end"
            )));
        };
        let (name, id) = (Arc::clone(&last.topic), Arc::clone(&last.topic_id));
        let state = (
            Arc::clone(&self.cluster),
            Arc::clone(&name),
            Arc::clone(&id),
        );
        let counts = stream::unfold(state, |(cluster, name, id)| async move {
            sleep(LOOKUP_INTERVAL).await;
            // The assigned partitions report an outage or the deletion of the topic.
            let count = match cluster.topic_summary(&name).await {
                Ok(it) if it.id.zip(id.get()).is_some_and(|(new, old)| new != *old) => return None,
                Ok(summary) => summary.partitions,
                Err(_) => 0,
            };
            Some((count, (cluster, name, id)))
        });
        let followed = FollowedTopic {
            name,
            id,
            not_before: last.not_before,
            next: last.partition + 1,
            counts: counts.boxed().into(),
        };
        self.followed.retain(|it| it.name != followed.name);
        self.followed.push(followed);
        Ok(())
    }

    /// Starts to read the partitions that the lookups have found.
    pub(super) fn poll_new_partitions(&mut self, cx: &mut Context<'_>) {
        let mut added = Vec::new();
        self.followed.retain_mut(|topic| {
            loop {
                let count = match topic.counts.get_mut().poll_next_unpin(cx) {
                    Poll::Ready(Some(count)) => count,
                    ended => return ended.is_pending(),
                };
                let start = Cursor {
                    not_before: topic.not_before,
                    ..Cursor::default()
                };
                for partition in topic.next..count {
                    let (name, id) = (Arc::clone(&topic.name), Arc::clone(&topic.id));
                    added.push(AssignedPartition::new(name, id, partition, start));
                }
                topic.next = topic.next.max(count);
            }
        });
        added.into_iter().for_each(|it| self.start_reading(it));
    }
}
