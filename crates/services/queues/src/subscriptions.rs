//! Creates push subscriptions, and runs their deliveries on this node.

use std::{collections::HashMap, sync::Arc, time::Duration};

use quipu_auth::SecretString;
use quipu_coordinator::group::GroupId;
use quipu_metadata::{Author, BACKOFF, BrokerError, PushTarget, Reason};
use quipu_model::{PartitionId, TopicId};
use quipu_proto::v1::FailingSubscription;
use tokio::time::timeout;
use tokio_util::sync::DropGuard;

use crate::{lifecycle::NewQueue, messages::QueueName, push::Pusher, queues::Queues};

/// With the default limit of five failures, an endpoint may be down for more than an hour.
const DEFAULT_BACKOFF_MS: &str = "5000,60000,600000,3600000";

/// The parameters of a push subscription.
#[derive(Clone, Debug)]
pub struct NewSubscription {
    pub queue: NewQueue,
    pub url: String,
    /// `None` keeps the secret of an existing subscription.
    pub secret: Option<SecretString>,
    /// Whether it may take the messages of another endpoint, or of the members of a queue.
    pub replaces: bool,
}

/// A subscription, with a task for each partition that has a replica on this node.
struct Running {
    pusher: Arc<Pusher>,
    partitions: HashMap<PartitionId, DropGuard>,
}

impl Queues {
    /// Creates or changes a queue and its push subscription.
    ///
    /// # Errors
    /// Returns an error if a parameter is invalid, or if the cluster cannot store it now.
    pub async fn create_subscription(
        self: &Arc<Self>,
        name: &QueueName,
        mut new: NewSubscription,
        author: Author<'_>,
    ) -> Result<(), BrokerError> {
        self.node.check_ready()?;
        if !new.replaces {
            // Another node can have created the queue a moment ago.
            self.node.controller()?.catch_up().await?;
            self.check_unused(name, &new.url)?;
        }
        let subscribe = |topic| {
            let set = PushTarget::settings(topic, &new.url, new.secret.as_ref())?;
            Ok((set, PushTarget::disabling_setting(topic)))
        };
        let image = self.node.metadata.image();
        let (configs, exists) = (&image.group_configs, |id| image.topic_by_id(id).is_some());
        if configs.setting(&name.group, BACKOFF).is_none()
            || configs.is_abandoned(&name.group, exists)
        {
            let backoff = new.queue.settings.entry(BACKOFF.to_owned());
            backoff.or_insert_with(|| DEFAULT_BACKOFF_MS.to_owned());
        }
        let creating = self.create_with(name, new.queue.clone(), Some(&subscribe), author);
        creating.await.map(drop)
    }

    /// Fails if another reader gets the messages of this queue.
    fn check_unused(&self, name: &QueueName, url: &str) -> Result<(), BrokerError> {
        let (image, QueueName { topic, group }) = (self.node.metadata.image(), name);
        let mut all = image.subscriptions();
        let target = all.find(|(of, other, _)| of.name == *topic && *other == group);
        let is_queue =
            (image.topic(topic)).is_some_and(|it| image.group_configs.is_queue(it.id, group));
        let reader = match target {
            Some((_, _, target)) if url.parse().is_ok_and(|it| target.url == it) => return Ok(()),
            Some(_) => "is a subscription with another URL",
            None if is_queue => "is a queue, whose workers would lose its messages",
            None => return Ok(()),
        };
        let message = format!(
            "group {group} of topic {topic} {reader}, so nothing was changed: give the subscription another group, or confirm this with --replace"
        );
        Err(BrokerError::new(Reason::ConfirmationRequired, message))
    }

    /// Returns whether the brokers deliver the messages of a queue to an endpoint.
    pub fn has_subscription(&self, name: &QueueName) -> bool {
        let image = self.node.metadata.image();
        image
            .subscriptions()
            .any(|(topic, group, _)| topic.name == name.topic && *group == name.group)
    }

    /// Returns the subscriptions whose latest delivery from this node has failed.
    pub fn failing_subscriptions(&self) -> Vec<FailingSubscription> {
        let all = self.push_failures.lock().clone();
        // The failures of a former leader say nothing about the present.
        let leads = |it: &FailingSubscription| {
            let topic = self.node.table.topic(&it.topic);
            topic.is_ok_and(|it| it.led().next().is_some())
        };
        all.iter()
            .filter_map(|it| it.read())
            .filter(leads)
            .collect()
    }

    /// Delivers the messages of all subscriptions until the future is dropped.
    pub async fn push_subscriptions(self: Arc<Self>) {
        // Until the node is ready, its metadata may contain deleted subscriptions.
        let _ = self.node.ready.subscribe().wait_for(|ready| *ready).await;
        let (mut applied, mut running) = (self.node.metadata.applied(), HashMap::new());
        loop {
            running = self.update_pushers(running);
            let failures = running.values().map(|it| Arc::clone(&it.pusher.failures));
            *self.push_failures.lock() = failures.collect();
            if applied.changed().await.is_err() {
                return;
            }
        }
    }

    /// Stops all deliveries and waits until they are settled. This must precede the stop of the
    /// node, which refuses settlements. After `limit`, the remaining locks are left to expire.
    pub async fn drain_subscriptions(&self, limit: Duration) {
        self.push_stop.cancel();
        self.push_tasks.close();
        let _ = timeout(limit, self.push_tasks.wait()).await;
    }

    /// Starts the tasks that the metadata requires, and stops all others.
    fn update_pushers(
        self: &Arc<Self>,
        mut before: HashMap<(TopicId, GroupId), Running>,
    ) -> HashMap<(TopicId, GroupId), Running> {
        let (image, mut now) = (self.node.metadata.image(), HashMap::new());
        let is_paused = image.cluster_config.bucket.is_delivery_paused;
        for (topic, group, target) in image
            .subscriptions()
            .filter(|it| !it.2.is_disabled && !is_paused)
        {
            let key = (topic.id, group.clone());
            let mut running = match before.remove(&key) {
                Some(kept) if Arc::ptr_eq(&kept.pusher.target, target) => kept,
                replaced => {
                    let replaced = replaced.as_ref().map(|it| &*it.pusher);
                    Running {
                        pusher: Arc::new(Pusher::new(self, topic, group, target, replaced)),
                        partitions: HashMap::new(),
                    }
                }
            };
            let partitions = (0..).map(PartitionId::new).zip(&*topic.assignments);
            for (partition, assignment) in partitions {
                if assignment.holds(self.node.id) {
                    let task = running.partitions.entry(partition);
                    task.or_insert_with(|| running.pusher.start(partition));
                } else {
                    running.partitions.remove(&partition);
                }
            }
            now.insert(key, running);
        }
        for ((topic, group), ended) in before {
            if image.topic_by_id(topic).is_none() && !ended.partitions.is_empty() {
                tracing::warn!(topic = %ended.pusher.queue.topic, group = group.as_str(), "a push subscription has ended with its topic: create it again if it is still needed");
            }
        }
        now
    }
}
