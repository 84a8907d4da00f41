//! Creates and describes queues.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use futures::{StreamExt, TryStreamExt, future::BoxFuture, stream};
use quipu_coordinator::group::GroupId;
use quipu_metadata::{
    Author, BrokerError, MetadataImage, Ownership, Provision, Reason, Topic, queue_setting,
    queue_state_key,
};
use quipu_model::{Offset, PartitionId, PartitionKey, TopicId};

use crate::{
    messages::{QueueLength, QueueName},
    operations::{Describe, Open, Operation},
    queues::Queues,
    scheduled,
};

/// The maximum number of partitions that one request addresses at the same time.
const MAX_CONCURRENT_PARTITIONS: usize = 64;
const OFFSET_RESET: &str = "share.auto.offset.reset";

type Settings = HashMap<String, String>;

/// Returns further settings of a queue, whose names have the id of its topic, and one to reset.
pub(crate) type ByTopic<'a> =
    &'a (dyn Fn(TopicId) -> Result<(Settings, String), BrokerError> + Sync);

/// The parameters of a new queue.
#[derive(Clone, Debug, Default)]
pub struct NewQueue {
    /// The number of partitions if the topic is created. `None` means one.
    pub partitions: Option<u32>,
    /// The settings of the topic if it is created.
    pub topic_settings: HashMap<String, String>,
    /// The settings of the group.
    pub settings: HashMap<String, String>,
    /// Whether the values that the group already has take precedence over `settings`.
    pub keep_existing_settings: bool,
    /// The first offsets. In other partitions, `share.auto.offset.reset` applies.
    pub start_offsets: HashMap<PartitionId, Offset>,
    /// The owner of a topic that is created or claimed, if it has the name of the group.
    pub owner: Option<Ownership>,
    /// Settings that the group must have before the change. An empty value means none.
    pub expected: HashMap<String, String>,
}

impl Queues {
    /// Returns the topic of a queue.
    ///
    /// # Errors
    /// Returns an error if the topic does not exist or has never had a queue.
    pub fn queue_topic(&self, name: &QueueName) -> Result<Arc<Topic>, BrokerError> {
        self.node.check_ready()?;
        let topic = &self.node.topic(name.topic.as_str())?.topic;
        let first = PartitionKey {
            topic: topic.id,
            partition: PartitionId::default(),
        };
        match self
            .node
            .metadata
            .image()
            .assignment(queue_state_key(first))
        {
            Some(_) => Ok(Arc::clone(topic)),
            None => Err(name.unknown_error()),
        }
    }

