//! The rights that queues need. A queue is a group and a topic, and its settings can make the
//! broker copy records to a further topic.

use std::collections::HashMap;

use quipu_coordinator::group::GroupId;
use quipu_metadata::{
    BrokerError, DeadLetterTarget, DeletionScope, Reason, is_push_setting, is_reserved_label,
    queue_topics,
};
use quipu_model::acl::Operation;
use quipu_queues::{NewQueue, QueueName};
use quipu_replication::Opaque;

use super::{
    Services,
    session::{Resource, Session},
};

impl Session {
    /// Authorizes an operation on a queue, and checks that the topic has queues. The operation
    /// applies to the group. The topic is only described or read.
    pub(super) fn authorize_queue(
        &self,
        operation: Operation,
        queue: &QueueName,
    ) -> Result<&Opaque<Services>, BrokerError> {
        self.authorize(operation, Resource::Group(&queue.group))?;
        let on_topic = match operation {
            Operation::Describe => Operation::Describe,
            _ => Operation::Read,
        };
        let services = self.authorize(on_topic, Resource::Topic(queue.topic.as_str()))?;
        services.queues.queue_topic(queue)?;
        Ok(services)
    }

    /// Authorizes the settings of a queue and, if it is missing, the creation of its topic.
    pub(super) fn authorize_new_queue(
        &self,
        queue: &QueueName,
        new: &NewQueue,
    ) -> Result<&Opaque<Services>, BrokerError> {
        let services = self.authorize(Operation::AlterConfigs, Resource::Group(&queue.group))?;
        self.authorize_group_settings(&queue.group, &new.settings, &[])?;
        if services.node.topic(queue.topic.as_str()).is_err() {
            self.authorize_new_topic(queue.topic.as_str())?;
        }
        Ok(services)
    }

    /// Returns what the deletion of a queue may remove, given the client's rights on its topic.
    pub(super) fn deletion_scope(&self, queue: &QueueName) -> DeletionScope {
        match self.may(Operation::Delete, Resource::Topic(queue.topic.as_str())) {
            true => DeletionScope::Owned,
            false => DeletionScope::Group,
        }
    }

    pub(super) fn is_queue(&self, queue: &QueueName) -> bool {
        let image = self.unrestricted().node.metadata.image();
        image
            .topic(&queue.topic)
            .is_some_and(|topic| image.group_configs.is_queue(topic.id, &queue.group))
    }

    /// Returns whether a queue exists and `new` would not change it.
    pub(super) fn is_declared(&self, queue: &QueueName, new: &NewQueue) -> bool {
        let image = self.unrestricted().node.metadata.image();
        let given = image.group_configs.given(&queue.group);
        self.is_queue(queue)
            && new.settings.iter().all(|(name, value)| {
                given
                    .get(name)
                    .is_some_and(|known| new.keep_existing_settings || known == value)
            })
    }

    /// Checks that new settings of a group make the broker do nothing that the client may not do.
    pub(super) fn authorize_group_settings(
        &self,
        group: &GroupId,
        set: &HashMap<String, String>,
        reset: &[String],
    ) -> Result<(), BrokerError> {
        if set.keys().chain(reset).any(|name| is_push_setting(name)) {
            return Err(BrokerError::new(
                Reason::InvalidConfig,
                "the settings quipu.push.* are reserved for push subscriptions: use quipu push",
            ));
        }
        // One of them would let a reader of a topic suspend its retention by size.
        if set.keys().chain(reset).any(|name| is_reserved_label(name)) {
            return Err(BrokerError::new(
                Reason::InvalidConfig,
                "the labels quipu.label.amqp.* and quipu.label.deletion.*, and quipu.label.sqs.topic, are reserved for the brokers: use another name",
            ));
        }
        let services = self.unrestricted();
        let given = services.node.metadata.image().group_configs.given(group);
        for topic in queue_topics(&given).chain(queue_topics(set)) {
            self.check(Operation::Read, Resource::TopicId(topic))?;
        }
        match DeadLetterTarget::of(set, group)? {
            DeadLetterTarget::Default => Ok(()),
            DeadLetterTarget::Topic(name) => {
                self.check(Operation::Write, Resource::Topic(name.as_str()))?;
                match services.node.topic(name.as_str()) {
                    Ok(_) => Ok(()),
                    Err(_) => self.authorize_new_topic(name.as_str()).map(drop),
                }
            }
            DeadLetterTarget::Template => self.check(Operation::AlterConfigs, Resource::Cluster),
        }
    }
}
