//! Gives a consumer its partitions and its positions in them.

use std::{
    collections::HashSet,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::{BoxFuture, join_all};
use quipu_model::{Cursor, Offset};
use tokio::time::timeout;

use super::{
    Assignment, Consumer, EndOffset, MAX_CONCURRENT_LOOKUPS, StartOffset, lookup::Lookup,
    partition::AssignedPartition, topic_ids::SharedTopicId,
};
use crate::{Error, Result};

/// An assignment of plain offsets succeeds during an outage, so it must not wait long for its lag.
const LAG_LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

impl Consumer {
    /// Replaces the assigned partitions and starts to read them.
    ///
    /// Positions that are not offsets, such as [`StartOffset::Latest`], are resolved now.
    ///
    /// # Errors
    /// Returns an error if the configuration is invalid, if a partition does not exist or is
    /// assigned twice, if its leader does not respond, or if its range lacks deleted records. In
    /// that case, the previous assignment stays in effect.
    pub async fn assign(
        &mut self,
        assignments: impl IntoIterator<Item = Assignment>,
    ) -> Result<()> {
        self.assign_all(assignments.into_iter().collect()).await
    }

    fn assign_all(&mut self, assignments: Vec<Assignment>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.config.check()?;
            let mut named = HashSet::new();
            for Assignment {
                topic, partition, ..
            } in &assignments
            {
                if !named.insert((topic, partition)) {
                    return Err(Error::invalid(format_args!(
                        "{topic}/{partition} is assigned twice"
                    )));
                }
            }
            let mut partitions = Vec::new();
            let mut topic_ids = self.topic_ids.continued_by(&assignments);
            for some in assignments.chunks(MAX_CONCURRENT_LOOKUPS) {
                let mut lookups = Vec::new();
                for assignment in some {
                    let topic_id = topic_ids.get(&self.cluster, &assignment.topic).await;
                    lookups.push(self.resolve(assignment, topic_id));
                }
                for resolved in join_all(lookups).await {
                    partitions.push(resolved?);
                }
            }
            let mut continued = partitions.iter().filter(|it| it.position > Offset::ZERO);
            if let Some(it) = continued.find(|it| it.topic_id.get().is_none()) {
                tracing::warn!(topic = %it.topic, "no broker has identified the topic: the offsets apply to the topic that has this name at the first fetch");
            }
            // After the timeout, the first message of a stream has the lag.
            let _ = timeout(LAG_LOOKUP_TIMEOUT, self.look_up_lags(&partitions)).await;
            self.buffer.set_partitions(partitions.len());
            for partition in &mut partitions {
                partition.fetch_task = self.spawn_fetch_task(partition);
            }
            self.partitions = partitions;
            self.topic_ids = topic_ids;
            self.followed.clear();
            self.next_partition = 0;
            self.current = None;
            Ok(())
        })
    }

    /// Changes the position in a partition. Its end stays the same.
    ///
    /// # Errors
    /// Returns an error if the partition is not assigned or its leader does not respond, or if the
    /// range after a time lacks deleted records.
    pub async fn seek(&mut self, topic: &str, partition: u32, start: StartOffset) -> Result<()> {
        let mut topic_id = Arc::clone(&self.assigned(topic, partition)?.topic_id);
        if self.group.is_none() {
            topic_id = self.topic_ids.get(&self.cluster, topic).await;
        }
        let mut cursor = self.resolve_start(topic, partition, start).await?;
        let topic_id = identify(topic, topic_id, cursor)?;
        // A group would commit the records that the time leaves out.
        cursor.not_before.take_if(|_| self.group.is_some());
        self.drop_current(topic, partition);
        let assigned = self.assigned(topic, partition)?;
        assigned.topic_id = topic_id;
        assigned.move_to(cursor, start.is_oldest());
        if !assigned.paused {
            self.restart_fetch(topic, partition);
        }
        Ok(())
    }

    async fn resolve(
        &self,
        assignment: &Assignment,
        topic_id: SharedTopicId,
    ) -> Result<AssignedPartition> {
        let (topic, partition, config) = (&*assignment.topic, assignment.partition, &self.config);
        let (start, end) = (assignment.start, assignment.end);
        let cursor = self.resolve_start(topic, partition, start).await?;
        let topic_id = identify(topic, topic_id, cursor)?;
        let mut assigned = AssignedPartition::new(topic.into(), topic_id, partition, cursor);
        assigned.move_to(cursor, start.is_oldest());
        let lookup = Lookup::of(&self.cluster, topic, partition, config);
        assigned.end = lookup.end(end, config).await?;
        if let (EndOffset::Timestamp(time), true) = (end, config.exact_times) {
            assigned.before = Some(time);
        }
        // No fetch would report that such a range is empty by mistake.
        let is_looked_up = matches!(end, EndOffset::Latest | EndOffset::Timestamp(_));
        if is_looked_up
            && assigned.end < start.cursor().map(|it| it.offset)
            && !(config.skips_losses() || config.allow_stale)
        {
            lookup.check_not_past_end(cursor.offset).await?;
        }
        Ok(assigned)
    }

    async fn resolve_start(
        &self,
        topic: &str,
        partition: u32,
        start: StartOffset,
    ) -> Result<Cursor> {
        let lookup = Lookup::of(&self.cluster, topic, partition, &self.config);
        let mut cursor = lookup.start_as(start, &self.config).await?;
        // An offset continues this consumer's earlier read.
        if let (StartOffset::Offset(_), Some(earlier)) = (start, self.cursor(topic, partition)) {
            cursor.baseline = earlier.baseline;
        }
        Ok(cursor)
    }

    /// Notes where the partitions without an end of their own end at present.
    async fn look_up_lags(&self, partitions: &[AssignedPartition]) {
        for some in partitions.chunks(MAX_CONCURRENT_LOOKUPS) {
            let mut lookups = Vec::new();
            for assigned in some.iter().filter(|it| it.end.is_none()) {
                lookups.push(self.look_up_lag(assigned));
            }
            join_all(lookups).await;
        }
    }

    async fn look_up_lag(&self, assigned: &AssignedPartition) {
        let (topic, partition) = (&assigned.topic, assigned.partition);
        let lookup = Lookup::of(&self.cluster, topic, partition, &self.config).stale();
        if let Ok(found) = lookup.latest().await {
            let mut observed = assigned.observed.lock();
            observed.readable_end = Some(found.offset);
            observed.gaps = found.gaps;
        }
    }
}

/// Returns the id of the topic that a cursor reads. `known` is the topic that has the name.
fn identify(topic: &str, known: SharedTopicId, cursor: Cursor) -> Result<SharedTopicId> {
    match (cursor.topic_id, known.get()) {
        (Some(stored), Some(id)) if stored != *id => Err(Error::topic_replaced(topic)),
        (Some(stored), None) => Ok(Arc::new(OnceLock::from(stored))),
        _ => Ok(known),
    }
}
