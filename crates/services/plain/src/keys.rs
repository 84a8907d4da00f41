//! Reads and conditional appends for one key, on the leader of its partition.

mod append;
mod read;
mod search;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use quipu_metadata::{BrokerError, Outcome, Reason, Topic};
use quipu_model::{PartitionId, PartitionKey, TopicId, partition_for_key};
use quipu_node::{LeaderCall, RequestPartition, is_transient};
use tokio::time::Instant;

pub(crate) use self::{append::append_for_peer, read::read_for_peer};
pub use self::{
    append::{Condition, KeyAppend, KeyAppended},
    read::{KeyRange, KeyRead, KeyRecords},
};
use crate::{LEADER_TIMEOUT, Plain, find_topic};

/// The time in which a leader searches for a key, and waits for its transactions.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
/// An attempt has time for its search and for an append.
const ATTEMPT_TIMEOUT: Duration = SEARCH_TIMEOUT.saturating_add(LEADER_TIMEOUT);

/// A key of a topic, as a client names it.
#[derive(Clone, Debug)]
pub struct TopicKey<'a> {
    pub topic: &'a str,
    /// If it is set, no other topic with the name is used.
    pub topic_id: Option<TopicId>,
    pub key: Bytes,
}

/// The answer of a key's leader.
#[derive(Clone, Debug)]
pub struct KeyAnswer<T> {
    pub partition: PartitionKey,
    /// Whether another node leads the partition.
    pub is_forwarded: bool,
    pub result: T,
}

/// The topic of a key, and its partition there.
struct Home {
    topic: Arc<Topic>,
    partition: PartitionKey,
}

/// The result of a call, with the knowledge whether an attempt before it can have taken effect.
struct Attempted<T> {
    reply: T,
    earlier: Outcome,
}

impl Plain {
    async fn home_of(&self, key: &TopicKey<'_>) -> Result<Home, BrokerError> {
        let topic = find_topic(&self.node, key.topic, key.topic_id, None).await?;
        let partition = topic.key(partition_of(&topic, &key.key)?);
        Ok(Home { topic, partition })
    }

    /// Finds the replica of a call. This node can know of more partitions than its sender.
    fn replica_of(&self, at: PartitionKey, key: &[u8]) -> Result<RequestPartition, BrokerError> {
        let found = self.node.find_by_id(at)?;
        match partition_of(&found.topic.topic, key)? == at.partition {
            true => Ok(found),
            false => Err(moved_error(&found.topic.topic)),
        }
    }

    /// Repeats a call while its leader changes. `call` gets the outcome of the earlier attempts.
    async fn on_key_leader<C: LeaderCall + Send>(
        &self,
        partition: PartitionKey,
        call: impl Fn(Outcome) -> C,
    ) -> Result<Attempted<C::Reply>, BrokerError> {
        let unknown = OnceLock::new();
        let may_repeat = |error: &BrokerError| {
            if error.outcome == Outcome::Indefinite {
                unknown.get_or_init(|| error.outcome);
            }
            match error.reason {
                Reason::OffsetOutOfRange => false,
                // A leader has waited long enough before a definite timeout.
                Reason::TimedOut => error.outcome == Outcome::Indefinite,
                _ => is_transient(error),
            }
        };
        let attempt = || {
            let earlier = unknown.get().copied().unwrap_or(Outcome::Definite);
            self.node.try_on_leader(partition, call(earlier))
        };
        let deadline = Instant::now() + LEADER_TIMEOUT;
        let (reply, earlier) = self.node.retry(deadline, may_repeat, attempt).await?;
        Ok(Attempted { reply, earlier })
    }
}

/// Returns the partition that has all records of a key.
fn partition_of(topic: &Topic, key: &[u8]) -> Result<PartitionId, BrokerError> {
    let partition = partition_for_key(key, topic.assignments.len() as u32);
    let mut earlier = topic.earlier_partition_counts.iter();
    match earlier.all(|count| partition_for_key(key, (*count).max(1)) == partition) {
        true => Ok(PartitionId::new(partition)),
        false => Err(moved_error(topic)),
    }
}

fn moved_error(topic: &Topic) -> BrokerError {
    let message = format!(
        "partitions were added to topic {}, so the records of this key can be in several of them: copy the topic into one that has enough partitions from the start",
        topic.name
    );
    BrokerError::new(Reason::KeyMoved, message)
}
