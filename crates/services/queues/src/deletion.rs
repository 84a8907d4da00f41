//! Deletes queues and streams. Every front uses this one way, by command or by expiry.
//!
//! The first change of the metadata stops the deliveries and the intake. Each leader then forwards
//! what the queue owes, and deletes its group. The second change removes all that the queue owns.
//! Any node can resume a deletion from its mark in the metadata.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use quipu_coordinator::{group::GroupId, queue::QueueError};
use quipu_metadata::{
    Author, BrokerError, Deletion, DeletionScope, Outcome, Ownership, Reason, Role, Topic,
    validate_change,
};
use quipu_model::TopicId;
use quipu_proto::{
    internal::v1::TopicRole,
    peer::v1::{BeginDeletion, DeleteOwnedTopic, EndDeletion, change_request::Change},
};
use tokio::time::{Instant, timeout};

use crate::{messages::QueueName, operations::Delete, queues::Queues, scheduled};

/// How long a request waits for the dead letters of its queue. The HTTP API waits for 10 s.
const TIMEOUT: Duration = Duration::from_secs(7);
/// Dead letters that wait for longer than this make a command fail before it begins.
const STUCK_TIMEOUT: Duration = Duration::from_secs(2);

type Deleting<'a> = BoxFuture<'a, Result<(), BrokerError>>;

impl Queues {
    /// Checks that a queue exists, and that its dead letters do not keep a deletion from ending.
    ///
    /// # Errors
    /// Returns an error if that is not so, or if the queue is unavailable.
    pub async fn check_deletable(self: &Arc<Self>, name: &QueueName) -> Result<(), BrokerError> {
        let (topic, deadline) = (self.queue_topic(name)?.id, Instant::now() + STUCK_TIMEOUT);
        let configs = Arc::clone(&self.node.metadata.image().group_configs);
        if configs.deletion(topic, &name.group).is_some() {
            return Ok(());
        }
        // The messages of a busy delay queue expire without a pause.
        let is_amqp = configs.config(&name.group).queue.follows_amqp;
        let attempt = || async {
            match self.queue_length(name).await?.dead {
                1.. if !is_amqp => Err(QueueError::DeadLettersPending(name.group.clone()).into()),
                _ => Ok(()),
            }
        };
        let is_pending = |error: &BrokerError| error.reason == Reason::GroupNotEmpty;
        self.node
            .retry(deadline, is_pending, attempt)
            .await
            .map(drop)
    }

