//! Queues. Any node serves these requests and forwards them to the leaders of the partitions.
//!
//! Each request fails if its queue or topic does not exist, or if a partition that it needs has no
//! leader for 10 seconds.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use futures::future::{BoxFuture, join_all};
use quipu_coordinator::group::GroupId;
use quipu_coordinator::{
    group::MemberId,
    queue::{PendingRecords, Settlement},
};
use quipu_metadata::{BrokerError, Traffic};
use quipu_model::{
    Offset, PartitionId,
    acl::{Operation, ResourceType},
    batch::Record,
    partition_for_key,
};
use quipu_queues::{
    Cron, Letter, NewQueue, OneTimeSchedule, PublishTime, QueueLength, QueueMember, QueueMessage,
    QueueName, record_bytes,
};

use super::{
    session::{Resource, Session},
    streams::QueueReceiver,
};

/// The position of a sent record, or its error.
type Sent = Result<(PartitionId, Offset), BrokerError>;

/// The requests of a session about queues and schedules.
#[derive(Clone, Copy, Debug)]
pub struct QueueCalls<'a> {
    pub(super) session: &'a Session,
}

impl Session {
    /// Returns the requests about queues and schedules.
    pub fn queues(&self) -> QueueCalls<'_> {
        QueueCalls { session: self }
    }

    /// Waits until the client's quota allows more records, and charges them.
    async fn throttle_records(&self, records: &[Record]) {
        self.throttle(records.len() as u64, records.iter().map(record_bytes).sum())
            .await;
    }

    pub(super) async fn throttle(&self, records: u64, bytes: usize) {
        let throttle = self.records().throttle_time(Traffic::Produce);

        self.records().charge_produce(bytes);
        self.traffic().produced(records, bytes as u64);
        if !throttle.is_zero() {
            tokio::time::sleep(throttle).await;
        }
    }
}

