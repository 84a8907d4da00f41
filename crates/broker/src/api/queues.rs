//! Queues. Any node serves these requests and forwards them to the leaders of the partitions.
//!
//! Each request fails if its queue or topic does not exist, or if a partition that it needs has no
//! leader for 10 seconds.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use futures::future::{BoxFuture, join_all};
use quipu_coordinator::{
    group::{GroupId, MemberId},
    queue::{PendingRecords, QueueError},
};
use quipu_model::{
    Offset, PartitionId,
    acl::{Operation, ResourceType},
    batch::Record,
    partition_for_key,
};
use quipu_proto::{peer::v1::queue_call, v1};

use super::{
    session::{Resource, Session},
    streams::QueueReceiver,
};
use crate::{
    core::{self, BatchSource, NewQueue, build_batch},
    error::BrokerError,
    metadata::Traffic,
    queues::{
        Cron, PublishTime, QueueLength, QueueMember, QueueMessage, QueueName, Settlement,
        check_lock_duration, decode_pending, record_bytes,
    },
};

/// The position of a sent record, or its error.
type Sent = Result<(PartitionId, Offset), BrokerError>;

impl Session {
    /// Creates a queue, and its topic if necessary. If the queue exists, only changes its settings.
    ///
    /// # Errors
    /// Returns an error if a setting is invalid, or if the cluster cannot store the queue now.
    pub fn create_queue<'a>(
        &'a self,
        queue: &'a QueueName,
        new: NewQueue,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            self.authorize(Operation::Read, Resource::Topic(queue.topic.as_str()))?;
            let group = Resource::Group(&queue.group);
            // Each worker declares its queue when it starts. That needs no right to change it.
            if !self.may(Operation::AlterConfigs, group)
                && self.may(Operation::Read, group)
                && self.is_declared(queue, &new)
            {
                return Ok(());
            }
            self.authorize_new_queue(queue, &new)?
                .create_queue(queue, new, self.author())
                .await
        })
    }

    /// Returns all queues with their lengths, including Kafka's share groups.
    ///
    /// # Errors
    /// Returns an error if a partition is unavailable.
    pub fn list_queues(
        &self,
    ) -> BoxFuture<'_, Result<BTreeMap<QueueName, QueueLength>, BrokerError>> {
        Box::pin(async move {
            // Hidden topics are not queried, because an error would name them.
            let is_visible = |topic: &str| self.may_describe(Resource::Topic(topic));
            let mut queues = self.unrestricted().list_queues(is_visible).await?;
            queues.retain(|queue, _| self.may_describe(Resource::Group(&queue.group)));
            Ok(queues)
        })
    }

    /// Returns the settings that were given for a queue, including its labels. This needs no other
    /// node. `Write` on the topic is sufficient, because the settings apply to new messages.
    ///
    /// # Errors
    /// Returns an error if the queue was not created with [`Session::create_queue`].
    pub fn queue_settings(
        &self,
        queue: &QueueName,
    ) -> Result<HashMap<String, String>, BrokerError> {
        let core = match self.may(Operation::Write, Resource::Topic(queue.topic.as_str())) {
            true => self.unrestricted(),
            false => self.authorize_queue(Operation::Describe, queue)?,
        };
        let (topic, image) = (core.queue_topic(queue)?, core.metadata.image());
        match image.group_configs.is_queue(topic.id, &queue.group) {
            true => Ok(image.group_configs.given(&queue.group)),
            false => Err(queue.unknown_error()),
        }
    }

    /// Returns whether a group was created as a queue of any existing topic.
    pub fn has_queues(&self, group: &GroupId) -> bool {
        self.may_describe(Resource::Group(group)) && self.unrestricted().has_queues(group)
    }

    /// Counts the unfinished messages of a queue.
    ///
    /// # Errors
    /// Returns an error if the queue is unknown or unavailable.
    pub fn queue_length<'a>(
        &'a self,
        queue: &'a QueueName,
    ) -> BoxFuture<'a, Result<QueueLength, BrokerError>> {
        Box::pin(async move {
            self.authorize_queue(Operation::Describe, queue)?
                .queue_length(queue)
                .await
        })
    }

    /// Finishes all messages of a queue, except dead letters. The records stay in the topic.
    ///
    /// # Errors
    /// Returns an error if the queue is unknown or unavailable.
    pub fn purge_queue<'a>(
        &'a self,
        queue: &'a QueueName,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            self.authorize_queue(Operation::Read, queue)?
                .purge_queue(queue)
                .await?;
            let (group, topic) = (queue.group.as_str(), &queue.topic);
            self.caller()
                .audit_change(format_args!("purged queue {group:?} of {topic}"));
            Ok(())
        })
    }

    /// Deletes a queue. The topic stays.
    ///
    /// # Errors
    /// Returns an error if the queue is unknown, is unavailable, or has pending dead letters.
    pub fn delete_queue<'a>(
        &'a self,
        queue: &'a QueueName,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            self.authorize_queue(Operation::Delete, queue)?
                .delete_queue(queue, self.author())
                .await
        })
    }

    /// Waits until the client's quota allows more records, and charges them.
    async fn throttle_records(&self, records: &[Record]) {
        let throttle = self.throttle_time(Traffic::Produce);
        let bytes = records.iter().map(record_bytes).sum();
        self.charge_produce(bytes);
        self.traffic().produced(records.len() as u64, bytes as u64);
        if !throttle.is_zero() {
            tokio::time::sleep(throttle).await;
        }
    }

    /// Appends records to a topic. Their keys select the partitions, and their offsets are ignored.
    /// Returns the position or the error of each record, in the same order.
    ///
    /// # Errors
    /// Returns an error if the topic does not exist.
    pub fn send<'a>(
        &'a self,
        topic: &'a str,
        records: &'a [Record],
    ) -> BoxFuture<'a, Result<Vec<Sent>, BrokerError>> {
        Box::pin(async move {
            let core = self.authorize(Operation::Write, Resource::Topic(topic))?;
            let topic = &Arc::clone(&core.topic(topic)?.topic);
            self.throttle_records(records).await;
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
                    let batch = build_batch(indexes.iter().map(|index| &records[*index]));
                    let base = async {
                        core.append_anywhere(&topic.name, partition, batch?, BatchSource::Client)
                            .await
                    }
                    .await;
                    let positions = (0..).map(|number| Ok((partition, base.clone()?.plus(number))));
                    indexes.into_iter().zip(positions).collect::<Vec<_>>()
                });
            let results: BTreeMap<_, _> = join_all(appending).await.into_iter().flatten().collect();
            Ok(results.into_values().collect())
        })
    }

    /// Returns a receiver that locks messages for a member.
    ///
    /// # Errors
    /// Returns an error if the queue is unknown or the lock is too long.
    pub fn queue_receiver(&self, member: QueueMember) -> Result<QueueReceiver, BrokerError> {
        let core = self.authorize_queue(Operation::Read, &member.queue)?;
        let QueueName { topic, group } = &member.queue;
        let grant = self.grant(&[
            (ResourceType::Group, group.as_str()),
            (ResourceType::Topic, topic.as_str()),
        ]);
        let receiver =
            core::QueueReceiver::new(Arc::clone(core), member, self.quota_client(), self.memory())?;
        Ok(QueueReceiver {
            receiver,
            grant,
            traffic: self.traffic(),
        })
    }

    /// Stores the outcomes of deliveries. Returns one result for each, in the same order.
    ///
    /// # Errors
    /// Returns an error if the queue is unknown.
    pub fn settle<'a>(
        &'a self,
        queue: &'a QueueName,
        member: &'a MemberId,
        settlements: Vec<Settlement>,
    ) -> BoxFuture<'a, Result<Vec<Result<(), BrokerError>>, BrokerError>> {
        Box::pin(async move {
            Ok(self
                .authorize_queue(Operation::Read, queue)?
                .settle(queue, member, settlements)
                .await)
        })
    }

    /// Returns up to 1,000 ranges of messages that were delivered and are not finished.
    ///
    /// # Errors
    /// Returns an error if the partition is unknown or unavailable.
    pub fn list_pending<'a>(
        &'a self,
        queue: &'a QueueName,
        partition: PartitionId,
        from: Offset,
    ) -> BoxFuture<'a, Result<Vec<PendingRecords>, BrokerError>> {
        Box::pin(async move {
            let core = self.authorize_queue(Operation::Describe, queue)?;
            let reply = core
                .on_leader(
                    queue,
                    partition,
                    queue_call::Operation::ListPending(from.get()),
                )
                .await?;
            reply.pending.into_iter().map(decode_pending).collect()
        })
    }

    /// Locks a pending message for a member, even if another member holds it.
    ///
    /// # Errors
    /// Returns an error if the message is not pending or its partition is unavailable.
    pub fn claim<'a>(
        &'a self,
        member: &'a QueueMember,
        partition: PartitionId,
        offset: Offset,
    ) -> BoxFuture<'a, Result<QueueMessage, BrokerError>> {
        Box::pin(async move {
            let core = self.authorize_queue(Operation::Read, &member.queue)?;
            check_lock_duration(member.lock_duration)?;
            let claim = v1::ClaimRequest {
                member: Some(member.into()),
                partition: partition.get(),
                offset: offset.get(),
            };
            let mut reply = core
                .on_leader(
                    &member.queue,
                    partition,
                    queue_call::Operation::Claim(claim),
                )
                .await?;
            Ok(reply
                .messages
                .pop()
                .ok_or(QueueError::NotPending(offset))?
                .into())
        })
    }

    /// Stores a record of at most 1 MiB that the cluster appends to a topic later.
    ///
    /// # Errors
    /// Returns an error if the topic is unknown, or if the record or its schedule is invalid.
    pub fn create_schedule<'a>(
        &'a self,
        topic: &'a str,
        record: Record,
        time: PublishTime,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let core = self.authorize(Operation::Write, Resource::Topic(topic))?;
            self.throttle_records(std::slice::from_ref(&record)).await;
            let PublishTime::Cron(Cron { name, expression }) = &time else {
                return core.create_schedule(topic, record, time).await;
            };
            // No quota limits the repetitions.
            if core
                .quotas
                .max_burst_bytes(&self.quota_client(), Traffic::Produce)
                < usize::MAX
            {
                self.check(Operation::Alter, Resource::Topic(topic))?;
            }
            let description = format!("stored schedule {name:?} of {topic}: {expression:?}");
            core.create_schedule(topic, record, time).await?;
            self.caller().audit_change(description);
            Ok(())
        })
    }

    /// Returns the periodic schedules of a topic, sorted by name.
    ///
    /// # Errors
    /// Returns an error if the topic is unknown or its schedules are unavailable.
    pub fn list_schedules<'a>(
        &'a self,
        topic: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Cron>, BrokerError>> {
        Box::pin(async move {
            self.authorize(Operation::Describe, Resource::Topic(topic))?
                .update_schedules(topic, None)
                .await
        })
    }

    /// Deletes a periodic schedule. Returns whether it existed.
    ///
    /// # Errors
    /// Returns an error if the topic is unknown or its schedules are unavailable.
    pub fn delete_schedule<'a>(
        &'a self,
        topic: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Result<bool, BrokerError>> {
        Box::pin(async move {
            let core = self.authorize(Operation::Write, Resource::Topic(topic))?;
            let before = core.update_schedules(topic, Some(name.to_owned())).await?;
            let existed = before.iter().any(|schedule| schedule.name == name);
            if existed {
                self.caller()
                    .audit_change(format_args!("deleted schedule {name:?} of {topic}"));
            }
            Ok(existed)
        })
    }
}
