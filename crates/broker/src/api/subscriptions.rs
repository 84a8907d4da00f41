//! Push subscriptions: queues whose messages the brokers deliver to HTTP endpoints.

use std::collections::{BTreeMap, HashMap};

use futures::future::BoxFuture;
use quipu_metadata::{BrokerError, DeletionScope, Reason};
use quipu_model::acl::Operation;
use quipu_queues::{NewSubscription, QueueName};

use super::session::{Resource, Session};

/// The requests of a session about push subscriptions.
#[derive(Clone, Copy, Debug)]
pub struct SubscriptionCalls<'a> {
    session: &'a Session,
}

impl Session {
    /// Returns the requests about push subscriptions.
    pub fn subscriptions(&self) -> SubscriptionCalls<'_> {
        SubscriptionCalls { session: self }
    }
}

impl<'a> SubscriptionCalls<'a> {
    /// Creates or changes a push subscription, and its queue and topic if necessary.
    ///
    /// # Errors
    /// Returns an error if a parameter is invalid, if a new subscription could make another
    /// queue lose messages, or if the cluster cannot store it now.
    pub fn create_subscription(
        self,
        queue: &'a QueueName,
        mut new: NewSubscription,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            // A subscription can make the brokers send requests to any address that they can reach.
            // The client therefore needs `Alter` on the cluster.
            self.session
                .authorize(Operation::Alter, Resource::Cluster)?;
            self.session
                .authorize(Operation::Read, Resource::Topic(queue.topic.as_str()))?;
            let services = self.session.admit_queue(queue, &mut new.queue).await?;
            services
                .queues
                .create_subscription(queue, new, self.session.author())
                .await
        })
    }

    fn exists(self, queue: &QueueName) -> bool {
        let image = self.session.unrestricted().node.metadata.image();
        let mut all = image.subscriptions();
        all.any(|it| it.0.name == queue.topic && *it.1 == queue.group)
    }

    /// Returns the URL of each subscription, and whether it is disabled. The client needs
    /// `DescribeConfigs` on the group and `Describe` on the topic to see it. The path can be a
    /// token, so it also needs the right that sets a URL, `Alter` on the cluster.
    ///
    /// # Errors
    /// Returns an error if the node is starting.
    pub fn list_subscriptions(self) -> Result<BTreeMap<QueueName, (String, bool)>, BrokerError> {
        let services = self.session.unrestricted();
        services.node.check_ready()?;
        let image = services.node.metadata.image();
        let visible = image.subscriptions().filter(|(topic, group, _)| {
            self.session
                .may_describe(Resource::Topic(topic.name.as_str()))
                && self
                    .session
                    .may(Operation::DescribeConfigs, Resource::Group(group))
        });
        let sees_paths = self.session.may(Operation::Alter, Resource::Cluster);
        let urls = visible.map(|(topic, group, target)| {
            let (topic, group) = (topic.name.clone(), group.clone());
            let url = match sees_paths {
                true => target.url.to_string(),
                false => target.url.redacted(),
            };
            (QueueName { topic, group }, (url, target.is_disabled))
        });
        Ok(urls.collect())
    }

    /// Deletes a push subscription and its queue. The topic stays.
    ///
    /// # Errors
    /// Returns an error if the queue has no subscription. Also returns the errors of
    /// [`QueueCalls::delete_queue`].
    pub fn delete_subscription(
        self,
        queue: &'a QueueName,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let services = self.session.authorize_queue(Operation::Delete, queue)?;
            let QueueName { topic, group } = queue;
            if !self.exists(queue) {
                return Err(BrokerError::new(
                    Reason::UnknownGroup,
                    format!(
                        "topic {topic} has no push subscription with group {group}: quipu push list shows the subscriptions"
                    ),
                ));
            }
            let name = (services.queues.queue_topic(queue)?.id, group);
            services.queues.check_deletable(queue).await?;
            services
                .queues
                .delete_queue(
                    name,
                    DeletionScope::Group,
                    HashMap::new(),
                    self.session.author(),
                )
                .await
        })
    }
}