    /// Deletes a queue, if its group has the `expected` settings.
    ///
    /// # Errors
    /// After an indefinite error, the cluster completes the deletion by itself.
    pub fn delete_queue<'a>(
        self: &'a Arc<Self>,
        (topic, group): (TopicId, &'a GroupId),
        scope: DeletionScope,
        expected: HashMap<String, String>,
        author: Author<'a>,
    ) -> Deleting<'a> {
        Box::pin(async move {
            let begin = Change::BeginDeletion(BeginDeletion {
                topic_id: topic.as_bytes().to_vec().into(),
                group: group.to_string(),
                token: Deletion::new_token(),
                scope: scope.into(),
                expected,
            });
            self.node.controller()?.delete_owned(begin, author).await?;
            let completing = self.complete_deletion((topic, group), TIMEOUT, author);
            completing.await.map_err(|error| BrokerError {
                outcome: Outcome::Indefinite,
                message: format!(
                    "the deletion of queue {group} has begun, and the cluster completes it when it can: {error}"
                ),
                ..error
            })
        })
    }

    /// Completes the deletion of a queue, if one is in progress. Waits for at most `limit` for its
    /// dead letters.
    ///
    /// # Errors
    /// Returns an error if the queue still owes dead letters, or if it is unavailable.
    pub fn complete_deletion<'a>(
        self: &'a Arc<Self>,
        (topic, group): (TopicId, &'a GroupId),
        limit: Duration,
        author: Author<'a>,
    ) -> Deleting<'a> {
        Box::pin(async move {
            let current = || {
                self.node
                    .metadata
                    .image()
                    .group_configs
                    .deletion(topic, group)
            };
            let (controller, deadline) = (self.node.controller()?, Instant::now() + limit);
            let Some(deletion) = current() else {
                return Ok(());
            };
            let attempt = || async {
                let mut end = EndDeletion {
                    topic_id: topic.as_bytes().to_vec().into(),
                    group: group.to_string(),
                    token: deletion.token,
                    ..EndDeletion::default()
                };
                let Err(error) = self.wind_up(topic, group, &mut end).await else {
                    return controller
                        .delete_owned(Change::EndDeletion(end), author)
                        .await;
                };
                // Another node can have completed the deletion.
                controller.catch_up().await?;
                (current() != Some(deletion)).then_some(()).ok_or(error)
            };
            self.node.retry(deadline, |_| true, attempt).await?;
            self.node.propagate().await;
            Ok(())
        })
    }

    /// Deletes the group in all partitions, unless one of them owes dead letters.
    async fn wind_up(
        self: &Arc<Self>,
        topic: TopicId,
        group: &GroupId,
        end: &mut EndDeletion,
    ) -> Result<(), BrokerError> {
        let Some(topic) = self.node.metadata.image().topic_by_id(topic).cloned() else {
            return Ok(());
        };
        let ends = self
            .in_all_partitions(&topic, &|_| Delete { group })
            .await?;
        end.ends = ends.into_iter().map(|it| it.get()).collect();
        if topic.is_named_like(group) {
            end.has_readers = self.waiting_reader(&topic).await?.is_some();
        }
        Ok(())
    }

    /// Returns a group that has unfinished messages. The metadata does not know share groups.
    async fn waiting_reader(
        self: &Arc<Self>,
        topic: &Topic,
    ) -> Result<Option<GroupId>, BrokerError> {
        let name = QueueName::new(topic.name.as_str(), "")?;
        let lengths = match self.lengths(&name, true).await {
            Err(error) if error.reason == Reason::UnknownGroup => return Ok(None),
            lengths => lengths?,
        };
        let mut waiting = lengths
            .into_iter()
            .filter(|(_, it)| it.waiting + it.locked + it.delayed + it.dead > 0);
        Ok(waiting.next().map(|it| it.0.group))
    }

    /// Deletes a topic for the client of a kind of stream, or with [`Role::Log`] for an operator.
    ///
    /// # Errors
    /// Returns an error if the topic has another owner, or if a queue reads a Redis stream.
    pub fn delete_topic<'a>(
        self: &'a Arc<Self>,
        topic: &'a Topic,
        by: Role,
        author: Author<'a>,
    ) -> Deleting<'a> {
        Box::pin(async move {
            let delete = self.deletion_of(topic, by).await?;
            let Some(target) = scheduled::target_of(&topic.name) else {
                return self.carry_out(delete, author).await;
            };
            // An operator must be able to delete a schedule topic that has no leader.
            let counted = timeout(STUCK_TIMEOUT, self.inventory(target)).await;
            self.carry_out(delete, author).await?;
            let name = self.node.topic_name(target);
            match counted {
                Ok(Ok(all)) => self.note_discarded((target, name.as_ref()), &all),
                _ => {
                    tracing::warn!(topic = %topic.name, "schedules were deleted while they were unavailable, so their number is unknown")
                }
            }
            Ok(())
        })
    }

    /// Like [`Self::delete_topic`], but first runs `first` if the deletion is allowed.
    ///
    /// # Errors
    /// Also returns the error of `first`.
    pub fn delete_topic_after<'a>(
        self: &'a Arc<Self>,
        (topic, by): (&'a Topic, Role),
        first: Deleting<'a>,
        author: Author<'a>,
    ) -> Deleting<'a> {
        Box::pin(async move {
            let delete = self.deletion_of(topic, by).await?;
            validate_change(&self.node.metadata.image(), delete.clone())?;
            first.await?;
            self.carry_out(delete, author).await
        })
    }

    async fn deletion_of(self: &Arc<Self>, topic: &Topic, by: Role) -> Result<Change, BrokerError> {
        let reader = match by {
            Role::Log => None,
            _ => self.waiting_reader(topic).await?,
        };
        Ok(Change::DeleteOwnedTopic(DeleteOwnedTopic {
            topic_id: topic.id.as_bytes().to_vec().into(),
            by: TopicRole::from(Ownership::new(by, "")).kind,
            reader: reader.map(|it| it.to_string()).unwrap_or_default(),
        }))
    }

    async fn carry_out(&self, delete: Change, author: Author<'_>) -> Result<(), BrokerError> {
        self.node.controller()?.delete_owned(delete, author).await?;
        self.node.propagate().await;
        Ok(())
    }
}
