//! The open transactions that hold back consumer groups and queues.

use std::{collections::BTreeSet, fmt, time::Duration};

use quipu_client::{Client, OpenTransaction, monitor::GroupStatistics};
use serde::Serialize;
use tokio::{time::timeout, try_join};

/// A younger transaction is ordinary work.
const MIN_AGE: Duration = Duration::from_secs(5);
/// The lookup waits for unavailable coordinators, and a page must not.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// A transaction, with one of the partitions in which consumers of committed records stop at it.
#[derive(Debug, Serialize)]
pub struct Blocker {
    /// `None` if no coordinator knows it, or if the user may not describe it.
    pub transactional_id: Option<String>,
    /// As text, because JavaScript would round the number.
    pub producer_id: String,
    /// In milliseconds since the Unix epoch. `None` like the id.
    pub started_at: Option<i64>,
    /// The topic of the partition.
    pub topic: String,
    /// The number of the partition.
    pub partition: u32,
    /// The transaction's first offset in the partition.
    pub offset: u64,
    /// All topics in which it holds back a group.
    pub topics: BTreeSet<String>,
}

impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (topic, partition, offset) = (&self.topic, self.partition, self.offset);
        match &self.transactional_id {
            Some(id) => write!(f, "the open transaction {id:?}")?,
            None => write!(f, "an open transaction of producer {}", self.producer_id)?,
        }
        write!(
            f,
            " holds back the groups and queues of {topic}/{partition} at offset {offset}: let its producer finish it, or end it with `quipu txn abort`"
        )
    }
}

/// Returns the transactions that are ahead of these groups, the oldest first, or `None` if they are
/// unknown.
pub async fn find(client: &Client, groups: &[GroupStatistics]) -> Option<Vec<Blocker>> {
    if !groups.iter().any(may_wait) {
        return Some(Vec::new());
    }
    let looked_up = timeout(LOOKUP_TIMEOUT, Box::pin(look_up(client, groups))).await;
    looked_up.ok()?.ok()
}

async fn look_up(
    client: &Client,
    groups: &[GroupStatistics],
) -> quipu_client::Result<Vec<Blocker>> {
    let transactions = client.transactions();
    let mut open = transactions.open().await?;
    open.retain(|it| groups.iter().any(|group| is_ahead(it, group)));
    open.sort_by_key(|it| it.producer.id);
    if open.is_empty() {
        return Ok(Vec::new());
    }
    let (all, old) = try_join!(transactions.list(None), transactions.list(Some(MIN_AGE)))?;
    // A transaction that has ended meanwhile would look like a hanging one.
    let later = transactions.open().await?;
    open.retain(|it| {
        later
            .iter()
            .any(|now| (now.producer, now.first_offset) == (it.producer, it.first_offset))
    });
    let running = || all.iter().filter(|it| it.started_at.is_some());
    let by_producer = open.chunk_by(|a, b| a.producer.id == b.producer.id);
    let blockers = by_producer.filter_map(|places| {
        let open = places.first()?;
        let known = old.iter().find(|it| it.producer.id == open.producer.id);
        let is_young = known.is_none() && running().any(|it| it.producer.id == open.producer.id);
        (!is_young).then(|| Blocker {
            transactional_id: known.map(|it| it.transactional_id.clone()),
            producer_id: open.producer.id.to_string(),
            started_at: known.and_then(|it| it.started_at).map(|it| it.get()),
            topic: open.topic.clone(),
            partition: open.partition,
            offset: open.first_offset.get(),
            topics: places.iter().map(|it| it.topic.clone()).collect(),
        })
    });
    let mut blockers: Vec<_> = blockers.collect();
    blockers.sort_by_key(|it| it.started_at);
    Ok(blockers)
}

/// The lag of a queue ends at the first open transaction, so a lag of 0 proves nothing.
fn may_wait(group: &GroupStatistics) -> bool {
    group.lag > 0 || group.queue
}

/// A group that has passed the first record reads uncommitted records.
fn is_ahead(open: &OpenTransaction, group: &GroupStatistics) -> bool {
    let mut same = group
        .partitions
        .iter()
        .filter(|it| it.partition == open.partition);
    may_wait(group)
        && group.topic == open.topic
        && same.all(|it| it.committed_offset <= open.first_offset.get())
}
