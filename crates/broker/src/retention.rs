//! Enforces retention and prepares compaction.

use std::time::Duration;

use futures::{StreamExt, stream::FuturesUnordered};
use quipu_metadata::{BrokerError, Role, Topic};
use quipu_model::{Offset, TimestampMs, TopicConfig};
use quipu_queues::Spared;
use quipu_replication::Partition;
use quipu_runtime::Agenda;
use quipu_storage::{RetentionPolicy, io::Clock};

use crate::readers::Readers;

/// The number of partitions that are visited together, and so can share a checkpoint.
const MAX_CONCURRENT_VISITS: usize = 256;
/// The size beyond which the topic of an SQS queue deletes finished messages, whatever their age.
const MAX_FINISHED_BYTES: u64 = 64 << 20;

/// Enforces retention and prepares compaction periodically until the node stops. The interval
/// varies randomly by up to 20%.
pub(crate) async fn run(readers: Readers, agenda: Agenda, interval: Duration) {
    let node = &readers.node;
    loop {
        // The variation keeps nodes that started together from deleting at the same moment.
        let wait = interval.mul_f64(rand::random_range(0.8..1.2));
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            () = node.stop.cancelled() => return,
        }
        let due = agenda.next_round(node.clock.confirmed().unwrap_or_else(|| node.now()));
        let table = node.table.snapshot();
        let mut visits = FuturesUnordered::new();
        for (entry, partition) in table.replicas(due) {
            if node.stop.is_cancelled() {
                break;
            }
            visits.push(visit(&readers, &agenda, &entry.topic, partition));
            if visits.len() == MAX_CONCURRENT_VISITS {
                visits.next().await;
            }
        }
        while visits.next().await.is_some() {}
    }
}

async fn visit(readers: &Readers, agenda: &Agenda, topic: &Topic, partition: &Partition) {
    let node = &readers.node;
    tokio::task::coop::consume_budget().await;
    if !node.stop.is_cancelled() {
        enforce(readers, topic, partition).await;
        let is_large = delete_finished(readers, topic, partition).await;
        match expire_copied(readers, topic, partition).await || is_large {
            true => agenda.keep(partition.key()),
            false => plan_next_visit(agenda, &topic.config, partition, &*node.clock),
        }
    }
}

/// Returns the retention policy of a partition and the time against which the age of its records is
/// measured.
///
/// Deletion by age requires a time that most nodes' clocks confirm, because one wrong clock would
/// delete fresh records on all replicas. Without a confirmed time, records are deleted by size and
/// number only.
pub fn policy(config: &TopicConfig, clock: &dyn Clock) -> (RetentionPolicy, TimestampMs) {
    // A topic that is only compacted keeps every key regardless of its age. Its segments are still
    // closed by time.
    let deletes = config.cleanup.delete;
    let confirmed = clock.confirmed();
    let policy = RetentionPolicy {
        max_age_ms: config
            .retention_ms
            .filter(|_| deletes && confirmed.is_some()),
        max_bytes: config.retention_bytes.filter(|_| deletes),
        max_records: config.retention_records.filter(|_| deletes),
    };
    (policy, confirmed.unwrap_or_else(|| clock.now()))
}

/// A follower needs no deadline, because it wakes before it leads.
fn plan_next_visit(
    agenda: &Agenda,
    config: &TopicConfig,
    partition: &Partition,
    clock: &dyn Clock,
) {
    let (key, (policy, now)) = (partition.key(), policy(config, clock));
    let lacks_time = config.cleanup.delete && policy.max_age_ms != config.retention_ms;
    // The passes of the compactor change a log while its replica sleeps.
    if config.cleanup.compact || lacks_time || partition.is_restoring() {
        agenda.keep(key);
    } else if partition.is_leader() {
        agenda.postpone(key, now, |at| partition.may_need_retention(policy, at));
    }
}

