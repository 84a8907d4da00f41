//! Applies the table of roles to the requests of clients about topics and groups.

use std::collections::HashMap;

use quipu_coordinator::group::GroupId;
use quipu_model::{TopicId, TopicName};
use quipu_proto::{
    internal::v1::metadata_record::Record,
    peer::v1::{AlterGroup, AlterTopic},
};

use crate::{
    MetadataImage, Topic,
    error::{BrokerError, Reason},
    group_configs::{is_reserved_label, queue_setting},
    image::{enables_stream, redis_stream, resembles_amqp, role_record},
    role::{Ownership, Role},
};

type Settings = HashMap<String, String>;

/// Returns the settings of a topic after a change. A fixed setting has no other default.
pub(super) fn altered_settings(
    image: &MetadataImage,
    topic: &Topic,
    alter: AlterTopic,
) -> Result<Settings, BrokerError> {
    let owner = image.owner_of(topic);
    let mut settings = HashMap::clone(&topic.settings);
    for (name, value) in &alter.set {
        if settings.get(name) != Some(value) {
            owner.check_setting(&topic.name, name, value)?;
        }
    }
    let is_fixed = |name: &str, value: &str| owner.rules().fixed.contains(&(name, value.trim()));
    settings.retain(|name, value| !alter.reset.contains(name) || is_fixed(name, value));
    settings.extend(alter.set);
    if owner.role == Role::Mirror && topic.settings_after(&settings) != *topic.settings {
        topic.check_unmirrored("takes this setting from its source")?;
    }
    if enables_stream(&settings) && !topic.enables_stream() {
        // The ids of the stream would fall if the cluster's default changed.
        let kind = topic.config.settings().remove("message.timestamp.type");
        settings
            .entry("message.timestamp.type".to_owned())
            .or_insert(kind.unwrap_or_default());
    }
    Ok(settings)
}

/// Returns the record for the role that a client's settings give a new or an altered topic.
pub(super) fn role_by_settings(
    image: &MetadataImage,
    (id, name): (TopicId, &TopicName),
    settings: &Settings,
) -> Option<Record> {
    let known = image.topic_by_id(id);
    let before = known.map_or(Role::Log, |it| image.owner_of(it).role);
    let is_stored = known.is_some_and(|it| it.stored_owner().is_some());
    let mut owner = match (before, enables_stream(settings)) {
        (Role::Ambiguous, _) | (Role::RedisStream, true) => return None,
        (_, true) => redis_stream(name),
        (Role::RedisStream, false) => Ownership::LOG,
        (Role::Unclaimed, false) if is_stored => Ownership::LOG,
        (Role::Log | Role::Unclaimed, false) if !is_stored && resembles_amqp(settings) => {
            Ownership::LOG
        }
        _ => return None,
    };
    if let Some(stored) = known.and_then(|it| it.stored_owner()) {
        owner.succeed(stored);
    }
    Some(role_record(id, Some(owner)))
}

pub(super) fn is_fifo_name(name: &TopicName) -> bool {
    name.as_str().ends_with(".fifo")
}

pub(super) fn check_growth(image: &MetadataImage, topic: &Topic) -> Result<(), BrokerError> {
    let is_sqs = |group: GroupId| image.group_configs.config(&group).is_sqs_queue;
    let owner = image.owner_of(topic);
    if is_fifo_name(&topic.name)
        && (owner.role == Role::SqsQueue || image.namesake(topic).is_some_and(is_sqs))
    {
        let problem = "more partitions would end its deduplication: use several queues";
        let owner = Ownership::new(Role::SqsQueue, topic.name.as_str());
        return Err(owner.refusal(&topic.name, problem));
    }
    owner.check_growth(&topic.name)
}

pub(super) fn check_deletion(image: &MetadataImage, topic: &Topic) -> Result<(), BrokerError> {
    image.owner_of(topic).check_deletion(&topic.name)
}

/// Checks that a change of a group's settings leaves those of the life cycle alone.
pub(super) fn check_group(image: &MetadataImage, alter: &AlterGroup) -> Result<(), BrokerError> {
    let group = GroupId::new(&alter.group)?;
    let topic = TopicName::new(&alter.group).ok();
    let owned = topic.and_then(|it| image.topic(&it));
    let owned = owned.filter(|it| image.owner_of(it).role.is_queue());
    let membership = owned.map(|it| queue_setting(it.id));
    let is_changed = |name: &&String| {
        image.group_configs.setting(&group, name) != alter.set.get(*name).map(String::as_str)
    };
    let mut changed = alter.set.keys().chain(&alter.reset).filter(is_changed);
    match changed.find(|it| is_reserved_label(it) || Some(*it) == membership.as_ref()) {
        Some(name) => Err(BrokerError::new(
            Reason::InvalidConfig,
            format!(
                "the setting {name:?} belongs to the queue of group {:?}: declare the queue again, or use `quipu queue delete`",
                alter.group
            ),
        )),
        None => Ok(()),
    }
}
