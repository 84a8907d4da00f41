//! Finds the role of a topic.
//!
//! A release without roles marks its topics with labels and settings. They decide until a record
//! stores the role. A plain log needs no record.

use std::{borrow::Cow, collections::HashMap, sync::Arc};

use quipu_coordinator::group::GroupId;
use quipu_model::{Offset, PartitionId, REDIS_STREAM, TopicId, TopicName};
use quipu_proto::internal::v1::{TopicRoleChanged, metadata_record::Record};

use super::{ImageError, MetadataImage, Topic, topic_id};
use crate::{
    group_configs::{AMQP_TOPIC_LABEL, SQS_TOPIC_LABEL},
    role::{Ownership, Phase, Role},
    stream_names::key_of,
};

type Settings = HashMap<String, String>;

fn has(settings: &Settings, name: &str, value: &str) -> bool {
    let given = settings.get(name);
    given.is_some_and(|it| it.trim().eq_ignore_ascii_case(value))
}

/// Returns whether Redis clients may list and trim a topic with these settings.
pub(crate) fn enables_stream(settings: &Settings) -> bool {
    has(settings, REDIS_STREAM, "true")
}

/// Returns whether the settings have the two that AMQP gives each of its topics.
pub(crate) fn resembles_amqp(settings: &Settings) -> bool {
    has(settings, "message.timestamp.type", "LogAppendTime")
        && has(settings, "max.message.bytes", "17825792")
}

/// Returns whether the settings have a limit that is safe only for an AMQP queue's own topic.
fn has_amqp_limits(settings: &Settings) -> bool {
    resembles_amqp(settings)
        && has(settings, "segment.bytes", "33554432")
        && (has(settings, "retention.ms", "3600000")
            || has(settings, "retention.bytes", "134217728"))
}

/// Returns the ownership of a topic that is a Redis stream.
pub fn redis_stream(topic: &TopicName) -> Ownership {
    let name = match key_of(topic).map(String::from_utf8) {
        Some(Ok(key)) => key,
        _ => topic.to_string(),
    };
    Ownership::new(Role::RedisStream, name)
}

/// Returns the record that stores a role. `None` leaves it to the settings of the topic.
pub(crate) fn role_record(topic: TopicId, owner: Option<Ownership>) -> Record {
    Record::TopicRoleChanged(TopicRoleChanged {
        topic_id: topic.as_bytes().to_vec().into(),
        role: owner.map(Into::into),
    })
}

impl Topic {
    /// Returns the role if a record has stored it.
    pub fn stored_owner(&self) -> Option<&Ownership> {
        self.owner.as_deref()
    }

    /// Returns the token of the deletion or the claim that keeps clients from writing.
    pub fn closed_by(&self) -> Option<u64> {
        match self.owner.as_ref()?.phase {
            Phase::Closed(token) => Some(token),
            _ => None,
        }
    }

    /// Returns whether Redis clients may list and trim the topic.
    pub fn enables_stream(&self) -> bool {
        enables_stream(&self.settings)
    }

    /// Returns whether a queue with this group has the name of the topic, as its owner does.
    pub fn is_named_like(&self, group: &GroupId) -> bool {
        group.as_str() == self.name.as_str()
    }

    /// Returns the first offset that a new queue may deliver. The earlier records of a topic with
    /// the queue's name were those of deleted queues.
    pub fn queue_start(&self, group: &GroupId, partition: PartitionId) -> Offset {
        let owner = self.owner.as_ref().filter(|_| self.is_named_like(group));
        owner.map_or(Offset::ZERO, |it| it.start(partition))
    }
}

