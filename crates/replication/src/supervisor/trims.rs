//! Deletes the segments that a committed trim has given up, and purges entries from Raft's log.

use std::{sync::Arc, time::Duration};

use quipu_model::{LogId, Offset};

use crate::{
    blocking::blocking, instance::raft_handle::Raft, log::replica::offset_after,
    node::checkpoints::next_checkpoint, opaque::Opaque, partition::Inner,
    protocol::type_config::to_raft_id,
};

/// The timeout of a purge by openraft. If a purge times out, the next trim purges the entries.
const PURGE_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn free_files(inner: Opaque<Inner>) {
    if inner.replica.log.has_obsolete_files() {
        // The store reports its own failure.
        let _ = next_checkpoint(&inner.replica.store).await;
    }
}

pub(crate) async fn trim_or_warn(inner: &Inner, raft: &Raft, before: Offset) {
    let log = &inner.replica.log;
    let wanted = before > log.state().start_offset;
    if wanted && let Err(error) = trim(inner, raft, before).await {
        let key = log.key();
        tracing::warn!(topic_id = %key.topic, partition = %key.partition, %error, "retention did not finish; the next trim tries again");
    }
    inner.replica.trimmed.set(before);
}

/// Deletes the segments below an offset, and purges their entries from Raft's log.
async fn trim(inner: &Inner, raft: &Raft, before: Offset) -> Result<(), String> {
    let (store, log) = (&inner.replica.store, Arc::clone(&inner.replica.log));
    // The applied state, above all the membership, must be durable before its entries are deleted.
    let own = Arc::clone(&log);
    let checking = blocking(store, move || {
        let applied = own.checkpointed_applied()?;
        offset_after(&own, Some(applied)).ok()
    });
    if checking.await.map_err(|e| e.to_string())? < Some(before) {
        next_checkpoint(store).await?;
    }
    let trimming = blocking(store, move || log.trim(before).map_err(|e| e.to_string()));
    trimming.await.map_err(|e| e.to_string())??;
    // Report the trim only when it is durable. Otherwise, the log start offset could move back
    // after a crash, although clients have already seen it.
    inner.replica.flush().await?;
    match inner.replica.log.purge_point() {
        Some(point) => purge(inner, raft, point).await,
        None => Ok(()),
    }
}

/// Purges entries from Raft's log, so that followers copy their segments or compaction rewrites
/// them.
pub(crate) async fn purge_or_warn(inner: &Inner, raft: &Raft, point: Option<(LogId, Offset)>) {
    if let Some(point) = point
        && let Err(error) = purge(inner, raft, point).await
    {
        let key = inner.replica.log.key();
        tracing::warn!(topic_id = %key.topic, partition = %key.partition, %error, "could not purge old entries from Raft's log; they remain until the next purge, and compaction may wait for them");
    }
}

/// Creates a snapshot that ends with the entry `last`, and purges Raft's log up to that entry.
/// `next_offset` is the offset of the first record after it.
async fn purge(
    inner: &Inner,
    raft: &Raft,
    (last, next_offset): (LogId, Offset),
) -> Result<(), String> {
    // Another request may already have purged more.
    let purged = inner.replica.log.state().last_purged;
    if purged >= Some(last) || !inner.replica.mark_snapshot(to_raft_id(last), next_offset) {
        return Ok(());
    }
    let index = last.index.get();
    let trigger = raft.trigger();
    trigger.snapshot().await.map_err(|e| e.to_string())?;
    raft.wait(Some(PURGE_TIMEOUT))
        .metrics(
            |metrics| metrics.snapshot.is_some_and(|id| id.index >= index),
            "a snapshot of the entries to purge",
        )
        .await
        .map_err(|e| e.to_string())?;
    trigger.purge_log(index).await.map_err(|e| e.to_string())
}
