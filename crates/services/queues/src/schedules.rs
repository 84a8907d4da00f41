//! Creates, lists and deletes the schedules of a topic.

use std::{collections::BTreeMap, sync::Arc};

use quipu_coordinator::group::GroupId;
use quipu_metadata::{BrokerError, Ownership, Provision, Reason, internal_topic_error};
use quipu_model::{
    batch::{BatchBuilder, Compression, Record},
    headers,
};

use crate::{
    led::LedQueue,
    messages::{Cron, PublishTime},
    operations::UpdateSchedules,
    queues::Queues,
    scheduled,
};

/// The maximum number of periodic schedules of a topic.
const MAX_SCHEDULES: usize = 1000;

impl Queues {
    /// Stores a record that is published to a topic later.
    pub async fn create_schedule(
        self: &Arc<Self>,
        topic: &str,
        mut record: Record,
        time: PublishTime,
    ) -> Result<(), BrokerError> {
        let target = Arc::clone(&self.node.topic(topic)?.topic);
        if target.name.is_internal() {
            return Err(internal_topic_error(&target.name));
        }
        record.timestamp = self.node.now();
        record.headers.retain(|it| {
            ![scheduled::NAME_HEADER, scheduled::EXPRESSION_HEADER].contains(&it.key_str())
        });
        let (partition, first) = match time {
            PublishTime::At(at) => (scheduled::ONCE_PARTITION, at),
            PublishTime::Cron(cron) => {
                let others = self.update_schedules(topic, None).await?;
                if others
                    .iter()
                    .filter(|other| other.name != cron.name)
                    .count()
                    >= MAX_SCHEDULES
                {
                    return Err(BrokerError::new(
                        Reason::GroupLimit,
                        format!(
                            "topic {topic} has {MAX_SCHEDULES} periodic schedules: delete one first"
                        ),
                    ));
                }
                let first = cron.next_time(self.node.now())?;
                record
                    .headers
                    .push(headers::new(scheduled::NAME_HEADER, cron.name));
                record
                    .headers
                    .push(headers::new(scheduled::EXPRESSION_HEADER, cron.expression));
                (scheduled::CRON_PARTITION, first)
            }
        };
        record.headers.insert(
            0,
            headers::new(headers::DELIVER_AT, first.get().to_string()),
        );

        // When the record is due, an error could no longer be reported to the client.
        if target.config.cleanup.compact {
            let mut batch = BatchBuilder::new(Compression::None);
            batch.append(record.timestamp, record.key.as_deref(), None, &[]);
            batch.build()?.validate_keyed_records()?;
        }
        let queue = scheduled::queue_of(target.id)?;
        if self.queue_topic(&queue).is_err() {
            // Retention keeps unpublished records, so this time applies only to published ones.
            let retention = ("retention.ms".to_owned(), "3600000".to_owned());
            let wanted = Provision::new(&queue.topic, Some(2), [retention].into(), Ownership::LOG);
            let created = self.node.provide_topic(wanted, None).await?;
            self.create_queue_state(created.id).await?;
        }
        let key = self
            .node
            .partition_key(queue.topic.as_str(), partition.get())?;
        self.send(key, vec![record]).await?;
        if partition == scheduled::CRON_PARTITION {
            self.update_schedules(topic, None).await?;
        }
        Ok(())
    }

    /// Returns the periodic schedules of a topic, and deletes the one with the given name.
    pub async fn update_schedules(
        self: &Arc<Self>,
        topic: &str,
        delete: Option<String>,
    ) -> Result<Vec<Cron>, BrokerError> {
        self.node.check_ready()?;
        let queue = scheduled::queue_of(self.node.topic(topic)?.topic.id)?;
        if self.queue_topic(&queue).is_err() {
            return Ok(Vec::new());
        }
        let update = UpdateSchedules {
            group: &queue.group,
            delete,
        };
        self.on_leader_of(&queue.topic, scheduled::CRON_PARTITION, update)
            .await
    }
}

impl LedQueue<'_> {
    /// Returns the newest schedule of each name. Removes the older ones, and the one to delete.
    pub(crate) async fn update_schedules(
        &self,
        group: &GroupId,
        delete: Option<String>,
    ) -> Result<Vec<Cron>, BrokerError> {
        self.open(group, None).await?;
        self.catch_up(group).await?;
        let own = group.clone();
        let (mut newest, mut obsolete) = (BTreeMap::new(), Vec::new());
        for offset in self
            .queue
            .call(move |queues, _, _| queues.undelivered(&own))
            .await??
        {
            let record = self.queues.pages.record(&self.data, offset).await?;
            if let Some(cron) = record.as_ref().and_then(Cron::of) {
                obsolete.extend(
                    newest
                        .insert(cron.name, (offset, cron.expression))
                        .map(|older| older.0),
                );
            }
        }
        obsolete.extend(delete.and_then(|name| Some(newest.get(&name)?.0)));
        let own = group.clone();
        let purging = self.queue.call(move |queues, now, effects| {
            obsolete
                .into_iter()
                .try_for_each(|offset| queues.purge(now, &own, offset.into(), effects))
        });
        purging.await??;
        Ok(newest
            .into_iter()
            .map(|(name, (_, expression))| Cron { name, expression })
            .collect())
    }
}