impl MetadataImage {
    /// Returns the role and the owner of a topic.
    pub fn owner_of<'a>(&self, topic: &'a Topic) -> Cow<'a, Ownership> {
        match topic.stored_owner() {
            Some(stored) => Cow::Borrowed(stored),
            None => Cow::Owned(self.infer_owner(topic)),
        }
    }

    /// Returns whether a queue or a stream may claim a topic if it is empty.
    pub fn is_unclaimed(&self, topic: &Topic) -> bool {
        topic.is_automatic && self.owner_of(topic).role == Role::Unclaimed
    }

    /// Returns whether a new owner with this role takes over a topic, provided that an unclaimed
    /// one is empty.
    pub fn may_claim(&self, topic: &Topic, role: Role) -> bool {
        // A topic that ends with its owner has no other purpose, so any kind of owner gets it.
        let fits = |old: Role| {
            old == role
                || old.rules().ends_with_owner
                    && role.has_messages()
                    && topic.assignments.len() == 1
        };
        let is_vacant = |it: &Ownership| it.phase == Phase::Vacant && fits(it.role);
        role != Role::Log && self.is_unclaimed(topic)
            || topic.stored_owner().is_some_and(is_vacant) && self.namesake(topic).is_none()
    }

    /// Returns the group of the queue with the name of a topic, even if it is being deleted.
    pub fn namesake(&self, topic: &Topic) -> Option<GroupId> {
        let configs = &self.group_configs;
        GroupId::new(topic.name.as_str())
            .ok()
            .filter(|it| configs.is_queue(topic.id, it) || configs.deletion(topic.id, it).is_some())
    }

    fn infer_owner(&self, topic: &Topic) -> Ownership {
        let (name, settings) = (topic.name.as_str(), &*topic.settings);
        if topic.name.is_internal() {
            return Ownership::of(Role::State);
        }
        if topic.name.is_schedule_topic() {
            return Ownership::of(Role::Schedules);
        }
        let group = self.namesake(topic);
        let label = |label| self.group_configs.setting(group.as_ref()?, label);
        let is_amqp = label(AMQP_TOPIC_LABEL) == Some(name);
        let is_sqs = label(SQS_TOPIC_LABEL).and_then(TopicId::parse) == Some(topic.id);
        match (is_amqp, is_sqs, enables_stream(settings)) {
            // The label has only the name, and can have outlived an earlier topic.
            (true, false, false) if has(settings, "message.timestamp.type", "LogAppendTime") => {
                Ownership::new(Role::AmqpQueue, name)
            }
            _ if has_amqp_limits(settings) => Ownership::of(Role::Ambiguous),
            (false, true, false) => Ownership::new(Role::SqsQueue, name),
            (false, false, true) => redis_stream(&topic.name),
            (false, false, false)
                if resembles_amqp(settings) && !settings.contains_key("segment.ms") =>
            {
                Ownership::new(Role::AmqpStream, name)
            }
            (false, false, false)
                if topic.is_automatic
                    && self.group_configs.queues_of(topic.id).next().is_none() =>
            {
                Ownership::of(Role::Unclaimed)
            }
            (false, false, false) => Ownership::LOG,
            _ => Ownership::of(Role::Ambiguous),
        }
    }

    pub(super) fn change_role(&mut self, changed: TopicRoleChanged) -> Result<(), ImageError> {
        let id = topic_id(&changed.topic_id, "TopicRoleChanged")?;
        let old = self.topics.get(&id).ok_or(ImageError::NoSuchTopic { id })?;
        let owner = changed.role.map(Ownership::from);
        let role = owner.as_ref().map(|it| it.role);
        self.put(Topic {
            config: self
                .cluster_config
                .topic_config(&old.name, role, &old.settings)?,
            is_automatic: old.is_automatic && role.is_none_or(|it| it == Role::Unclaimed),
            owner: owner.map(Arc::new),
            ..Topic::clone(old)
        });
        Ok(())
    }

    /// New records reuse the offsets after the end of a recovered partition. A later queue must
    /// not take them for those of a deleted one.
    pub(super) fn limit_queue_start(&mut self, id: TopicId, partition: u32, end: u64) {
        let Some(old) = self.topics.get(&id) else {
            return;
        };
        let mut topic = Topic::clone(old);
        let Some(owner) = topic.owner.as_mut().map(Arc::make_mut) else {
            return;
        };
        // Retention must not take them for the copied records of a mirror either.
        for offsets in [&mut owner.starts, &mut owner.copied_ends] {
            if let Some(offset) = offsets.get_mut(partition as usize) {
                *offset = end.min(*offset);
            }
        }
        self.put(topic);
    }
}
