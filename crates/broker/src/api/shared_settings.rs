//! The queues of one group share their settings. A new queue must not make the others lose
//! messages. Programs rely on all other changes.

use std::collections::HashMap;

use quipu_metadata::{BrokerError, GroupConfig, MetadataImage, Reason, queue_topics};
use quipu_model::TopicName;
use quipu_queues::{NewQueue, QueueName};

use super::session::{Resource, Session};

const SQS_LABEL_PREFIX: &str = "quipu.label.sqs.";

impl Session {
    /// Refuses a new queue whose settings could make another queue of its group lose messages.
    pub(super) fn check_shared_settings(
        &self,
        queue: &QueueName,
        new: &NewQueue,
    ) -> Result<(), BrokerError> {
        let image = self.unrestricted().node.metadata.image();
        let Some(other) = self.other_queue(&image, queue) else {
            return Ok(());
        };
        let (configs, group) = (&image.group_configs, &queue.group);
        let given = configs.given(group);
        let mut wanted = new.settings.clone();
        wanted.retain(|name, _| !new.keep_existing_settings || !given.contains_key(name));
        let exists = |id| image.topic_by_id(id).is_some();
        let alter = configs.change_for_queue((&queue.topic, group), wanted, exists)?;
        let mut after = HashMap::clone(&given);
        after.extend(alter.set.clone());
        let changes = alter.set.keys();
        let changes = changes.filter_map(|name| describe_loss(name, &given, &after));
        let Some(change) = changes.min() else {
            return Ok(());
        };
        let message = format!(
            "group {group} also has {other}, and the queues of a group share their settings. The new queue would change {change}, with which that queue can lose messages: use another group or the same value, or change that queue first"
        );
        Err(BrokerError::new(Reason::InvalidConfig, message))
    }

    /// Refuses a new AMQP queue if its group has another queue, which would get the rules of AMQP.
    pub(super) fn check_unshared_group(&self, queue: &QueueName) -> Result<(), BrokerError> {
        let image = self.unrestricted().node.metadata.image();
        let Some(other) = self.other_queue(&image, queue) else {
            return Ok(());
        };
        let message = format!(
            "group {} has {other}, whose settings an AMQP queue with this name would change: use another name",
            queue.group
        );
        Err(BrokerError::new(Reason::InvalidConfig, message))
    }

    /// Describes a queue that the group has on another topic.
    fn other_queue(&self, image: &MetadataImage, queue: &QueueName) -> Option<String> {
        let given = image.group_configs.given(&queue.group);
        let topics = queue_topics(&given).filter_map(|id| image.topic_by_id(id));
        let names = topics.map(|it| &it.name).filter(|it| **it != queue.topic);
        let other: &TopicName = names.min_by_key(|it| it.as_str())?;
        Some(match self.may_describe(Resource::Topic(other.as_str())) {
            true => format!("the queue of topic {other}"),
            false => "a queue of another topic".to_owned(),
        })
    }
}

/// Describes the change of a setting, unless it is harmless.
fn describe_loss(
    name: &str,
    given: &HashMap<String, String>,
    after: &HashMap<String, String>,
) -> Option<String> {
    let value = after.get(name)?;
    if name.starts_with(SQS_LABEL_PREFIX) {
        return (given.get(name) != Some(value)).then(|| format!("the label {name:?}"));
    }
    let default = GroupConfig::default_of(name)?;
    let before = given.get(name).map_or(default, String::as_str);
    GroupConfig::loss(name, before, after)?;
    Some(format!("{name} from {before:?} to {value:?}"))
}
