//! Requests that describe, create, change and delete topics.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use quipu_health::sampler::ask_for_extents;
use quipu_metadata::{
    BrokerError, DeletionScope, NewTopic, Outcome, Ownership, Phase, Reason, Role, Topic,
    default_replication_factor, topic_warnings, validate_change,
};
use quipu_model::{NodeId, TopicId, TopicName, acl::Operation};
use quipu_node::PartitionDescription;
use quipu_proto::peer::v1::{
    AddPartitions, AlterTopic, CreateTopic, PartitionPlacement, change_request::Change,
};
use quipu_queues::QueueName;

use super::session::{Resource, Session};

type DescribedTopic = (Arc<Topic>, Vec<PartitionDescription>);

/// The time for which an operator's deletion waits for the leader of a stream.
const MAX_WAIT_FOR_STREAM: Duration = Duration::from_secs(3);

/// The requests of a session about topics.
#[derive(Clone, Copy, Debug)]
pub struct TopicCalls<'a> {
    session: &'a Session,
}

impl Session {
    /// Returns the requests about topics.
    pub fn topics(&self) -> TopicCalls<'_> {
        TopicCalls { session: self }
    }
}

impl<'a> TopicCalls<'a> {
    /// Returns all topics, sorted by name.
    ///
    /// # Errors
    /// Returns an error if the node has not joined its cluster yet.
    pub fn list(self) -> Result<Vec<Arc<Topic>>, BrokerError> {
        let mut topics = self.session.unrestricted().node.list_topics()?;
        topics.retain(|topic| {
            self.session
                .may_describe(Resource::Topic(topic.name.as_str()))
        });
        Ok(topics)
    }

    /// Returns the topic with an id, if there is one, for a client that is about to perform
    /// `operation` on it.
    ///
    /// # Errors
    /// Returns an error if the client may not perform the operation. It does not name the topic.
    pub fn topic_by_id(
        self,
        operation: Operation,
        id: TopicId,
    ) -> Result<Option<Arc<Topic>>, BrokerError> {
        let image = self.session.unrestricted().node.metadata.image();
        let topic = image.topic_by_id(id).filter(|topic| !topic.is_hidden());
        if topic.is_some() {
            self.session.check(operation, Resource::TopicId(id))?;
        }
        Ok(topic.cloned())
    }

    /// Returns a topic for a client that is about to perform `operation` on it.
    ///
    /// # Errors
    /// Returns an error if the client may not perform the operation or the topic does not exist.
    pub fn topic_for(self, operation: Operation, name: &str) -> Result<Arc<Topic>, BrokerError> {
        let services = self.session.authorize(operation, Resource::Topic(name))?;
        Ok(services.node.describe_topic(name)?.0)
    }

    /// Returns all topics for an operator of the cluster. This needs no rights on the topics.
    ///
    /// # Errors
    /// Returns an error if the client may not describe the cluster.
    pub fn cluster_topics(self) -> Result<Vec<Arc<Topic>>, BrokerError> {
        self.session
            .authorize(Operation::Describe, Resource::Cluster)?
            .node
            .list_topics()
    }

    /// Returns the partitions of a topic for an operator of the cluster.
    ///
    /// # Errors
    /// Returns an error if the client may not describe the cluster or the topic does not exist.
    pub fn cluster_partitions(self, topic: &str) -> Result<Vec<PartitionDescription>, BrokerError> {
        let services = self
            .session
            .authorize(Operation::Describe, Resource::Cluster)?;
        Ok(services.node.describe_topic(topic)?.1)
    }

    /// Returns a topic and the state of its partitions.
    ///
    /// # Errors
    /// Returns an error if the topic does not exist.
    pub fn describe_topic(self, name: &str) -> Result<DescribedTopic, BrokerError> {
        let services = self
            .session
            .authorize(Operation::Describe, Resource::Topic(name))?;
        services.node.describe_topic(name)
    }