impl<'a> QueueCalls<'a> {
    /// Creates a queue, and its topic if necessary. If the queue exists, only changes its settings.
    ///
    /// # Errors
    /// Returns an error if a setting is invalid, if a new queue could make another one
    /// lose messages, or if the cluster cannot store the queue now.
    pub fn create_queue(
        self,
        queue: &'a QueueName,
        mut new: NewQueue,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            self.session
                .authorize(Operation::Read, Resource::Topic(queue.topic.as_str()))?;
            let group = Resource::Group(&queue.group);
            // Each worker declares its queue when it starts. That needs no right to change it.
            if !self.session.may(Operation::AlterConfigs, group)
                && self.session.may(Operation::Read, group)
                && self.session.is_declared(queue, &new)
            {
                return Ok(());
            }
            let services = self.session.admit_queue(queue, &mut new).await?;
            let creating = services
                .queues
                .create_queue(queue, new, self.session.author());
            creating.await.map(drop)
        })
    }

    /// Returns all queues with their lengths, including Kafka's share groups, or only the queues
    /// that were created with one group.
    ///
    /// # Errors
    /// Returns an error if a partition is unavailable.
    pub fn list_queues(
        self,
        group: Option<GroupId>,
    ) -> BoxFuture<'a, Result<BTreeMap<QueueName, QueueLength>, BrokerError>> {
        Box::pin(async move {
            // Hidden topics are not queried, because an error would name them.
            let is_visible = |topic: &str| self.session.may_describe(Resource::Topic(topic));
            let mut queues = self
                .session
                .unrestricted()
                .queues
                .list_queues(group.as_ref(), is_visible)
                .await?;
            queues.retain(|queue, _| self.session.may_describe(Resource::Group(&queue.group)));
            Ok(queues)
        })
    }

    /// Returns the settings that were given for a queue, including its labels. This needs no other
    /// node. `Write` on the topic is sufficient, because the settings apply to new messages.
    ///
    /// # Errors
    /// Returns an error if the queue was not created with [`QueueCalls::create_queue`].
    pub fn queue_settings(self, queue: &QueueName) -> Result<HashMap<String, String>, BrokerError> {
        let services = match self
            .session
            .may(Operation::Write, Resource::Topic(queue.topic.as_str()))
        {
            true => self.session.unrestricted(),
            false => self.session.authorize_queue(Operation::Describe, queue)?,
        };
        let (topic, image) = (
            services.queues.queue_topic(queue)?,
            services.node.metadata.image(),
        );
        match image.group_configs.is_queue(topic.id, &queue.group) {
            true => Ok(image.group_configs.given(&queue.group)),
            false => Err(queue.unknown_error()),
        }
    }

    /// Counts the unfinished messages of a queue.
    ///
    /// # Errors
    /// Returns an error if the queue is unknown or unavailable.
    pub fn queue_length(
        self,
        queue: &'a QueueName,
    ) -> BoxFuture<'a, Result<QueueLength, BrokerError>> {
        Box::pin(async move {
            self.session
                .authorize_queue(Operation::Describe, queue)?
                .queues
                .queue_length(queue)
                .await
        })
    }

    /// Checks that each partition of a queue can have a leader.
    ///
    /// # Errors
    /// Returns an error that names the missing nodes, or one for an unknown queue.
    pub fn check_quorums(self, queue: &QueueName) -> Result<(), BrokerError> {
        let services = self.session.authorize_queue(Operation::Describe, queue)?;
        services.queues.check_quorums(queue)
    }

    /// Finishes all messages of a queue, except dead letters. The records stay in the topic.
    ///
    /// # Errors
    /// Returns an error if the queue is unknown or unavailable.
    pub fn purge_queue(self, queue: &'a QueueName) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            self.session
                .authorize_queue(Operation::Read, queue)?
                .queues
                .purge_queue(queue)
                .await?;
            let (group, topic) = (queue.group.as_str(), &queue.topic);
            self.session
                .caller()
                .audit_change(format_args!("purged queue {group:?} of {topic}"));
            Ok(())
        })
    }

    /// Waits until this node knows every queue that was created or deleted before the call.
    ///
    /// # Errors
    /// Returns an error if the controller is unavailable.
    pub fn catch_up(self) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            self.session.caller().check_authenticated()?;
            let node = &self.session.unrestricted().node;
            node.controller()?.catch_up().await
        })
    }

    /// Deletes a queue. Its topic stays, unless SQS or AMQP has created it for the queue.
    ///
    /// # Errors
    /// Returns an error if the queue is unknown, is unavailable, or has pending dead letters.
    pub fn delete_queue(self, queue: &'a QueueName) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let queues = &self
                .session
                .authorize_queue(Operation::Delete, queue)?
                .queues;
            self.catch_up().await?;
            let name = (queues.queue_topic(queue)?.id, &queue.group);
            queues.check_deletable(queue).await?;
            let scope = self.session.deletion_scope(queue);
            queues
                .delete_queue(name, scope, HashMap::new(), self.session.author())
                .await
        })
    }

    /// Appends records to a topic. Their keys select the partitions, and their offsets are ignored.
    /// Returns the position or the error of each record, in the same order.
    ///
    /// # Errors
    /// Returns an error if the topic does not exist.
    pub fn send(
        self,
        topic: &'a str,
        records: &'a [Record],
    ) -> BoxFuture<'a, Result<Vec<Sent>, BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Write, Resource::Topic(topic))?;
            let topic = &Arc::clone(&services.node.topic(topic)?.topic);
            self.session.throttle_records(records).await;
            let partitions = topic.assignments.len() as u32;
            let any = rand::random_range(0..partitions);
            let mut by_partition = BTreeMap::<_, Vec<usize>>::new();
            for (index, record) in records.iter().enumerate() {
                let partition = record
                    .key
                    .as_ref()
                    .map_or(any, |key| partition_for_key(key, partitions));
                by_partition
                    .entry(PartitionId::new(partition))
                    .or_default()
                    .push(index);
            }
            let appending = by_partition
                .into_iter()
                .map(|(partition, indexes)| async move {
                    let own = indexes
                        .iter()
                        .map(|index| records[*index].clone())
                        .collect();
                    let base = services.queues.send(topic.key(partition), own).await;
                    let positions = (0..).map(|number| Ok((partition, base.clone()?.plus(number))));
                    indexes.into_iter().zip(positions).collect::<Vec<_>>()
                });
            let results: BTreeMap<_, _> = join_all(appending).await.into_iter().flatten().collect();
            Ok(results.into_values().collect())
        })
    }

    /// Makes a queue deliver dead letters again, and no other reader of its topic. Returns for the
    /// first letters whether it does. The caller repeats the others.
    ///
    /// # Errors
    /// Returns an error if the queue is unknown or unavailable, or has no room for a letter.
    pub fn redrive(
        self,
        queue: &'a QueueName,
        partition: PartitionId,
        letters: &'a [Letter],
    ) -> BoxFuture<'a, Result<Vec<bool>, BrokerError>> {
        Box::pin(async move {
            let topic = Resource::Topic(queue.topic.as_str());
            let services = self.session.authorize(Operation::Write, topic)?;
            let bytes = letters.iter().map(|it| record_bytes(&it.record)).sum();
            self.session.throttle(letters.len() as u64, bytes).await;
            services.queues.redrive(queue, partition, letters).await
        })
    }

    /// Returns a receiver that locks messages for a member.
    ///
    /// # Errors
    /// Returns an error if the queue is unknown or the lock is too long.
    pub fn queue_receiver(self, member: QueueMember) -> Result<QueueReceiver, BrokerError> {
        let services = self
            .session
            .authorize_queue(Operation::Read, &member.queue)?;
        let QueueName { topic, group } = &member.queue;
        let grant = self.session.grant(&[
            (ResourceType::Group, group.as_str()),
            (ResourceType::Topic, topic.as_str()),
        ]);
        let queue = member.queue.clone();
        let receiver = quipu_queues::QueueReceiver::new(
            Arc::clone(&services.queues),
            member,
            self.session.quota_client(),
            self.session.memory(),
        )?;
        Ok(QueueReceiver {
            receiver,
            deliveries: self.session.deliveries(queue),
            grant,
            traffic: self.session.traffic(),
        })
    }

    /// Stores the outcomes of deliveries. Returns one result for each, in the same order.
    ///
    /// # Errors
    /// Returns an error if the queue is unknown.
    pub fn settle(
        self,
        queue: &'a QueueName,
        member: &'a MemberId,
        settlements: Vec<Settlement>,
    ) -> BoxFuture<'a, Result<Vec<Result<(), BrokerError>>, BrokerError>> {
        Box::pin(async move {
            Ok(self
                .session
                .authorize_queue(Operation::Read, queue)?
                .queues
                .settle(queue, member, settlements)
                .await)
        })
    }

    /// Returns up to 1,000 ranges of messages that were delivered and are not finished.
    ///
    /// # Errors
    /// Returns an error if the partition is unknown or unavailable.
    pub fn list_pending(
        self,
        queue: &'a QueueName,
        partition: PartitionId,
        from: Offset,
    ) -> BoxFuture<'a, Result<Vec<PendingRecords>, BrokerError>> {
        Box::pin(async move {
            let services = self.session.authorize_queue(Operation::Describe, queue)?;
            services.queues.list_pending(queue, partition, from).await
        })
    }

    /// Locks a pending message for a member, even if another member holds it.
    ///
    /// # Errors
    /// Returns an error if the message is not pending or its partition is unavailable.
    pub fn claim(
        self,
        member: &'a QueueMember,
        partition: PartitionId,
        offset: Offset,
    ) -> BoxFuture<'a, Result<QueueMessage, BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize_queue(Operation::Read, &member.queue)?;
            services.queues.claim(member, partition, offset).await
        })
    }

    /// Stores a record of at most 1 MiB that the cluster appends to a topic later. Returns the id
    /// or the name of its schedule.
    ///
    /// # Errors
    /// Returns an error if the topic is unknown, or if the record or its schedule is invalid.
    pub fn create_schedule(
        self,
        topic: &'a str,
        record: Record,
        time: PublishTime,
    ) -> BoxFuture<'a, Result<String, BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Write, Resource::Topic(topic))?;
            self.session
                .throttle_records(std::slice::from_ref(&record))
                .await;
            let PublishTime::Cron(Cron { name, expression }) = &time else {
                return services.queues.create_schedule(topic, record, time).await;
            };
            // No quota limits the repetitions.
            if services
                .fetcher
                .quotas
                .max_burst_bytes(&self.session.quota_client(), Traffic::Produce)
                < usize::MAX
            {
                self.session
                    .check(Operation::Alter, Resource::Topic(topic))?;
            }
            let description = format!("stored schedule {name:?} of {topic}: {expression:?}");
            let name = services.queues.create_schedule(topic, record, time).await?;
            self.session.caller().audit_change(description);
            Ok(name)
        })
    }

    /// Returns the periodic schedules of a topic, sorted by name.
    ///
    /// # Errors
    /// Returns an error if the topic is unknown or its schedules are unavailable.
    pub fn list_schedules(self, topic: &'a str) -> BoxFuture<'a, Result<Vec<Cron>, BrokerError>> {
        Box::pin(async move {
            self.session
                .authorize(Operation::Describe, Resource::Topic(topic))?
                .queues
                .list_schedules(topic)
                .await
        })
    }

    /// Returns up to 1,000 one-time schedules after the one with an id. An empty list is the last.
    ///
    /// # Errors
    /// Returns an error if the topic is unknown or its schedules are unavailable.
    pub fn list_one_time_schedules(
        self,
        topic: &'a str,
        after: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Vec<OneTimeSchedule>, BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Describe, Resource::Topic(topic))?;
            let mut schedules = services
                .queues
                .list_one_time_schedules(topic, after)
                .await?;
            // A mere reader must not see a record before it is due.
            let may = |operation| self.session.may(operation, Resource::Topic(topic));
            if !(may(Operation::Read) && may(Operation::Alter)) {
                schedules.iter_mut().for_each(|it| it.record = None);
            }
            Ok(schedules)
        })
    }

    /// Deletes a schedule by its name, or by its id unless it is due. Returns whether it existed.
    ///
    /// # Errors
    /// Returns an error if the topic is unknown or its schedules are unavailable.
    pub fn delete_schedule(
        self,
        topic: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Result<bool, BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Write, Resource::Topic(topic))?;
            let existed = services.queues.delete_schedule(topic, name).await?;
            if existed {
                self.session
                    .caller()
                    .audit_change(format_args!("deleted schedule {name:?} of {topic}"));
            }
            Ok(existed)
        })
    }
}
