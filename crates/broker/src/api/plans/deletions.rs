//! Plans that delete topics, records and the messages of queues.

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use quipu_metadata::{BrokerError, Reason, Topic, internal_topic_error};
use quipu_model::{Offset, PartitionId, RemoteConfig, TimestampMs, acl::Operation};
use quipu_plain::ReadFrom;
use quipu_proto::v1::{
    self, Applied, Plan, PlannedPartition, RecordDeletion, record_deletion::Before,
};
use quipu_queues::{QueueLength, QueueName};

use super::{
    PlanCalls, applied,
    contents::{Amount, Contents, MAX_CONCURRENT_LOOKUPS},
    outdated_error, plan_for,
};

const NEW_RECORDS: &str = "the records that arrive until then go too";

pub(super) fn unfinished(length: &QueueLength) -> u64 {
    length.waiting + length.locked + length.delayed
}

fn planned(contents: &Contents, end: Offset) -> PlannedPartition {
    PlannedPartition {
        partition: contents.partition.get(),
        end_offset: end.get(),
        records: contents.before(end).records,
    }
}

/// Returns the ends of the partitions that have answered.
fn known_ends(contents: &[Contents]) -> Vec<PlannedPartition> {
    let known = |it: &Contents| Some(planned(it, it.extent?.high_watermark));
    contents.iter().filter_map(known).collect()
}

/// Fails if records have arrived that a deletion would take, and that its plan does not include.
fn check_no_arrivals(plan: &Plan, present: &Plan) -> Result<(), BrokerError> {
    let is_open = plan
        .change
        .as_ref()
        .is_some_and(|it| it.includes_new_records);
    let end_of = |partition| {
        let seen = plan.partitions.iter().find(|it| it.partition == partition);
        seen.map_or(0, |it| it.end_offset)
    };
    match is_open || (present.partitions.iter()).all(|it| it.end_offset <= end_of(it.partition)) {
        true => Ok(()),
        false => Err(outdated_error(present)),
    }
}

/// Takes the subject of a deletion that does not exist for one that an earlier call has deleted.
fn unless_gone(
    result: Result<u64, BrokerError>,
    name: &str,
    plan: &Plan,
    calls: PlanCalls<'_>,
) -> Result<Applied, BrokerError> {
    let successor = calls.session.unrestricted().node.topic(name).ok();
    let is_replaced =
        successor.is_some_and(|it| plan.topic_ids.get(name) != Some(&it.topic.id.to_string()));
    match result {
        Err(error)
            if matches!(error.reason, Reason::UnknownTopic | Reason::UnknownGroup)
                && !is_replaced =>
        {
            Ok(applied(0, plan.records()))
        }
        result => Ok(applied(result?, plan.records())),
    }
}

