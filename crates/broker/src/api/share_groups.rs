//! Share groups: their members, and the records that queue groups deliver to them.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use quipu_coordinator::{
    group::{GroupId, MemberId, ShareHeartbeat, ShareHeartbeatResponse},
    queue::{Acknowledgement, SessionEnd},
};
use quipu_metadata::{
    BrokerError, GroupConfig, GroupRequestError, GroupSetting, Topic, check_reader, validate_change,
};
use quipu_model::{PartitionId, PartitionKey, TopicId, TopicName, acl::Operation};
use quipu_proto::peer::v1::{AlterGroup, change_request::Change};
use quipu_queues::{
    ManagedOffsets, QueueAction, QueueProgress, QueueRequestError, Receive, Received,
};

use super::session::{Resource, Session};

/// The requests of a session about share groups and the settings of groups.
#[derive(Clone, Copy, Debug)]
pub struct ShareGroupCalls<'a> {
    session: &'a Session,
}

impl Session {
    /// Returns the requests about share groups and the settings of groups.
    pub fn share_groups(&self) -> ShareGroupCalls<'_> {
        ShareGroupCalls { session: self }
    }
}

impl<'a> ShareGroupCalls<'a> {
    /// Processes the heartbeat of a share group member, which may also add the member.
    ///
    /// # Errors
    /// Returns an error if the request is invalid, if the member is unknown, or if this node does
    /// not coordinate the group.
    pub fn share_group_heartbeat(
        self,
        group: GroupId,
        heartbeat: ShareHeartbeat,
    ) -> BoxFuture<'a, Result<ShareHeartbeatResponse, GroupRequestError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Read, Resource::Group(&group))?;
            self.session
                .authorize_subscription(heartbeat.topics.iter().flatten())?;
            // A client shows the text of this refusal, unlike that of a fetch.
            let image = services.node.metadata.image();
            for name in heartbeat.topics.iter().flatten() {
                if let Some(topic) = TopicName::new(name).ok().and_then(|it| image.topic(&it)) {
                    check_reader(&image, &group, topic.id)?;
                }
            }
            let applicant = self.session.applicant();
            let result =
                services
                    .groups
                    .call_coordinator(group, move |groups, group, now, effects| {
                        applicant.admit_group(groups, group)?;
                        groups.share_heartbeat(now, group, &heartbeat, effects)
                    });
            Ok(result.await??)
        })
    }

    /// Creates a share group without members, unless it exists.
    ///
    /// # Errors
    /// Returns an error if the group has members or is of another kind, or if this node does not
    /// coordinate it.
    pub fn create_share_group(
        self,
        group: GroupId,
    ) -> BoxFuture<'a, Result<(), GroupRequestError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Read, Resource::Group(&group))?;
            let applicant = self.session.applicant();
            let creating =
                services
                    .groups
                    .call_coordinator(group, move |groups, group, now, effects| {
                        applicant.admit_group(groups, group)?;
                        groups.create_share_group(now, group, effects)
                    });
            Ok(creating.await??)
        })
    }

    /// Removes a member of a share group.
    ///
    /// # Errors
    /// Returns an error if the member is unknown, or if this node does not coordinate the group.
    pub fn share_group_leave(
        self,
        group: GroupId,
        member: MemberId,
    ) -> BoxFuture<'a, Result<(), GroupRequestError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Read, Resource::Group(&group))?;
            let result = services
                .groups
                .call_coordinator(group, move |groups, group, now, effects| {
                    groups.share_leave(now, group, &member, effects)
                });
            Ok(result.await??)
        })
    }

    /// Locks records of a partition for a member of a queue group and returns them. Returns nothing
    /// if no records can be delivered now. Creates the group in the partition if it does not exist.
    ///
    /// # Errors
    /// Returns an error if this node does not lead the partition.
    pub fn receive(self, request: Receive<'a>) -> BoxFuture<'a, Result<Received, BrokerError>> {
        Box::pin(async move {
            self.session
                .authorize(Operation::Read, Resource::Group(request.group))?;
            let services = self
                .session
                .authorize(Operation::Read, Resource::Topic(request.topic))?;
            let queue = quipu_queues::QueueName {
                topic: TopicName::new(request.topic)?,
                group: request.group.clone(),
            };
            let topic = services
                .node
                .metadata
                .image()
                .topic(&queue.topic)
                .map(|it| it.id);
            if let Some(topic) = topic {
                self.add_reader(request.group, topic).await?;
            }
            let received = services.queues.receive(request).await?;
            let messages = received.acquired.iter().map(|it| it.range.len());
            self.session.deliveries(queue).count(messages.sum());
            Ok(received)
        })
    }

    /// Tells the controller that the settings of a group apply to a topic, unless it knows that.
    async fn add_reader(self, group: &GroupId, topic: TopicId) -> Result<(), BrokerError> {
        let image = self.session.unrestricted().node.metadata.image();
        check_reader(&image, group, topic)?;
        if let Some(alter) = image.group_configs.add_reader(group, topic)? {
            Box::pin(self.change_readers(alter)).await?;
        }
        Ok(())
    }

    async fn change_readers(self, alter: AlterGroup) -> Result<(), BrokerError> {
        let controller = self.session.unrestricted().node.controller()?;
        controller
            .change_and_wait(Change::AlterGroup(alter), None)
            .await
    }

    /// Carries out authorized actions, and tells the controller which topics the group then has.
    async fn manage(
        self,
        group: &GroupId,
        actions: &[(PartitionKey, QueueAction)],
    ) -> Result<Vec<ManagedOffsets>, BrokerError> {
        let services = self.session.unrestricted();
        for (key, action) in actions {
            if matches!(action, QueueAction::Reset(_)) {
                self.add_reader(group, key.topic).await?;
            }
        }
        let results = services.queues.manage_queues(group, actions).await;
        let has_left = |topic: TopicId| {
            let own = actions
                .iter()
                .zip(&results)
                .filter(|it| it.0.0.topic == topic);
            let deleted =
                own.map(|(it, result)| matches!(it.1, QueueAction::Delete) && result.is_ok());
            deleted.reduce(|a, b| a && b).unwrap_or(false)
        };
        let left = services
            .node
            .metadata
            .image()
            .group_configs
            .remove_readers(group, has_left);
        if let Some(alter) = left {
            self.change_readers(alter).await?;
        }
        Ok(results)
    }

    /// Resolves when [`ShareGroupCalls::receive`] may find records that it did not find before, or
    /// when this node no longer leads the partition.
    pub async fn queue_changed(
        self,
        topic: &str,
        partition: PartitionId,
        seen: Option<QueueProgress>,
    ) {
        self.session
            .unrestricted()
            .queues
            .queue_changed(topic, partition, seen)
            .await;
    }

    /// Applies acknowledgements of a member: all of them or, after an error, none.
    ///
    /// # Errors
    /// Returns an error if the member does not hold a record, or if this node does not lead the
    /// partition.
    pub fn acknowledge(
        self,
        group: &'a GroupId,
        member: &'a MemberId,
        partition: (&'a str, PartitionId),
        acknowledgements: Vec<Acknowledgement>,
    ) -> BoxFuture<'a, Result<(), QueueRequestError>> {
        Box::pin(async move {
            self.session
                .authorize(Operation::Read, Resource::Group(group))?;
            let services = self
                .session
                .authorize(Operation::Read, Resource::Topic(partition.0))?;
            let acknowledging =
                services
                    .queues
                    .acknowledge(group, member, partition, acknowledgements);
            acknowledging.await
        })
    }

    /// Releases the records that a member of a queue group holds in the given partitions.
    ///
    /// This needs no right, because a client that has lost its rights must return its records too.
    /// The server must pass only partitions from which this user has received as this member.
    pub async fn end_queue_session(
        self,
        group: &GroupId,
        member: &MemberId,
        partitions: impl IntoIterator<Item = PartitionKey>,
        end: SessionEnd,
    ) {
        let services = self.session.unrestricted();
        services
            .queues
            .end_queue_session(group, member, partitions, end)
            .await;
    }

    /// Returns the topics that queue groups have read, sorted by name.
    pub fn queue_topics(self) -> Vec<Arc<Topic>> {
        let mut topics = self.session.unrestricted().queues.queue_topics();
        topics.retain(|topic| {
            self.session
                .may_describe(Resource::Topic(topic.name.as_str()))
        });
        topics
    }

    /// Describes or changes a queue group in several partitions, whichever nodes lead them. Returns
    /// one result for each partition, in the same order.
    pub fn manage_queues(
        self,
        group: &'a GroupId,
        actions: &'a [(PartitionKey, QueueAction)],
    ) -> BoxFuture<'a, Vec<ManagedOffsets>> {
        Box::pin(async move {
            let authorized = actions.iter().try_for_each(|(key, action)| {
                let (on_group, on_topic) = match action {
                    QueueAction::Describe => (Operation::Describe, Operation::Describe),
                    QueueAction::Reset(_) => (Operation::Read, Operation::Read),
                    QueueAction::Delete => (Operation::Delete, Operation::Read),
                };
                self.session.authorize(on_group, Resource::Group(group))?;
                self.session
                    .authorize(on_topic, Resource::TopicId(key.topic))
                    .map(drop)
            });
            let managed = match authorized {
                Ok(()) => self.manage(group, actions).await,
                Err(error) => Err(error),
            };
            managed.unwrap_or_else(|error| vec![Err(error); actions.len()])
        })
    }

    /// Deletes the state of a queue group in all topics. The client needs no rights on the topics.
    ///
    /// # Errors
    /// Returns an error if the leader of a partition does not answer.
    pub fn delete_queue_state(self, group: &'a GroupId) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Delete, Resource::Group(group))?;
            let mut actions = Vec::new();
            for topic in services.queues.queue_topics() {
                let keys = (0..topic.assignments.len() as u32).map(|number| PartitionKey {
                    topic: topic.id,
                    partition: PartitionId::new(number),
                });
                actions.extend(keys.map(|key| (key, QueueAction::Delete)));
            }
            let results = self.manage(group, &actions).await?;
            results.into_iter().try_for_each(|result| result.map(drop))
        })
    }

    /// Returns the effective settings of a group.
    pub fn group_config(self, group: &GroupId) -> Arc<GroupConfig> {
        self.session.unrestricted().queues.group_config(group)
    }

    /// Returns all settings of a group, sorted by name.
    ///
    /// # Errors
    /// Returns an error if the caller is not authorized.
    pub fn group_settings(self, group: &GroupId) -> Result<Vec<GroupSetting>, BrokerError> {
        let services = self
            .session
            .authorize(Operation::DescribeConfigs, Resource::Group(group))?;
        Ok(services.node.metadata.image().group_configs.list(group))
    }

    /// Changes settings of a group, or only validates the change.
    ///
    /// # Errors
    /// Returns an error if the change is rejected or the cluster metadata cannot be changed now.
    pub async fn alter_group(
        self,
        group: &GroupId,
        set: impl IntoIterator<Item = (String, String)>,
        reset: Vec<String>,
        validate_only: bool,
    ) -> Result<(), BrokerError> {
        let services = self
            .session
            .authorize(Operation::AlterConfigs, Resource::Group(group))?;
        let set = set.into_iter().collect();
        self.session.authorize_group_settings(group, &set, &reset)?;
        let change = Change::AlterGroup(AlterGroup {
            group: group.to_string(),
            set,
            reset,
        });
        match validate_only {
            true => validate_change(&services.node.metadata.image(), change),
            false => {
                services
                    .node
                    .controller()?
                    .change_and_wait(change, self.session.author())
                    .await
            }
        }
    }

    /// Returns how long a record stays locked for the member that acquired it.
    pub fn lock_duration(self, group: &GroupId) -> Duration {
        self.group_config(group).queue.lock_duration
    }
}
