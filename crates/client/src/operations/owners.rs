//! The queues and streams that own topics, and the names that their users gave them.

use std::collections::{BTreeSet, HashMap};

use quipu_model::TopicName;
use quipu_proto::v1::{ListQueuesRequest, ListTopicOwnersRequest};

use super::Operations;
use crate::{
    error::{Error, ErrorReason, Result},
    rpc::{operations, queue},
};

/// The owner of a topic that is not a plain log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicOwner {
    /// The name of the topic.
    pub topic: String,
    /// The role of the topic, such as `queue`, `amqp-queue`, `redis-stream` or `dead-letters`.
    pub role: String,
    /// The name that the user gave the queue or the stream. Empty if the role has no owner.
    pub name: String,
    /// Whether the topic has the messages of `name`, rather than its dead letters or its state.
    pub has_messages: bool,
    /// `live`, `deleting`, or `deleted` if the topic has outlasted its owner.
    pub state: String,
    /// A text for people, such as `AMQP queue "billing:invoices"`.
    pub description: String,
}

/// Returns whether a name is a valid topic name that no queue or stream has to escape.
fn is_plain(name: &str) -> bool {
    /// A longer name of an AMQP queue is shortened.
    const MAX_QUEUE_BYTES: usize = 120;
    let is_special = name.len() > MAX_QUEUE_BYTES
        || name.starts_with("__")
        || name.starts_with("vh-")
        || name.contains("_.");
    TopicName::new(name).is_ok_and(|it| it.is_internal() || !is_special)
}

impl Operations {
    /// Returns the owners of the topics that the client may describe, sorted by topic. Plain logs
    /// and internal topics are left out.
    ///
    /// # Errors
    /// Returns an error if no broker responds.
    pub async fn topic_owners(&self) -> Result<Vec<TopicOwner>> {
        let call = operations::LIST_TOPIC_OWNERS.with(&ListTopicOwnersRequest {});
        let owners = self.cluster.call_idempotent(&call).await?.owners;
        let owners = owners.into_iter().map(|it| TopicOwner {
            topic: it.topic,
            role: it.role,
            name: it.name,
            has_messages: it.has_messages,
            state: it.state,
            description: it.description,
        });
        Ok(owners.collect())
    }

    /// Returns the names that users gave AMQP queues, by the derived names of their groups.
    ///
    /// # Errors
    /// Returns the errors of [`Operations::topic_owners`].
    pub async fn group_owners(&self) -> Result<HashMap<String, String>> {
        let call = operations::LIST_TOPIC_OWNERS.with(&ListTopicOwnersRequest {});
        let groups = self.cluster.call_idempotent(&call).await?.groups;
        Ok(groups.into_iter().map(|it| (it.group, it.name)).collect())
    }

    /// Returns the group that a user means for a queue of `topic`. The name of an AMQP queue stands
    /// for its group, and that of the topic's owner for the default group.
    ///
    /// Any other name is returned unchanged. So is the group of an existing queue of `topic`.
    ///
    /// # Errors
    /// Returns an error if no broker responds, or if several AMQP queues have the name.
    pub async fn resolve_group(&self, topic: &str, name: &str) -> Result<String> {
        if name.is_empty() || name == topic || is_plain(name) {
            return Ok(name.to_owned());
        }
        let call = operations::LIST_TOPIC_OWNERS.with(&ListTopicOwnersRequest {});
        let known = self.cluster.call_idempotent(&call).await?;
        let mut owners = known.owners.iter();
        let named = known.groups.iter().filter(|it| it.name == name);
        let groups: BTreeSet<&str> =
            match owners.any(|it| it.has_messages && it.topic == topic && it.name == name) {
                true => BTreeSet::from([topic]),
                false => named.map(|it| it.group.as_str()).collect(),
            };
        if groups.is_empty() || self.is_queue(topic, name).await? {
            return Ok(name.to_owned());
        }
        match Vec::from_iter(groups).as_slice() {
            [group] => Ok((*group).to_owned()),
            several => Err(Error::invalid(format_args!(
                "several AMQP queues have the name {name:?}: use the group {}",
                several.join(", or ")
            ))),
        }
    }

    /// Returns the topic of the only owner with a valid topic name that no topic has.
    async fn escaped_topic(&self, name: &str) -> Option<String> {
        if is_plain(name) {
            return None;
        }
        let mut owners = self.topic_owners().await.ok()?;
        owners.retain(|it| it.has_messages && it.name == name && it.topic != name);
        let owner = owners.pop().filter(|_| owners.is_empty())?;
        let error = self.cluster.describe_topic(name).await.err()?;
        error.is_unknown_resource().then_some(owner.topic)
    }

    async fn is_queue(&self, topic: &str, group: &str) -> Result<bool> {
        let call = queue::LIST_QUEUES.with(&ListQueuesRequest {
            group: group.to_owned(),
        });
        let listed = self.cluster.call_idempotent(&call).await?.queues;
        let mut names = listed.into_iter().filter_map(|it| it.queue);
        Ok(names.any(|it| it.topic == topic && it.group == group))
    }

    /// Returns the topic of a queue or a stream, such as `orders_._new` for the Redis stream
    /// `orders:new`.
    ///
    /// A valid topic name is returned unchanged, unless only a queue or a stream has it, such as
    /// `__jobs`. Most need no request.
    ///
    /// # Errors
    /// Returns an error if no queue or stream has the name, or if several have it.
    pub async fn resolve_topic(&self, name: &str) -> Result<String> {
        let Err(invalid) = TopicName::new(name) else {
            return Ok(self
                .escaped_topic(name)
                .await
                .unwrap_or_else(|| name.to_owned()));
        };
        let mut owners = self.topic_owners().await?;
        owners.retain(|it| it.has_messages && it.name == name);
        match owners.as_slice() {
            [owner] => Ok(owner.topic.clone()),
            [] => Err(Error::refused(
                ErrorReason::UnknownTopic,
                format_args!(
                    "no topic, queue or stream has this name, and `quipu topic list` lists them; {invalid}"
                ),
            )),
            several => {
                let choice = |it: &TopicOwner| format!("{} for {}", it.topic, it.description);
                let choices: Vec<_> = several.iter().map(choice).collect();
                Err(Error::invalid(format_args!(
                    "several queues or streams have the name {name:?}: use the topic {}",
                    choices.join(", or ")
                )))
            }
        }
    }
}
