//! Stores the roles of the topics that a release without roles has created.

use std::{collections::HashMap, sync::Arc};

use quipu_model::TopicName;
use quipu_proto::internal::v1::metadata_record::Record;

use crate::{
    MetadataImage, Topic,
    group_configs::default_dead_letter_topic,
    image::role_record,
    role::{Ownership, Role},
};

/// Returns whether the settings of a topic name an owner that no record has stored.
pub fn lacks_role(image: &MetadataImage, topic: &Topic) -> bool {
    topic.stored_owner().is_none() && image.owner_of(topic).role.has_messages()
}

/// Returns the records of the migration. `declared` has the owners that the AMQP topology names.
/// An ambiguous topic gets no record, so that a change of its settings can resolve it.
pub fn plan_roles(image: &MetadataImage, declared: &HashMap<TopicName, Ownership>) -> Vec<Record> {
    let (mut owners, log) = (Vec::new(), Ownership::LOG);
    for topic in image.topics() {
        let inferred = image.owner_of(topic);
        let declared = declared.get(&topic.name);
        let owner = match (inferred.role, declared) {
            (Role::AmqpQueue | Role::AmqpStream, Some(it)) if it.role == inferred.role => it,
            (Role::Log, Some(it)) if it.role == Role::AmqpStream => it,
            (Role::AmqpStream, _) => &log,
            _ => &*inferred,
        };
        if topic.stored_owner().is_none()
            && (inferred.role.has_messages() || owner.role.has_messages())
        {
            owners.push((topic.id, owner.clone()));
        }
        for group in image.group_configs.queues_of(topic.id) {
            let config = image.group_configs.config(group);
            let (role, retention) = match config.queue.follows_amqp {
                true => (Role::AmqpDeadLetters, "604800000"),
                false => (Role::DeadLetters, "-1"),
            };
            let name = config.dead_letter_topic(&topic.name, group).ok().flatten();
            // A user's own topic for dead letters has another name or other settings.
            let is_brokers = |it: &&Arc<Topic>| {
                Some(&it.name) == default_dead_letter_topic(&topic.name, group).as_ref()
                    && it.stored_owner().is_none()
                    && it.settings.len() == 1
                    && it
                        .settings
                        .get("retention.ms")
                        .is_some_and(|it| it == retention)
            };
            if let Some(dead) = name.and_then(|it| image.topic(&it)).filter(is_brokers) {
                let is_owner = owner.role.is_queue() && topic.is_named_like(group);
                let queue = if is_owner {
                    owner.name.as_str()
                } else {
                    group.as_str()
                };
                owners.push((dead.id, Ownership::new(role, queue)));
            }
        }
    }
    owners.sort_by_key(|it| it.0);
    let records = owners.into_iter();
    records
        .map(|(topic, owner)| role_record(topic, Some(owner)))
        .collect()
}

/// Returns a line for the status of the cluster if topics are ambiguous.
pub fn ambiguity_note(image: &MetadataImage) -> Option<String> {
    const MAX_LISTED: usize = 20;
    let ambiguous = image
        .topics()
        .filter(|it| image.owner_of(it).role == Role::Ambiguous);
    let mut names: Vec<_> = ambiguous.map(|it| it.name.as_str()).collect();
    names.sort_unstable();
    let count = names.len();
    names.truncate(MAX_LISTED);
    (count > 0).then(|| {
        format!(
            "{count} topic(s) have an ambiguous role, so none of their records are deleted ({}): if both a stream and a queue use one, delete the queue or reset redis.stream.enable; otherwise, give it another retention.ms and retention.bytes, or delete it if nobody needs its records",
            names.join(", ")
        )
    })
}

#[cfg(test)]
mod tests;
