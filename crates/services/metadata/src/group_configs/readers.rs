//! The topics that a group reads without a queue, as Kafka's share groups do. The settings of the
//! group apply to them too, so the controller must know them. Each is a label of the group.
//!
//! The label is `true` until its topic grows. From then on, it has the number of the first
//! partition that was added while the group was reading.

use std::collections::HashMap;

use quipu_coordinator::group::GroupId;
use quipu_model::{PartitionKey, TopicId};
use quipu_proto::{
    internal::v1::{GroupConfigChanged, metadata_record::Record},
    peer::v1::AlterGroup,
};

use super::{GroupConfigs, MAX_GROUPS};
use crate::error::{BrokerError, Reason};

const PREFIX: &str = "quipu.label.reader.";
/// A reader needs no right to change settings, so it must leave room for those who have it.
const MAX_READER_GROUPS: usize = MAX_GROUPS / 2;
const MAX_READ_TOPICS: usize = 256;

/// Returns the topic of a reader's label.
pub(crate) fn read_topic(name: &str) -> Option<TopicId> {
    TopicId::parse(name.strip_prefix(PREFIX)?)
}

impl GroupConfigs {
    /// Returns the topics that a group has read as a share group, including deleted ones.
    pub(crate) fn read_topics(&self, group: &GroupId) -> impl Iterator<Item = TopicId> {
        let own = self.by_group.get(group).into_iter();
        own.flat_map(|own| own.given.keys().filter_map(|name| read_topic(name)))
    }

    /// Returns the change that notes a reader, unless it is known.
    ///
    /// # Errors
    /// Returns an error at a limit. Without the note, the group could miss records of the topic.
    pub fn add_reader(
        &self,
        group: &GroupId,
        topic: TopicId,
    ) -> Result<Option<AlterGroup>, BrokerError> {
        let label = format!("{PREFIX}{topic}");
        if self.is_queue(topic, group)
            || self.deletion(topic, group).is_some()
            || self.setting(group, &label).is_some()
        {
            return Ok(None);
        }
        let refused = |message| Err(BrokerError::new(Reason::InvalidRequest, message));
        if !self.contains(group) && self.by_group.size() >= MAX_READER_GROUPS {
            return refused(format!(
                "share group {group} cannot begin to read, because {MAX_READER_GROUPS} groups are queues or share groups or have settings: delete the unused ones"
            ));
        }
        if self.read_topics(group).count() >= MAX_READ_TOPICS {
            return refused(format!(
                "share group {group} already reads {MAX_READ_TOPICS} topics: use another group, or delete its offsets of the topics that it has left"
            ));
        }
        Ok(Some(AlterGroup {
            group: group.as_str().to_owned(),
            set: HashMap::from([(label, true.to_string())]),
            reset: Vec::new(),
        }))
    }

    /// Returns the records that tell the readers of a topic about its first new partition.
    pub(crate) fn note_growth(&self, first: PartitionKey) -> Vec<Record> {
        let label = format!("{PREFIX}{}", first.topic);
        let readers = self
            .groups()
            .filter(|it| self.setting(it, &label) == Some("true"));
        let changes = readers.map(|group| {
            let mut config = self.with_secrets(group);
            config.insert(label.clone(), first.partition.to_string());
            let group = group.as_str().to_owned();
            Record::GroupConfigChanged(GroupConfigChanged { group, config })
        });
        changes.collect()
    }

    /// Returns whether a partition was added after a share group had begun to read its topic.
    pub fn is_added_for(&self, group: &GroupId, key: PartitionKey) -> bool {
        let label = self.setting(group, &format!("{PREFIX}{}", key.topic));
        let first = label.and_then(|it| it.parse::<u32>().ok());
        first.is_some_and(|first| first <= key.partition.get())
    }

    /// Returns the change that forgets the topics that a group has left, if there are any.
    pub fn remove_readers(
        &self,
        group: &GroupId,
        has_left: impl Fn(TopicId) -> bool,
    ) -> Option<AlterGroup> {
        let left = self.read_topics(group).filter(|it| has_left(*it));
        let reset: Vec<_> = left.map(|topic| format!("{PREFIX}{topic}")).collect();
        (!reset.is_empty()).then(|| AlterGroup {
            group: group.as_str().to_owned(),
            set: HashMap::new(),
            reset,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_group_is_refused_a_topic_that_cannot_be_noted() {
        let topic = |number: usize| TopicId::from_bytes((number as u128 + 100).to_be_bytes());
        let (mut configs, group) = (GroupConfigs::default(), GroupId::new("g").unwrap());
        let labels = (0..MAX_READ_TOPICS).map(|it| format!("{PREFIX}{}", topic(it)));
        configs.apply(GroupConfigChanged {
            group: "g".to_owned(),
            config: labels.map(|it| (it, "true".to_owned())).collect(),
        });
        assert_eq!(configs.add_reader(&group, topic(0)).unwrap(), None);
        let refused = configs.add_reader(&group, topic(MAX_READ_TOPICS));
        assert!(refused.unwrap_err().message.contains("reads 256 topics"));
    }
}
