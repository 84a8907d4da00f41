//! Finds the open transactions that end a read early.

use futures::future::{BoxFuture, join_all};
use quipu_client::{Admin, Offset, OffsetSpec, StartOffset};

use super::MAX_CONCURRENT_LOOKUPS;

/// Prints a warning if an open transaction holds back records in these partitions.
pub fn warn_of_open_transactions<'a>(
    admin: &'a Admin,
    topic: &'a str,
    partitions: &'a [u32],
) -> BoxFuture<'a, ()> {
    warn_before(admin, topic, partitions, StartOffset::Latest)
}

/// Prints the [`warning`], if there is one.
pub(crate) fn warn_before<'a>(
    admin: &'a Admin,
    topic: &'a str,
    partitions: &'a [u32],
    to: StartOffset,
) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        if let Some(warning) = warning(admin, topic, partitions, to).await {
            eprintln!("{warning}");
        }
    })
}

/// Returns a warning if an open transaction holds back records before the position `to`.
pub(super) async fn warning(
    admin: &Admin,
    topic: &str,
    partitions: &[u32],
    to: StartOffset,
) -> Option<String> {
    let (admin, mut held) = (&admin.allowing_stale_offsets(), Vec::new());
    for some in partitions.chunks(MAX_CONCURRENT_LOOKUPS) {
        let mut lookups = Vec::new();
        for &partition in some {
            lookups.push(held_back(admin, topic, partition, to));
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

/// Returns the partition, its last stable offset, and the number of offsets from there to `to`,
/// unless that is 0. Other requests report a partition that does not answer.
async fn held_back(
    admin: &Admin,
    topic: &str,
    partition: u32,
    to: StartOffset,
) -> Option<(u32, Offset, u64)> {
    let look_up =
        |at| async move { Some(admin.list_offset(topic, partition, at).await.ok()?.offset) };
    // In this order, a record that arrives in between does not count.
    let latest = look_up(OffsetSpec::Latest).await?;
    let stable = look_up(OffsetSpec::LastStable).await?;
    let end = match to {
        _ if stable >= latest => return None,
        StartOffset::Offset(offset) => latest.min(offset),
        StartOffset::Timestamp(time) => latest.min(look_up(OffsetSpec::Timestamp(time)).await?),
        _ => latest,
    };
    (stable < end).then(|| (partition, stable, end.since(stable)))
}
