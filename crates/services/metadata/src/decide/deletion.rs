//! Decides the deletion of queues and streams, and of the topics that they own.

use std::{collections::HashMap, sync::Arc};

use quipu_coordinator::group::GroupId;
use quipu_model::{PartitionId, PartitionKey, TopicId};
use quipu_proto::{
    internal::v1::{TopicDeleted, metadata_record::Record},
    peer::v1::{AlterGroup, BeginDeletion, DeleteOwnedTopic, EndDeletion, change_request::Change},
};

use super::{Decided, id_of, parse_id};
use crate::{
    MetadataImage, Topic,
    error::{BrokerError, Reason},
    group_configs::{
        Deletion, DeletionScope, default_dead_letter_topic, is_owner_label, queue_setting,
        read_topic,
    },
    image::role_record,
    role::{Ownership, Phase, Role},
    state_topics::stream_state_key,
};

/// The effects of one step of a deletion.
#[derive(Debug, Default)]
pub(super) struct Removal {
    topics: Vec<Arc<Topic>>,
    group: Option<AlterGroup>,
    owner: Option<(TopicId, Ownership)>,
}

impl Removal {
    /// Decides a change. Any change that is not a step of a deletion has no effects.
    pub(super) fn of(image: &MetadataImage, change: &Change) -> Result<Self, BrokerError> {
        match change {
            Change::BeginDeletion(begin) => begin_deletion(image, begin),
            Change::EndDeletion(end) => end_deletion(image, end),
            Change::DeleteOwnedTopic(delete) => delete_owned_topic(image, delete),
            _ => Ok(Self::default()),
        }
    }

    pub(super) fn into_records(self, image: &MetadataImage) -> Decided {
        let deleted = self.topics.iter().map(|topic| {
            Record::TopicDeleted(TopicDeleted {
                topic_id: id_of(topic),
                name: topic.name.to_string(),
            })
        });
        let mut records: Vec<_> = deleted.collect();
        records.extend(self.owner.map(|(id, owner)| role_record(id, Some(owner))));
        if let Some(alter) = self.group {
            records.extend(image.group_configs.decide(alter)?);
        }
        Ok(records)
    }
}

/// Stops the deliveries of a queue, and the intake of a topic that it owns.
fn begin_deletion(image: &MetadataImage, begin: &BeginDeletion) -> Result<Removal, BrokerError> {
    let (id, group) = (parse_id(&begin.topic_id), GroupId::new(&begin.group)?);
    let topic = image.topic_by_id(id).ok_or_else(|| {
        let message = format!("the topic of queue {group} was deleted");
        BrokerError::new(Reason::UnknownTopic, message)
    })?;
    image
        .group_configs
        .check_expected(&group, &begin.expected)?;
    if image.group_configs.deletion(id, &group).is_some() {
        return Ok(Removal::default());
    }
    let (token, scope) = (begin.token, begin.scope());
    if scope == DeletionScope::Topic {
        image.cluster_config.check_deletion(topic.name.as_str())?;
    }
    let owner = topic
        .stored_owner()
        .filter(|it| it.role.is_queue() && it.phase == Phase::Live && topic.is_named_like(&group));
    let mark = (Deletion::label(id), Deletion { token, scope }.to_value());
    Ok(Removal {
        topics: Vec::new(),
        group: Some(AlterGroup {
            group: begin.group.clone(),
            set: HashMap::from([mark]),
            reset: vec![queue_setting(id)],
        }),
        owner: owner.map(|it| (id, it.in_phase(Phase::Closed(token)))),
    })
}

