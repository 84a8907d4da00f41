//! Creates and deletes queues and streams.
//!
//! A controller without roles knows none of these changes. While such a node is registered, the
//! sender decides them itself, and sends their effects as single changes that every release knows.

use std::{collections::HashMap, sync::Arc};

use quipu_coordinator::group::GroupId;
use quipu_model::{TopicId, TopicName};
use quipu_proto::peer::v1::{
    AlterGroup, CreateQueueState, DeleteTopicById, ProvideTopic, change_request::Change,
};
use uuid::Uuid;

use super::Controller;
use crate::{
    MetadataImage, Topic,
    decide::{Removal, find_mutable_topic, validate_change},
    error::{BrokerError, Reason},
    features::{IDENTITY_LEVEL, ROLES_LEVEL},
    group_configs::{AMQP_TOPIC_LABEL, SQS_TOPIC_LABEL},
    new_topic::NewTopic,
    records::Author,
    role::{Ownership, Role},
};

/// Returns the change of a queue's group, given the id that its topic has or will have.
type GroupChange<'a> =
    &'a (dyn Fn(&MetadataImage, TopicId) -> Result<AlterGroup, BrokerError> + Sync);

/// The topic that a queue or a stream needs.
#[derive(Clone)]
pub struct Provision<'a> {
    /// The parameters of the topic if it is created or claimed.
    pub topic: NewTopic,
    /// The owner in that case. [`Ownership::LOG`] claims nothing.
    pub owner: Ownership,
    /// Set for a queue.
    pub group: Option<GroupChange<'a>>,
    /// Settings that the group must have before the change. An empty value means none.
    pub expected: HashMap<String, String>,
}

impl std::fmt::Debug for Provision<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Provision").finish_non_exhaustive()
    }
}

impl Provision<'_> {
    /// Returns a request without a group.
    pub fn new(
        name: &TopicName,
        partitions: Option<u32>,
        settings: HashMap<String, String>,
        owner: Ownership,
    ) -> Self {
        Self {
            topic: NewTopic {
                name: name.to_string(),
                partitions,
                replication_factor: None,
                placement: Vec::new(),
                settings,
            },
            owner,
            group: None,
            expected: HashMap::new(),
        }
    }
}

/// The proof that an unclaimed topic has no records.
#[derive(Clone, Copy, Debug)]
pub struct Claim {
    pub topic: TopicId,
    /// The token under which the topic was closed before the proof. Such a topic is replaced.
    pub token: Option<u64>,
}

fn bytes_of(id: TopicId) -> bytes::Bytes {
    id.as_bytes().to_vec().into()
}

impl Controller {
    /// Creates or claims a topic if necessary, and changes the group of a queue, in one change.
    /// `image` is the one on which the caller has based the claim, or its absence.
    ///
    /// # Errors
    /// Returns [`Reason::CoordinatorLoading`] if the caller must try again with a newer image.
    pub async fn provide_topic(
        &self,
        image: &MetadataImage,
        wanted: &Provision<'_>,
        claim: Option<Claim>,
        author: Author<'_>,
    ) -> Result<Arc<Topic>, BrokerError> {
        let token = claim.and_then(|it| it.token);
        let known = image.topic(&TopicName::new(&wanted.topic.name)?);
        let known = known.filter(|_| token.is_none()).map(|it| it.id);
        let id = known.unwrap_or_else(|| TopicId::new(Uuid::new_v4()));
        let change = Change::ProvideTopic(ProvideTopic {
            topic: Some(wanted.topic.clone().into()),
            topic_id: bytes_of(id),
            is_new: known.is_none(),
            role: Some(wanted.owner.clone().into()),
            group: wanted.group.map(|it| it(image, id)).transpose()?,
            expected: wanted.expected.clone(),
            empty_topic_id: claim.map(|it| bytes_of(it.topic)).unwrap_or_default(),
            token: token.unwrap_or(0),
        });
        if self.has_roles(image).await? {
            // An older controller does not protect the other queues of a group.
            if !image.supports(IDENTITY_LEVEL)
                && let Err(error) = validate_change(image, change.clone())
                && error.reason == Reason::InvalidConfig
            {
                return Err(error);
            }
            self.change_and_wait(change, author).await?;
        } else {
            // The lack of roles is the only reason for this refusal, and it comes last.
            match validate_change(image, change) {
                Err(error) if error.reason != Reason::UpgradeRequired => return Err(error),
                _ => self.provide_in_steps(wanted, author).await?,
            }
        }
        find_mutable_topic(&self.metadata.image(), &wanted.topic.name)
    }

    /// The last node can have been upgraded a moment ago.
    async fn has_roles(&self, image: &MetadataImage) -> Result<bool, BrokerError> {
        if !image.supports(ROLES_LEVEL) {
            self.catch_up().await?;
        }
        Ok(self.metadata.image().supports(ROLES_LEVEL))
    }

    async fn provide_in_steps(
        &self,
        wanted: &Provision<'_>,
        author: Author<'_>,
    ) -> Result<(), BrokerError> {
        let name = &wanted.topic.name;
        let is_created = find_mutable_topic(&self.metadata.image(), name).is_err()
            && match self.create_topic(wanted.topic.clone().into(), author).await {
                Err(error) if error.reason == Reason::TopicAlreadyExists => {
                    self.catch_up().await.map(|()| false)?
                }
                created => created.map(|_| true)?,
            };
        let image = self.metadata.image();
        let (topic, Some(group)) = (find_mutable_topic(&image, name)?, wanted.group) else {
            return Ok(());
        };
        let mut alter = group(&image, topic.id)?;
        // An earlier attempt can have ended between the topic and its group.
        let is_unfinished = *topic.settings == wanted.topic.settings
            && !image.group_configs.contains(&GroupId::new(&alter.group)?)
            && wanted.owner.role == Role::AmqpQueue;
        let label = match wanted.owner.role {
            _ if !is_created && !is_unfinished => None,
            Role::AmqpQueue => Some((AMQP_TOPIC_LABEL, name.clone())),
            Role::SqsQueue => Some((SQS_TOPIC_LABEL, topic.id.to_string())),
            _ => None,
        };
        alter
            .set
            .extend(label.map(|(name, value)| (name.to_owned(), value)));
        let topic_id = bytes_of(topic.id);
        self.change_and_wait(
            Change::CreateQueueState(CreateQueueState { topic_id }),
            None,
        )
        .await?;
        self.change_and_wait(Change::AlterGroup(alter), author)
            .await
    }

    /// Makes one step of a deletion: `BeginDeletion`, `EndDeletion` or `DeleteOwnedTopic`.
    ///
    /// # Errors
    /// Returns an error if the step is refused, or if the metadata cannot be changed now.
    pub async fn delete_owned(&self, step: Change, author: Author<'_>) -> Result<(), BrokerError> {
        if self.has_roles(&self.metadata.image()).await? {
            return self.change_and_wait(step, author).await;
        }
        let Removal { topics, group, .. } = Removal::of(&self.metadata.image(), &step)?;
        // The group goes last, because its mark lets the cluster resume the deletion.
        let deletions = topics.iter().map(|topic| {
            Change::DeleteTopicById(DeleteTopicById {
                topic_id: bytes_of(topic.id),
            })
        });
        let changes: Vec<_> = deletions.chain(group.map(Change::AlterGroup)).collect();
        for change in changes {
            self.change_and_wait(change, author).await?;
        }
        Ok(())
    }
}