async fn enforce(readers: &Readers, topic: &Topic, partition: &Partition) {
    let (node, config, key) = (&readers.node, &topic.config, partition.key());
    if partition.damage().is_some() || partition.is_restoring() {
        return;
    }
    // A replica that was deleted or moved meanwhile fails like one with a broken disk.
    let is_here = || node.table.snapshot().replicas([key]).next().is_some();
    if config.cleanup.compact
        && let Some(now) = node.clock.confirmed()
        && let Err(error) = partition.prepare_compaction(now).await
        && is_here()
    {
        tracing::warn!(topic = %topic.name, partition = %key.partition, %error, "could not start compaction");
    }
    let (policy, now) = policy(config, &*node.clock);
    // An idle partition must cost neither a blocking task nor a call of its queues.
    if !partition.is_leader() || !partition.may_need_retention(policy, now) {
        return;
    }
    let before = partition.start_offset();
    let retained = readers.retained(topic, key).await;
    match partition
        .enforce_retention_keeping(policy, now, retained)
        .await
    {
        Ok(start) if start > before => {
            tracing::info!(topic = %topic.name, partition = %key.partition, log_start_offset = %start, previous_log_start_offset = %before, "old records were deleted");
        }
        Err(error) if is_here() => {
            tracing::warn!(topic = %topic.name, partition = %key.partition, %error, "could not enforce retention");
        }
        Ok(_) | Err(_) => {}
    }
}

/// Bounds the space that the finished messages of an SQS queue take. Returns whether the partition
/// was too large, so that it needs further visits: finishing a message does not change the log.
async fn delete_finished(readers: &Readers, topic: &Topic, partition: &Partition) -> bool {
    let (key, (_, now)) = (partition.key(), policy(&topic.config, &*readers.node.clock));
    let policy = RetentionPolicy {
        max_bytes: Some(MAX_FINISHED_BYTES),
        ..RetentionPolicy::default()
    };
    let is_served =
        partition.is_leader() && partition.damage().is_none() && !partition.is_restoring();
    if !is_served
        || !readers.owner_of(topic).is(Role::SqsQueue)
        || !partition.may_need_retention(policy, now)
    {
        return false;
    }
    let needed = readers.first_needed(key, Spared::All).await;
    let kept = (needed.or(Some(Offset::ZERO)), true);
    if let Err(error) = partition.enforce_retention_keeping(policy, now, kept).await {
        tracing::warn!(topic = %topic.name, partition = %key.partition, %error, "could not delete finished messages");
    }
    true
}

/// Deletes the records of a promoted mirror when their source would have. Returns whether the
/// partition still has such records, whose deadline no segment shows.
async fn expire_copied(readers: &Readers, topic: &Topic, partition: &Partition) -> bool {
    let (key, config) = (partition.key(), &topic.config);
    let (end, (policy, now)) = (
        topic.copied_end(key.partition),
        policy(config, &*readers.node.clock),
    );
    let is_served =
        partition.is_leader() && partition.damage().is_none() && !partition.is_restoring();
    let Some(age_ms) = policy
        .max_age_ms
        .filter(|_| is_served && partition.start_offset() < end)
    else {
        return false;
    };
    let cutoff = TimestampMs::new(now.get().saturating_sub_unsigned(age_ms));
    let deleting = async {
        let limits = (cutoff, Duration::from_millis(config.segment_ms));
        let before = partition.expired_before(end, limits).await?;
        if before > partition.start_offset() && !partition.is_deletion_held() {
            let needed = readers.retained(topic, key).await.0;
            partition
                .delete_before(before.min(needed.unwrap_or(before)))
                .await?;
        }
        Ok::<_, BrokerError>(())
    };
    if let Err(error) = deleting.await {
        tracing::warn!(topic = %topic.name, partition = %key.partition, %error, "could not delete the expired records of a mirror");
    }
    true
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quipu_model::{NodeId, TimestampMs, TopicConfig};
    use quipu_storage::io::{Clock, ManualClock};

    use super::policy;
    use quipu_transport::ClusterClock;

    #[test]
    fn only_confirmed_time_deletes_by_age() {
        let config = TopicConfig {
            retention_ms: Some(1000),
            retention_bytes: Some(7),
            ..TopicConfig::default()
        };
        let now = TimestampMs::new(1_700_000_000_000);
        let clock = ClusterClock::new(Arc::new(ManualClock::new(now)));
        clock.set_others(&[2, 3].map(NodeId::new).into());
        let (unknown, _) = policy(&config, &clock);
        assert_eq!((unknown.max_age_ms, unknown.max_bytes), (None, Some(7)));
        clock.note(NodeId::new(2), now, clock.monotonic());
        let (confirmed, at) = policy(&config, &clock);
        assert_eq!((confirmed.max_age_ms, at), (Some(1000), now));
        // Most clocks are a year behind this one.
        let others = TimestampMs::new(now.get() - 365 * 86_400_000);
        for node in [2, 3] {
            clock.note(NodeId::new(node), others, clock.monotonic());
        }
        let (ahead, at) = policy(&config, &clock);
        assert_eq!((ahead.max_age_ms, at), (None, others));
    }
}