/// Removes all that a queue owns. The sender has seen each leader finish what the queue owed.
fn end_deletion(image: &MetadataImage, end: &EndDeletion) -> Result<Removal, BrokerError> {
    let (id, group) = (parse_id(&end.topic_id), GroupId::new(&end.group)?);
    let configs = &image.group_configs;
    let deletion = configs.deletion(id, &group);
    let Some(Deletion { scope, .. }) = deletion.filter(|it| it.token == end.token) else {
        return Ok(Removal::default());
    };
    let is_other = |it: TopicId| it != id && image.topic_by_id(it).is_some();
    let is_shared = configs.topics_of(&group).any(is_other);
    let topic = image.topic_by_id(id);
    let is_namesake = topic.is_some_and(|it| it.is_named_like(&group));
    let mut reset: Vec<_> = configs.given(&group).into_keys().collect();
    reset.retain(|it| match read_topic(it) {
        Some(read) => !is_other(read),
        None => !is_shared || *it == Deletion::label(id) || is_namesake && is_owner_label(it),
    });
    let mut removal = Removal {
        group: Some(AlterGroup {
            group: end.group.clone(),
            set: HashMap::new(),
            reset,
        }),
        ..Removal::default()
    };
    let Some(topic) = topic else {
        return Ok(removal);
    };
    let owner = image.owner_of(topic);
    let is_removed = match scope {
        DeletionScope::Group => false,
        DeletionScope::Owned => {
            is_namesake
                && owner.role.is_queue()
                && owner.phase != Phase::Vacant
                && !end.has_readers
                && is_unneeded(image, topic, Some(&group))
        }
        DeletionScope::Topic => true,
    };
    if is_removed {
        removal.topics.push(Arc::clone(topic));
    } else if is_namesake {
        let starts = end.ends.clone();
        let remaining = remaining_owner(image, &owner, &group);
        removal.owner = remaining.map(|it| (id, Ownership { starts, ..it }));
    }
    let dead = default_dead_letter_topic(&topic.name, &group).and_then(|it| image.topic(&it));
    let is_own = |it: &&Arc<Topic>| {
        image.owner_of(it).role == Role::AmqpDeadLetters && is_unneeded(image, it, None)
    };
    removal.topics.extend(dead.filter(is_own).cloned());
    Ok(removal)
}

/// Returns the owner of a topic after the deletion of the queue with its name, if the next such
/// queue must start after the records of this one. A queue of gRPC or SQS reads a log again.
fn remaining_owner(image: &MetadataImage, owner: &Ownership, group: &GroupId) -> Option<Ownership> {
    let config = image.group_configs.config(group);
    match owner.role {
        role if role.is_queue() => Some(owner.in_phase(Phase::Vacant)),
        _ if !config.queue.follows_amqp => None,
        // No record can store these roles.
        Role::Ambiguous | Role::Schedules | Role::State => None,
        Role::Unclaimed => Some(Ownership::LOG),
        _ => Some(owner.clone()),
    }
}

/// Returns whether a topic ends with its owner, because the cluster allows that and no other front
/// is known to use it.
fn is_unneeded(image: &MetadataImage, topic: &Topic, owner: Option<&GroupId>) -> bool {
    let first = PartitionKey {
        topic: topic.id,
        partition: PartitionId::default(),
    };
    image.owner_of(topic).rules().ends_with_owner
        && image.cluster_config.may_delete_topics
        && other_queue(image, topic, owner).is_none()
        && image.assignment(stream_state_key(first)).is_none()
}

/// Returns a queue of a topic. One that is being deleted counts, because it can owe dead letters.
fn other_queue<'a>(
    image: &'a MetadataImage,
    topic: &Topic,
    owner: Option<&GroupId>,
) -> Option<&'a GroupId> {
    let deleted = image.group_configs.deletions();
    let deleted = deleted.filter(|it| it.0 == topic.id).map(|it| it.1);
    let mut all = image.group_configs.queues_of(topic.id).chain(deleted);
    all.find(|it| Some(*it) != owner)
}

/// A stream owes nothing, so its deletion has one step.
fn delete_owned_topic(
    image: &MetadataImage,
    delete: &DeleteOwnedTopic,
) -> Result<Removal, BrokerError> {
    let mut removal = Removal::default();
    let Some(topic) = image.topic_by_id(parse_id(&delete.topic_id)) else {
        return Ok(removal);
    };
    let (owner, name) = (image.owner_of(topic), &topic.name);
    match Role::of_kind(delete.by()) {
        Role::AmqpStream if !owner.is(Role::AmqpStream) => return Ok(removal),
        Role::AmqpStream if !delete.reader.is_empty() || !is_unneeded(image, topic, None) => {
            removal.owner = Some((topic.id, owner.in_phase(Phase::Vacant)));
            return Ok(removal);
        }
        Role::RedisStream if owner.role != Role::RedisStream => {
            let problem =
                format!("Redis clients cannot delete it: run `quipu topic delete {name}`");
            return Err(owner.refusal(name, problem));
        }
        Role::RedisStream => {
            let reader = Some(delete.reader.as_str()).filter(|it| !it.is_empty());
            if let Some(group) = other_queue(image, topic, None)
                .map(GroupId::as_str)
                .or(reader)
            {
                let problem = format!(
                    "the queue of group {group:?} reads it: delete that queue first, or run `quipu topic delete {name}`"
                );
                return Err(owner.refusal(name, problem));
            }
        }
        _ if name.is_internal() => return Err(super::internal_topic_error(name)),
        _ => {}
    }
    image.cluster_config.check_deletion(name.as_str())?;
    removal.topics.push(Arc::clone(topic));
    Ok(removal)
}
