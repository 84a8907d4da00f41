//! The rights that queues need. A queue is a group and a topic, and its settings can make the
//! broker copy records to a further topic.

use std::collections::HashMap;

use quipu_coordinator::group::GroupId;
use quipu_metadata::{
    BrokerError, DeadLetterTarget, DeletionScope, Ownership, Reason, Role, is_push_setting,
    is_reserved_label, queue_topics,
};
use quipu_model::acl::Operation;
use quipu_queues::{NewQueue, QueueName};
use quipu_replication::Opaque;

use super::{
    Services,
    move_labels::MOVE_LABEL_PREFIX,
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

    /// Authorizes the settings of a queue and, if it is missing, the creation of its topic. The
    /// queue owns a new topic with the name of its group, whichever request creates it.
    pub(super) async fn admit_queue(
        &self,
        queue: &QueueName,
        new: &mut NewQueue,
    ) -> Result<&Opaque<Services>, BrokerError> {
        let services = self.authorize(Operation::AlterConfigs, Resource::Group(&queue.group))?;
        if !self.is_queue(queue) {
            // Another node can have created this queue, or another one of its group.
            services.node.controller()?.catch_up().await?;
        }
        self.authorize_group_settings(&queue.group, &new.settings, &[])?;
        let topic = queue.topic.as_str();
        if services.node.topic(topic).is_err() {
            self.authorize_new_topic(topic)?;
        }
        let owner = new
            .owner
            .take()
            .unwrap_or_else(|| Ownership::new(Role::Queue, topic));
        new.owner = Some(owner).filter(|_| self.may_create_topic(topic));
        Ok(services)
    }

    /// Refuses a new AMQP queue whose group has a topic that the client may not describe. The
    /// controller would refuse it too, but would name that topic.
    pub(super) fn check_hidden_queues(&self, queue: &QueueName) -> Result<(), BrokerError> {
        let image = self.unrestricted().node.metadata.image();
        let topics = image.group_configs.topics_of(&queue.group);
        let mut names = topics.filter_map(|id| Some(&image.topic_by_id(id)?.name));
        if names.all(|it| *it == queue.topic || self.may_describe(Resource::Topic(it.as_str()))) {
            return Ok(());
        }
        let message = format!(
            "group {} has a queue of another topic, whose settings an AMQP queue with this name would change: use another name",
            queue.group
        );
        Err(BrokerError::new(Reason::InvalidConfig, message))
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
        if set
            .keys()
            .chain(reset)
            .any(|name| name.starts_with(MOVE_LABEL_PREFIX))
        {
            return Err(BrokerError::new(
                Reason::InvalidConfig,
                "the labels quipu.label.sqs.move.* are reserved for move tasks: use the actions of SQS",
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