    /// Creates a queue and its topic. If the queue exists, only changes its settings.
    ///
    /// # Errors
    /// Returns an error if a setting is invalid, or if the cluster cannot store the queue now.
    pub fn create_queue<'a>(
        self: &'a Arc<Self>,
        name: &'a QueueName,
        new: NewQueue,
        author: Author<'a>,
    ) -> BoxFuture<'a, Result<Arc<Topic>, BrokerError>> {
        Box::pin(self.create_with(name, new, None, author))
    }

    pub(crate) async fn create_with(
        self: &Arc<Self>,
        name: &QueueName,
        mut new: NewQueue,
        by_topic: Option<ByTopic<'_>>,
        author: Author<'_>,
    ) -> Result<Arc<Topic>, BrokerError> {
        self.node.check_ready()?;
        let (image, group) = (self.node.metadata.image(), &name.group);
        let configs = &image.group_configs;
        let is_abandoned = configs.is_abandoned(group, |id| image.topic_by_id(id).is_some());
        let given = |setting: &str| configs.setting(group, setting).filter(|_| !is_abandoned);
        new.settings
            .retain(|setting, _| !new.keep_existing_settings || given(setting).is_none());
        let alter = |image: &MetadataImage, topic, is_queue: bool| {
            let exists = |id| image.topic_by_id(id).is_some();
            let configs = &image.group_configs;
            let mut alter =
                configs.change_for_queue((&name.topic, group), new.settings.clone(), exists)?;
            if is_queue {
                alter
                    .set
                    .insert(queue_setting(topic), name.topic.to_string());
            }
            if let Some((set, reset)) = by_topic.map(|it| it(topic)).transpose()? {
                alter.set.extend(set);
                alter.reset.push(reset);
            }
            Ok(alter)
        };
        let requested = new.settings.get(OFFSET_RESET).map(|it| it.trim());
        // Without this request, a queue starts after the messages of an earlier one with its name.
        let first = (requested == Some("earliest")).then_some(Offset::ZERO);
        let open = |partition| Open {
            group,
            start: new.start_offsets.get(&partition).copied().or(first),
        };
        let mut wanted = Provision::new(
            &name.topic,
            new.partitions,
            new.topic_settings.clone(),
            Ownership::LOG,
        );
        // A leader starts a queue at the first record. Any other start must be stored before.
        let starts_elsewhere = requested.is_some()
            || given(OFFSET_RESET).is_some_and(|it| it.trim() != "earliest")
            || !new.start_offsets.is_empty();
        let known = image.topic(&name.topic);
        if starts_elsewhere && known.is_some_and(|it| !image.group_configs.is_queue(it.id, group)) {
            let prepare = |image: &MetadataImage, topic| alter(image, topic, false);
            let prepared = Provision {
                group: Some(&prepare),
                ..wanted.clone()
            };
            let topic = self.node.provide_topic(prepared, author).await?;
            self.in_all_partitions(&topic, &open).await?;
        }
        let create = |image: &MetadataImage, topic| alter(image, topic, true);
        let owner = new
            .owner
            .clone()
            .filter(|_| group.as_str() == name.topic.as_str());
        wanted.owner = owner.unwrap_or(Ownership::LOG);
        wanted.group = Some(&create);
        wanted.expected.clone_from(&new.expected);
        let topic = self.node.provide_topic(wanted, author).await?;
        self.in_all_partitions(&topic, &open).await?;
        Ok(topic)
    }

    /// Returns the replies in the order of the partitions.
    pub(crate) async fn in_all_partitions<O: Operation>(
        self: &Arc<Self>,
        topic: &Topic,
        operation: &(dyn Fn(PartitionId) -> O + Sync),
    ) -> Result<Vec<O::Reply>, BrokerError> {
        let partitions = (0..topic.assignments.len() as u32).map(PartitionId::new);
        let calls = partitions.map(|it| self.on_leader(topic.key(it), operation(it)));
        let calls: Vec<_> = calls.collect();
        stream::iter(calls)
            .buffered(MAX_CONCURRENT_PARTITIONS)
            .try_collect()
            .await
    }

    /// Returns the length of one queue of a topic, or of all its queues.
    pub(crate) async fn lengths(
        self: &Arc<Self>,
        name: &QueueName,
        all: bool,
    ) -> Result<BTreeMap<QueueName, QueueLength>, BrokerError> {
        let only = Some(&name.group).filter(|_| !all);
        let topic = self.queue_topic(name)?;
        let replies = self
            .in_all_partitions(&topic, &|_| Describe { only })
            .await?;
        let mut lengths = BTreeMap::<_, QueueLength>::new();
        for (group, length) in replies.into_iter().flatten() {
            let topic = name.topic.clone();
            lengths
                .entry(QueueName { topic, group })
                .or_default()
                .add(length);
        }
        Ok(lengths)
    }

    pub async fn queue_length(
        self: &Arc<Self>,
        name: &QueueName,
    ) -> Result<QueueLength, BrokerError> {
        self.lengths(name, false)
            .await?
            .remove(name)
            .ok_or_else(|| name.unknown_error())
    }

    /// Fails at once if a partition of a queue has lost its quorum. A measurement would wait for a
    /// leader longer than a client waits for this node, and the client would blame this node.
    pub fn check_quorums(&self, name: &QueueName) -> Result<(), BrokerError> {
        let topic = self.queue_topic(name)?;
        for partition in (0..).take(topic.assignments.len()).map(PartitionId::new) {
            if let Some(lost) = self.node.lost_quorum(topic.key(partition)) {
                let message = format!(
                    "partition {partition} of {} has no leader: {lost}",
                    topic.name
                );
                return Err(BrokerError::new(Reason::NotLeader, message));
            }
        }
        Ok(())
    }

    pub async fn list_queues(
        self: &Arc<Self>,
        group: Option<&GroupId>,
        is_visible: impl Fn(&str) -> bool,
    ) -> Result<BTreeMap<QueueName, QueueLength>, BrokerError> {
        self.node.check_ready()?;
        let mut queues = BTreeMap::new();
        let image = self.node.metadata.image();
        let topics = match group {
            Some(group) => {
                let ids = image.group_configs.topics_of(group);
                ids.filter_map(|id| image.topic_by_id(id).cloned())
                    .collect()
            }
            None => self.queue_topics(),
        };
        for topic in topics {
            if scheduled::target_of(&topic.name).is_some() || !is_visible(topic.name.as_str()) {
                continue;
            }
            let name = QueueName::new(topic.name.as_str(), "")?;
            let measuring = async {
                self.check_quorums(&name)?;
                self.lengths(&name, true).await
            };
            match measuring.await {
                // The topic was deleted in the meantime.
                Err(error)
                    if matches!(error.reason, Reason::UnknownTopic | Reason::UnknownGroup) => {}
                lengths => queues.extend(lengths?),
            }
        }
        queues.retain(|name, _| group.is_none_or(|it| *it == name.group));
        Ok(queues)
    }
}