    /// Like [`Self::describe_topic`], but the extents come from the leaders.
    ///
    /// # Errors
    /// Returns an error if the topic does not exist.
    pub fn measure_topic(
        self,
        name: &'a str,
    ) -> BoxFuture<'a, Result<DescribedTopic, BrokerError>> {
        Box::pin(async move {
            let (topic, mut partitions) = self.describe_topic(name)?;
            ask_for_extents(
                &self.session.unrestricted().sampler,
                topic.id,
                &mut partitions,
            )
            .await;
            Ok((topic, partitions))
        })
    }

    /// Returns the number of replicas of a new topic that does not specify it.
    pub fn default_replication_factor(self) -> usize {
        default_replication_factor(&self.session.unrestricted().node.metadata.image())
    }

    /// Returns the number of partitions of a new topic that does not specify it.
    pub fn default_partitions(self) -> u32 {
        let of_cluster = self.session.operations().config().partitions;
        of_cluster.unwrap_or(self.session.unrestricted().default_partitions)
    }

    fn with_defaults(self, mut new: NewTopic) -> NewTopic {
        if new.placement.is_empty() {
            new.partitions
                .get_or_insert_with(|| self.default_partitions());
        }
        new
    }

    /// Creates a topic and waits until its partitions on this node have started.
    ///
    /// # Errors
    /// Returns an error if the topic is rejected or the cluster metadata cannot be changed now.
    pub fn create_topic(self, new: NewTopic) -> BoxFuture<'a, Result<Arc<Topic>, BrokerError>> {
        self.create(self.with_defaults(new).into())
    }

    /// Creates a topic with the defaults of the cluster for a client that has only asked for it. A
    /// queue or a stream can claim the topic while it is empty.
    ///
    /// # Errors
    /// Returns the errors of [`TopicCalls::create_topic`].
    pub fn create_automatically(
        self,
        name: &str,
    ) -> BoxFuture<'a, Result<Arc<Topic>, BrokerError>> {
        self.create(CreateTopic {
            name: name.to_owned(),
            partitions: self.default_partitions(),
            is_automatic: true,
            ..CreateTopic::default()
        })
    }

    fn create(self, new: CreateTopic) -> BoxFuture<'a, Result<Arc<Topic>, BrokerError>> {
        Box::pin(async move {
            let services = self.session.authorize_new_topic(&new.name)?;
            let creating = services.node.create_topic(new, self.session.author());
            creating.await.inspect(|it| self.log_warnings(it))
        })
    }

    /// Kafka's responses have no place for a warning.
    fn log_warnings(self, topic: &Topic) {
        let image = self.session.unrestricted().node.metadata.image();
        for warning in topic_warnings(&image, &topic.name, HashMap::new()) {
            tracing::warn!(topic = %topic.name, "{warning}");
        }
    }

    /// Returns the warnings that a topic would have with the settings in `set`. It need not exist.
    ///
    /// # Errors
    /// Returns an error if the name is invalid, or if the client may not describe the settings.
    pub fn review(
        self,
        name: &str,
        set: HashMap<String, String>,
    ) -> Result<Vec<String>, BrokerError> {
        let services = self
            .session
            .authorize(Operation::DescribeConfigs, Resource::Topic(name))?;
        services.node.check_ready()?;
        Ok(topic_warnings(
            &services.node.metadata.image(),
            &TopicName::new(name)?,
            set,
        ))
    }

    /// Returns the role and the owner of a topic.
    pub fn owner_of(self, topic: &Topic) -> Ownership {
        let image = self.session.unrestricted().node.metadata.image();
        image.owner_of(topic).into_owned()
    }

    /// Returns whether a queue owns a topic, or whether a queue or a share group has read it, as
    /// the value of [`quipu_mirror::source::HAS_QUEUES_SETTING`].
    pub fn queues_for_mirrors(self, topic: &Topic) -> &'static str {
        let image = self.session.unrestricted().node.metadata.image();
        let state = quipu_metadata::queue_state_key(topic.key(Default::default()));
        let copies_amqp = topic.mirrored().is_some_and(|it| it.has_amqp_owner);
        match image.owner_of(topic).role {
            Role::AmqpQueue => quipu_mirror::source::AMQP_OWNER,
            Role::Mirror if copies_amqp => quipu_mirror::source::AMQP_OWNER,
            role if role.is_queue() || image.assignment(state).is_some() => "true",
            _ => "false",
        }
    }

    /// Returns whether a new queue or stream with this role would take over a topic.
    pub fn may_claim(self, topic: &Topic, role: Role) -> bool {
        let image = self.session.unrestricted().node.metadata.image();
        image.may_claim(topic, role)
    }

    /// Returns the topics that are neither plain logs nor internal, sorted by name.
    ///
    /// # Errors
    /// Returns an error if the node has not joined its cluster yet.
    pub fn owners(self) -> Result<Vec<(TopicName, Ownership)>, BrokerError> {
        let all = self.list()?.into_iter();
        let all = all.map(|it| (it.name.clone(), self.owner_of(&it)));
        Ok(all
            .filter(|it| !matches!(it.1.role, Role::Log | Role::State))
            .collect())
    }

    /// Authorizes the creation of a topic in advance, like [`Session::check`].
    ///
    /// # Errors
    /// Returns an error if the client has `Create` neither on the topic nor on the cluster.
    pub fn check_create(self, name: &str) -> Result<(), BrokerError> {
        self.session.authorize_new_topic(name).map(drop)
    }

    /// Returns a topic whose name differs from this one only in `.` and `_`. Ignores the topics
    /// that the client may not describe.
    pub fn colliding_topic(self, name: &TopicName) -> Option<TopicName> {
        let image = self.session.unrestricted().node.metadata.image();
        let mut names = image.colliding_topics(name);
        names
            .find(|other| self.session.may_describe(Resource::Topic(other.as_str())))
            .cloned()
    }

    /// Validates a new topic without creating it.
    ///
    /// # Errors
    /// Returns an error if the topic would be rejected.
    pub fn check_new_topic(self, new: NewTopic) -> Result<(), BrokerError> {
        let services = self.session.authorize_new_topic(&new.name)?;
        validate_change(
            &services.node.metadata.image(),
            Change::CreateTopic(self.with_defaults(new).into()),
        )
    }

    /// Validates a change of a topic's settings without applying it.
    ///
    /// # Errors
    /// Returns an error if the change would be rejected.
    pub fn check_settings(
        self,
        name: &str,
        set: HashMap<String, String>,
        reset: Vec<String>,
    ) -> Result<(), BrokerError> {
        let services = self
            .session
            .authorize(Operation::AlterConfigs, Resource::Topic(name))?;
        let name = name.to_owned();
        let alter = Change::AlterTopic(AlterTopic { name, set, reset });
        validate_change(&services.node.metadata.image(), alter)
    }

    /// Changes the settings of a topic: assigns the values in `set` and resets the settings in
    /// `reset` to their defaults. Resetting a setting that has its default has no effect.
    ///
    /// # Errors
    /// Returns an error if the change is rejected or the cluster metadata cannot be changed now.
    pub fn alter_topic(
        self,
        name: &'a str,
        set: HashMap<String, String>,
        reset: Vec<String>,
    ) -> BoxFuture<'a, Result<Arc<Topic>, BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::AlterConfigs, Resource::Topic(name))?;
            let (controller, author) = (services.node.controller()?, self.session.author());
            let changes = |it: &str| set.contains_key(it) || reset.iter().any(|name| name == it);
            services.queues.keep_expired(name, changes, author).await?;
            controller
                .alter_topic(name, set, reset, author)
                .await
                .inspect(|it| self.log_warnings(it))
        })
    }

    /// Validates [`TopicCalls::add_partitions`] without applying it.
    ///
    /// # Errors
    /// Returns an error if the change would be rejected.
    pub fn check_partitions(
        self,
        name: &str,
        partitions: u32,
        replicas: &[Box<[NodeId]>],
    ) -> Result<(), BrokerError> {
        let services = self
            .session
            .authorize(Operation::Alter, Resource::Topic(name))?;
        let placement = replicas.iter().map(|nodes| PartitionPlacement {
            replicas: nodes.iter().map(|node| node.get()).collect(),
        });
        let add = AddPartitions {
            name: name.to_owned(),
            partitions,
            placement: placement.collect(),
        };
        validate_change(&services.node.metadata.image(), Change::AddPartitions(add))
    }

    /// Increases the number of partitions of a topic to `partitions`. `replicas` is empty, or has
    /// the nodes of each new partition.
    ///
    /// # Errors
    /// Returns an error if the change is rejected or the cluster metadata cannot be changed now.
    pub fn add_partitions(
        self,
        name: &'a str,
        partitions: u32,
        replicas: &'a [Box<[NodeId]>],
    ) -> BoxFuture<'a, Result<Arc<Topic>, BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Alter, Resource::Topic(name))?;
            services
                .node
                .add_partitions(name, partitions, replicas, self.session.author())
                .await
        })
    }

    /// Deletes a topic for an operator, together with the queue or the stream that owns it. Waits
    /// until its files on this node are deleted.
    ///
    /// A queue first forwards its dead letters. If it cannot, a second request gives them up.
    ///
    /// # Errors
    /// Returns an error if the deletion is rejected or the cluster metadata cannot be changed now.
    pub fn delete_topic(self, name: &'a str) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(self.delete(name, true))
    }

    /// Like [`TopicCalls::delete_topic`], for the client of a protocol that knows no owners.
    ///
    /// # Errors
    /// Also returns an error if the role of the topic protects it.
    pub fn delete_log(self, name: &'a str) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(self.delete(name, false))
    }

    async fn delete(self, name: &str, is_operator: bool) -> Result<(), BrokerError> {
        let services = self
            .session
            .authorize(Operation::Delete, Resource::Topic(name))?;
        let (controller, author) = (services.node.controller()?, self.session.author());
        // An old image can name another owner.
        controller.catch_up().await?;
        let known = services
            .node
            .metadata
            .image()
            .topic(&TopicName::new(name)?)
            .cloned();
        let Some(topic) = known.filter(|it| !it.name.is_internal()) else {
            return controller.delete_topic(name, author).await;
        };
        let owner = self.owner_of(&topic);
        if !is_operator {
            owner.check_deletion(&topic.name)?;
        }
        if owner.role.is_queue() && owner.phase != Phase::Vacant {
            let (queues, queue) = (
                &services.queues,
                (topic.id, &QueueName::new(name, "")?.group),
            );
            let configs = Arc::clone(&services.node.metadata.image().group_configs);
            let is_repeated = configs.deletion(queue.0, queue.1).is_some();
            let deleting = queues.delete_queue(queue, DeletionScope::Topic, HashMap::new(), author);
            match deleting.await {
                Err(error) if error.outcome == Outcome::Definite => return Err(error),
                // A client must not repeat this request by itself.
                Err(error) if !is_repeated => {
                    let message = format!(
                        "{error}. A second deletion of topic {name} discards the dead letters that still wait"
                    );
                    let reason = Reason::GroupNotEmpty;
                    return Err(BrokerError {
                        reason,
                        message,
                        ..error
                    });
                }
                Err(error) => {
                    tracing::warn!(topic = name, %error, "a repeated deletion removes a topic with the dead letters that its queue still owes");
                }
                // Another deletion of the queue, which leaves the topic, can have come first.
                Ok(()) => {}
            }
            queues.delete_topic(&topic, Role::Log, author).await
        } else if owner.role == Role::RedisStream {
            // An operator must be able to delete a stream that has no leader.
            let ending = Box::pin(async {
                let ending = services.streams.end_before_deletion(&topic);
                let _ = tokio::time::timeout(MAX_WAIT_FOR_STREAM, ending).await;
                Ok(())
            });
            let queues = &services.queues;
            (queues.delete_topic_after((&topic, Role::Log), ending, author)).await
        } else if owner.rules().is_protected {
            services
                .queues
                .delete_topic(&topic, Role::Log, author)
                .await
        } else {
            controller.delete_topic(name, author).await
        }
    }
}
