//! The queues and streams that own topics, and the names that their users gave them.

use quipu_model::TopicName;
use quipu_proto::v1::ListTopicOwnersRequest;

use super::Operations;
use crate::{
    error::{Error, ErrorKind, ErrorReason, Result},
    rpc::operations,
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

impl Operations {
    /// Returns the owners of the topics that the client may describe, sorted by topic. Plain logs
    /// and internal topics are left out.
    ///
    /// # Errors
    /// Returns an error if no broker responds. Its kind is [`ErrorKind::Malformed`] if the broker
    /// is too old to know owners.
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

    /// Returns the topic of a queue or a stream, such as `orders_._new` for the Redis stream
    /// `orders:new`.
    ///
    /// A valid topic name is returned unchanged, without a request. So is any name if the broker is
    /// too old to know owners. The call that uses the name then reports the error.
    ///
    /// # Errors
    /// Returns an error if no queue or stream has the name, or if several have it.
    pub async fn resolve_topic(&self, name: &str) -> Result<String> {
        let Err(invalid) = TopicName::new(name) else {
            return Ok(name.to_owned());
        };
        let mut owners = match self.topic_owners().await {
            Err(error) if error.kind() == ErrorKind::Malformed => return Ok(name.to_owned()),
            listed => listed?,
        };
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
