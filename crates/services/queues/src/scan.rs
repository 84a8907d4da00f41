//! Reads the attributes of records for the groups of a partition that this node leads.

use quipu_coordinator::{
    group::GroupId,
    queue::{QueueCoordinator, QueueError, ScanKind, ScanPlan},
};
use quipu_metadata::BrokerError;
use quipu_model::Offset;

use crate::{inspect::inspect, led::LedQueue};

/// The maximum number of scans for one request. It bounds the latency of a large backlog.
pub(crate) const MAX_SCANS: usize = 32;
const MAX_SCAN_BYTES: usize = 4 << 20;

impl LedQueue<'_> {
    /// Scans the records that are new or due. Returns whether none remain.
    pub(crate) async fn catch_up(&self, group: &GroupId) -> Result<bool, BrokerError> {
        self.catch_up_to(group, self.readable_end(group)).await
    }

    /// Like [`Self::catch_up`], but the records from `end` on do not count for the maximum length.
    pub(crate) async fn catch_up_to(
        &self,
        group: &GroupId,
        end: Offset,
    ) -> Result<bool, BrokerError> {
        let log_start = self.data.start_offset();
        // A new group must not download the whole history of a topic before it needs it.
        let is_costly = |plan: &ScanPlan| {
            let first = plan.ranges.first().filter(|_| plan.kind == ScanKind::Ahead);
            first.is_some_and(|it| self.data.is_evicted(it.first))
        };
        for _ in 0..MAX_SCANS {
            let _turn = self.queue.turn(group).await;
            let own = group.clone();
            let planning = self.queue.prepare(move |queues, now, effects| {
                queues.log_start_moved(now, log_start, effects);
                let later = queues.describe(&own)?.next.since(end);
                queues.drop_overflow(now, &own, end, later, effects)?;
                queues.plan_scan(now, &own, end, effects)
            });
            match planning.await? {
                Ok(Some(plan)) if !is_costly(&plan) => _ = self.scan(group, plan).await?,
                Ok(_) | Err(QueueError::UnknownGroup(_)) => return Ok(true),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(false)
    }

    /// Returns whether the scan had all records that were new or due at its plan.
    pub(crate) async fn scan(&self, group: &GroupId, plan: ScanPlan) -> Result<bool, BrokerError> {
        self.data.expect_scattered_reads();
        let read = self.read(group, &plan.ranges, MAX_SCAN_BYTES).await?;
        let config = self.queues.group_config(group);
        let queue = (self.topic.name.as_str(), group);
        let records = read.records.iter();
        let records = records.filter_map(|record| inspect(record, queue, &config, &plan));
        let mut records: Vec<_> = records.collect();
        let has_moved = records.iter().any(|it| it.moved.is_some());
        // An older node could not load a state with these ids.
        if has_moved && Box::pin(self.queues.use_redrive_level()).await.is_err() {
            records.iter_mut().for_each(|it| it.moved = None);
        }
        let is_recent = matches!(plan.kind, ScanKind::Rest | ScanKind::Part);
        if config.queue.follows_amqp && is_recent && self.queue.demand.exists() {
            let earliest = self.queues.node.now().plus(QueueCoordinator::TIME_TO_TAKE);
            for record in &mut records {
                let expires_at = &mut record.attributes.expires_at;
                *expires_at = expires_at.map(|it| it.max(earliest));
            }
        }
        let (kind, [planned_end, end]) = (
            plan.kind,
            [&plan.ranges, &read.ranges].map(|it| it.last().map(|it| it.end)),
        );
        let run = read.ranges.last().copied().filter(|it| it.len() > 1);
        let (own, ranges) = (group.clone(), read.ranges);
        let storing = self.queue.prepare(move |queues, now, effects| {
            queues.scan(now, &own, &ScanPlan { ranges, ..plan }, &records, effects)
        });
        let is_needed = storing.await?? && kind != ScanKind::Ahead;
        // Records that no member needs soon must not displace others from the cache.
        if let Some(run) = run.filter(|_| !is_needed) {
            self.queues.pages.evict(&self.data, config.isolation, run);
        }
        Ok(kind == ScanKind::Rest && end >= planned_end)
    }
}
