//! Creates, describes, purges and deletes queues.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt, TryStreamExt, future::BoxFuture, stream};
use quipu_coordinator::{group::GroupId, queue::QueueError};
use quipu_metadata::{
    Author, BrokerError, NewTopic, Reason, Topic, internal_topic_error, queue_setting,
    queue_state_key, queue_topics, validate_change,
};
use quipu_model::{Offset, PartitionId, PartitionKey, TopicName};
use quipu_proto::peer::v1::{AlterGroup, change_request::Change};
use tokio::time::{Instant, sleep};

use crate::{
    messages::{QueueLength, QueueName},
    operations::{Delete, Describe, Open, Purge},
    peer::Remote,
    queues::Queues,
    scheduled,
};

/// The maximum number of partitions that one request addresses at the same time.
const MAX_CONCURRENT_PARTITIONS: usize = 64;
/// How long a deletion waits for the dead letters of its queue.
const DELETION_TIMEOUT: Duration = Duration::from_secs(10);
const DELETION_POLL_INTERVAL: Duration = Duration::from_millis(20);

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

    /// Returns a topic. Creates it if it does not exist.
    pub fn ensure_topic<'a>(
        &'a self,
        name: &'a TopicName,
        partitions: Option<u32>,
        settings: HashMap<String, String>,
        author: Author<'a>,
    ) -> BoxFuture<'a, Result<Arc<Topic>, BrokerError>> {
        Box::pin(async move {
            if name.is_internal() {
                return Err(internal_topic_error(name));
            }
            if let Ok(known) = self.node.topic(name.as_str()) {
                return Ok(Arc::clone(&known.topic));
            }
            let new = NewTopic {
                name: name.to_string(),
                partitions,
                replication_factor: None,
                placement: Vec::new(),
                settings,
            };
            match self.node.create_topic(new, author).await {
                Err(error) if error.reason == Reason::TopicAlreadyExists => {
                    let known = self.node.metadata.image().topic(name).cloned();
                    known.ok_or_else(|| {
                        BrokerError::new(
                            Reason::CoordinatorLoading,
                            format!("topic {name} is being created: retry shortly"),
                        )
                    })
                }
                created => created,
            }
        })
    }

    /// Creates a queue and its topic. If the queue exists, only changes its settings.
    ///
    /// # Errors
    /// Returns an error if a setting is invalid, or if the cluster cannot store the queue now.
    pub async fn create_queue(
        self: &Arc<Self>,
        name: &QueueName,
        new: NewQueue,
        author: Author<'_>,
    ) -> Result<(), BrokerError> {
        let topic = self.open_queue(name, new, author).await?;
        // This comes last, so that no member receives messages before the start offsets are stored.
        let set = HashMap::from([(queue_setting(topic.id), topic.name.to_string())]);
        self.node
            .controller()?
            .change_and_wait(alter_group(name, set, Vec::new()), author)
            .await
    }

    /// Stores the topic, the settings and the start offsets of a queue. Returns the topic.
    pub(crate) fn open_queue<'a>(
        self: &'a Arc<Self>,
        name: &'a QueueName,
        mut new: NewQueue,
        author: Author<'a>,
    ) -> BoxFuture<'a, Result<Arc<Topic>, BrokerError>> {
        Box::pin(async move {
            self.node.check_ready()?;
            let image = self.node.metadata.image();
            let given = image.group_configs.given(&name.group);
            new.settings
                .retain(|setting, _| !(new.keep_existing_settings && given.contains_key(setting)));
            let set =
                image
                    .group_configs
                    .settings_for_queue(&name.topic, &name.group, new.settings)?;
            let deleted = queue_topics(&given)
                .filter(|id| image.topic_by_id(*id).is_none())
                .map(queue_setting)
                .collect();
            let alter = alter_group(name, set, deleted);
            validate_change(&image, alter.clone())?;
            let topic = self
                .ensure_topic(&name.topic, new.partitions, new.topic_settings, author)
                .await?;
            self.node
                .controller()?
                .change_and_wait(alter, author)
                .await?;
            self.create_queue_state(topic.id).await?;

            let open = |partition| Open {
                group: &name.group,
                start: new.start_offsets.get(&partition).copied(),
            };
            self.in_all_partitions(name, &open).await?;
            Ok(topic)
        })
    }

    async fn in_all_partitions<O: Remote>(
        self: &Arc<Self>,
        name: &QueueName,
        operation: &(dyn Fn(PartitionId) -> O + Sync),
    ) -> Result<Vec<O::Reply>, BrokerError> {
        let topic = self.queue_topic(name)?;
        let partitions = (0..topic.assignments.len() as u32).map(PartitionId::new);
        let calls = partitions.map(|it| self.on_leader(topic.key(it), operation(it)));
        let calls: Vec<_> = calls.collect();
        stream::iter(calls)
            .buffer_unordered(MAX_CONCURRENT_PARTITIONS)
            .try_collect()
            .await
    }

    /// Returns the length of one queue of a topic, or of all its queues.
    async fn lengths(
        self: &Arc<Self>,
        name: &QueueName,
        all: bool,
    ) -> Result<BTreeMap<QueueName, QueueLength>, BrokerError> {
        let only = Some(&name.group).filter(|_| !all);
        let replies = self.in_all_partitions(name, &|_| Describe { only }).await?;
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

    pub async fn list_queues(
        self: &Arc<Self>,
        is_visible: impl Fn(&str) -> bool,
    ) -> Result<BTreeMap<QueueName, QueueLength>, BrokerError> {
        self.node.check_ready()?;
        let mut queues = BTreeMap::new();
        for topic in self.queue_topics() {
            if scheduled::target_of(&topic.name).is_some() || !is_visible(topic.name.as_str()) {
                continue;
            }
            match self
                .lengths(&QueueName::new(topic.name.as_str(), "")?, true)
                .await
            {
                // The topic was deleted in the meantime.
                Err(error)
                    if matches!(error.reason, Reason::UnknownTopic | Reason::UnknownGroup) => {}
                lengths => queues.extend(lengths?),
            }
        }
        Ok(queues)
    }

    /// Returns whether a group was created as a queue of any existing topic.
    pub fn has_queues(&self, group: &GroupId) -> bool {
        let image = self.node.metadata.image();
        queue_topics(&image.group_configs.given(group))
            .any(|topic| image.topic_by_id(topic).is_some())
    }

    pub async fn purge_queue(self: &Arc<Self>, name: &QueueName) -> Result<(), BrokerError> {
        self.queue_length(name).await?;
        self.in_all_partitions(name, &|_| Purge { group: &name.group })
            .await
            .map(drop)
    }

    /// Deletes a queue and the settings of its group. The settings stay if
    /// the group has other queues.
    pub async fn delete_queue(
        self: &Arc<Self>,
        name: &QueueName,
        author: Author<'_>,
    ) -> Result<(), BrokerError> {
        let topic = self.queue_topic(name)?.id;
        // Only the deletion of an AMQP queue resumes by itself. Others must fail without an effect.
        let resumes = self.group_config(&name.group).queue.follows_amqp;
        if self.queue_length(name).await?.dead > 0 && !resumes {
            return Err(QueueError::DeadLettersPending(name.group.clone()).into());
        }
        // This comes first, so that the leaders do not create the group again.
        let reset = vec![queue_setting(topic)];
        self.node
            .controller()?
            .change_and_wait(alter_group(name, HashMap::new(), reset), author)
            .await?;
        let deadline = Instant::now() + DELETION_TIMEOUT;
        while let Err(error) = self
            .in_all_partitions(name, &|_| Delete { group: &name.group })
            .await
        {
            if error.reason != Reason::GroupNotEmpty || Instant::now() >= deadline {
                return Err(error);
            }
            sleep(DELETION_POLL_INTERVAL).await;
            // Another node can have completed the deletion, and the name can belong to a new queue.
            self.node.controller()?.catch_up().await?;
            if self.queue_topic(name)?.id != topic
                || self
                    .node
                    .metadata
                    .image()
                    .group_configs
                    .is_queue(topic, &name.group)
            {
                return Err(name.unknown_error());
            }
        }
        if self.has_queues(&name.group) {
            return Ok(());
        }
        let given = self.node.metadata.image().group_configs.given(&name.group);
        self.node
            .controller()?
            .change_and_wait(
                alter_group(name, HashMap::new(), given.into_keys().collect()),
                author,
            )
            .await
    }
}

pub(crate) fn alter_group(
    name: &QueueName,
    set: HashMap<String, String>,
    reset: Vec<String>,
) -> Change {
    Change::AlterGroup(AlterGroup {
        group: name.group.as_str().to_owned(),
        set,
        reset,
    })
}