impl PlanCalls<'_> {
    pub(super) async fn plan_topic_deletion(
        self,
        name: &str,
        is_open: bool,
    ) -> Result<Plan, BrokerError> {
        let topic = self.topic(Operation::Delete, name).await?;
        if topic.name.is_internal() {
            return Err(internal_topic_error(&topic.name));
        }
        let contents = self.contents(&topic).await?;
        let all: Amount = contents.iter().map(Contents::all).sum();
        let mut plan = plan_for(&topic, format!("delete topic {name}"));
        all.note_in(&mut plan);
        plan.partitions = known_ends(&contents);
        plan.losses = vec![format!(
            "topic {name} goes with {} partition(s), {all}, its schedules, and the offsets of its groups",
            contents.len()
        )];
        if RemoteConfig::is_enabled(&topic.settings) {
            let words = "its records in the bucket go too, and are not in that size";
            plan.losses.push(words.to_owned());
        }
        let image = self.session.unrestricted().node.metadata.image();
        let queues = image.group_configs.queues_of(topic.id).count();
        if queues > 0 {
            (plan.losses).push(format!("its {queues} queue(s) go with their messages"));
        }
        let owner = self.session.topics().owner_of(&topic);
        if owner.rules().is_protected {
            plan.losses.push(format!("its owner goes too: {owner}"));
        }
        plan.losses.extend(is_open.then(|| NEW_RECORDS.to_owned()));
        Ok(plan)
    }

    pub(super) async fn delete_topic(
        self,
        name: &str,
        plan: &Plan,
    ) -> Result<Applied, BrokerError> {
        let deleting = async {
            let present = self.prepare_again(plan).await?;
            check_no_arrivals(plan, &present)?;
            // The counting takes a moment, in which the topic can be replaced.
            self.planned_topic(Operation::Delete, name, plan).await?;
            self.session.topics().delete_topic(name).await?;
            Ok(present.records())
        };
        unless_gone(deleting.await, name, plan, self)
    }

    pub(super) async fn plan_record_deletion(
        self,
        deletion: &RecordDeletion,
    ) -> Result<Plan, BrokerError> {
        let (topic, name) = (
            self.topic(Operation::Delete, &deletion.topic).await?,
            &deletion.topic,
        );
        let mut contents = self.contents(&topic).await?;
        if let Some(only) = deletion.partition {
            self.session.partition_key(name, only)?;
            contents.retain(|it| it.partition.get() == only);
        }
        if matches!(deletion.before, Some(Before::Offset(_))) && contents.len() > 1 {
            let message =
                "an offset belongs to one partition: choose that, or use a time or latest";
            return Err(BrokerError::new(Reason::InvalidRequest, message));
        }
        let mut plan = plan_for(&topic, format!("delete records of topic {name}"));
        plan.partitions = self.bounds(&topic, &contents, deletion.before).await?;
        let going = contents.iter().zip(&plan.partitions);
        let going: Amount = going
            .map(|(it, bound)| it.before(Offset::new(bound.end_offset)))
            .sum();
        going.note_in(&mut plan);
        if !going.is_nothing() {
            let kept = contents.iter().map(Contents::all).sum::<Amount>().records - going.records;
            plan.losses = vec![format!("topic {name} loses {going}, and keeps {kept}")];
        }
        Ok(plan)
    }

    async fn bounds(
        self,
        topic: &Arc<Topic>,
        contents: &[Contents],
        before: Option<Before>,
    ) -> Result<Vec<PlannedPartition>, BrokerError> {
        let mut lookups = Vec::new();
        for it in contents {
            lookups.push(async move {
                let end = match before {
                    Some(Before::Offset(offset)) => check_offset(topic, it, Offset::new(offset))?,
                    Some(Before::TimestampMs(time)) => {
                        let time = ReadFrom::Time(TimestampMs::new(time));
                        self.offset(topic, it.partition, time).await?
                    }
                    None => self.end(topic, it).await?,
                };
                Ok(planned(it, end))
            });
        }
        let bounds = stream::iter(lookups).buffered(MAX_CONCURRENT_LOOKUPS);
        bounds.try_collect().await
    }

    pub(super) async fn delete_records(
        self,
        name: &str,
        plan: &Plan,
    ) -> Result<Applied, BrokerError> {
        let topic = self.planned_topic(Operation::Delete, name, plan).await?;
        let (node, mut deleted) = (&self.session.unrestricted().node, 0);
        for bound in &plan.partitions {
            let (partition, end) = (
                PartitionId::new(bound.partition),
                Offset::new(bound.end_offset),
            );
            let replica = node.find_by_id(topic.key(partition)).map(|it| {
                let replica = &it.running.partition;
                replica.gaps().count(replica.start_offset(), end)
            });
            (self
                .session
                .records()
                .delete_records(name, partition, Some(end)))
            .await?;
            deleted += replica.unwrap_or(bound.records);
        }
        Ok(applied(
            deleted,
            plan.partitions.iter().map(|it| it.records).sum(),
        ))
    }

    /// Returns a plan with the unfinished messages of a queue.
    async fn plan_messages(
        self,
        operation: Operation,
        queue: &QueueName,
        verb: &str,
    ) -> Result<Plan, BrokerError> {
        let queues = &self.session.authorize_queue(operation, queue)?.queues;
        self.session.queues().catch_up().await?;
        let (topic, group) = (queues.queue_topic(queue)?, &queue.group);
        let mut plan = plan_for(
            &topic,
            format!("{verb} queue {} of group {group}", topic.name),
        );
        // In this order, the length includes each message before the ends.
        let contents = self.contents(&topic).await?;
        let length = queues.queue_length(queue).await;
        plan.partitions = known_ends(&contents);
        match (length, operation) {
            (Ok(length), _) => plan.records = Some(unfinished(&length)),
            // An operator must be able to delete a queue that has no leader.
            (Err(error), Operation::Delete) if error.reason.is_retryable() => {}
            (Err(error), _) => return Err(error),
        }
        if operation == Operation::Read {
            plan.partitions = self.bounds(&topic, &contents, None).await?;
        }
        let all: Amount = contents.iter().map(Contents::all).sum();
        plan.bytes = (plan.records).map(|it| it.saturating_mul(all.bytes / all.records.max(1)));
        Ok(plan)
    }

    pub(super) async fn plan_purge(self, queue: &v1::QueueName) -> Result<Plan, BrokerError> {
        let queue = queue.clone().try_into()?;
        let mut plan = self.plan_messages(Operation::Read, &queue, "purge").await?;
        if let count @ 1.. = plan.records() {
            plan.losses = vec![format!("the queue discards {count} unfinished message(s)")];
        }
        Ok(plan)
    }

    pub(super) async fn purge(
        self,
        queue: &v1::QueueName,
        plan: &Plan,
    ) -> Result<Applied, BrokerError> {
        let queue: QueueName = queue.clone().try_into()?;
        let queues = &self
            .session
            .authorize_queue(Operation::Read, &queue)?
            .queues;
        let topic = (self.planned_topic(Operation::Read, queue.topic.as_str(), plan)).await?;
        let before = unfinished(&queues.queue_length(&queue).await?);
        for bound in &plan.partitions {
            let key = topic.key(PartitionId::new(bound.partition));
            (queues.purge_before(key, &queue.group, Offset::new(bound.end_offset))).await?;
        }
        let (group, name) = (queue.group.as_str(), &topic.name);
        (self.session.caller()).audit_change(format_args!("purged queue {group:?} of {name}"));
        let after = unfinished(&queues.queue_length(&queue).await?);
        Ok(applied(
            before.saturating_sub(after).min(plan.records()),
            plan.records(),
        ))
    }

    pub(super) async fn plan_queue_deletion(
        self,
        queue: &v1::QueueName,
        is_open: bool,
    ) -> Result<Plan, BrokerError> {
        let queue = queue.clone().try_into()?;
        let mut plan = self
            .plan_messages(Operation::Delete, &queue, "delete")
            .await?;
        let count = (plan.records).map_or_else(|| "its".to_owned(), |it| it.to_string());
        plan.losses = vec![format!("the queue goes with {count} unfinished message(s)")];
        plan.losses.extend(is_open.then(|| NEW_RECORDS.to_owned()));
        Ok(plan)
    }

    pub(super) async fn delete_queue(
        self,
        queue: &v1::QueueName,
        plan: &Plan,
    ) -> Result<Applied, BrokerError> {
        let name: QueueName = queue.clone().try_into()?;
        let deleting = async {
            let present = self.prepare_again(plan).await?;
            if present.records > Some(0) {
                check_no_arrivals(plan, &present)?;
            }
            self.session.queues().delete_queue(&name).await?;
            Ok(present.records())
        };
        unless_gone(deleting.await, &queue.topic, plan, self)
    }
}

/// Refuses an offset after the end. Its plan would include records that do not exist yet.
fn check_offset(topic: &Topic, contents: &Contents, offset: Offset) -> Result<Offset, BrokerError> {
    match contents.extent.map(|it| it.high_watermark) {
        Some(end) if offset > end => {
            let message = format!(
                "offset {offset} is out of range: partition {} of topic {} ends at {end}",
                contents.partition, topic.name
            );
            Err(BrokerError::new(Reason::OffsetOutOfRange, message))
        }
        _ => Ok(offset),
    }
}
