//! Finds the open transactions that hold back readers.

use futures::future::{BoxFuture, join_all};
use quipu_client::{Admin, Offset, OffsetSpec};

use super::MAX_CONCURRENT_LOOKUPS;

/// Prints a warning if an open transaction holds back records in these partitions.
pub fn warn_of_open_transactions<'a>(
    admin: &'a Admin,
    topic: &'a str,
    partitions: &'a [u32],
) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        if let Some(warning) = open_transaction_warning(admin, topic, partitions).await {
            eprintln!("{warning}");
        }
    })
}

/// Returns a warning if an open transaction holds back records in these partitions.
pub async fn open_transaction_warning(
    admin: &Admin,
    topic: &str,
    partitions: &[u32],
) -> Option<String> {
    let (admin, mut held) = (&admin.allowing_stale_offsets(), Vec::new());
    for some in partitions.chunks(MAX_CONCURRENT_LOOKUPS) {
        let mut lookups = Vec::new();
        for &partition in some {
            lookups.push(held_back(admin, topic, partition));
        }
        held.extend(join_all(lookups).await.into_iter().flatten());
    }
    let (partition, offset, _) = held.first()?;
    let offsets: u64 = held.iter().map(|it| it.2).sum();
    Some(format!(
        "warning: an open transaction holds back {offsets} offset(s) in {} partition(s) of topic {topic:?}, such as partition {partition} from offset {offset} on: see `quipu txn list`",
        held.len()
    ))
}

/// Returns the partition, its last stable offset, and the number of offsets after it,
/// unless that is 0. Other requests report a partition that does not answer.
async fn held_back(admin: &Admin, topic: &str, partition: u32) -> Option<(u32, Offset, u64)> {
    // In this order, a record that arrives in between does not count.
    let latest = admin.partition_end(topic, partition).await.ok()?;
    let stable = admin.list_offset(topic, partition, OffsetSpec::LastStable);
    let stable = stable.await.ok()?.offset;
    (stable < latest.offset).then(|| (partition, stable, latest.lag(stable)))
}
