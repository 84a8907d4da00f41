//! Deletes the segments that a committed trim has given up, and purges entries from Raft's log.

use std::{sync::Arc, task::Waker, time::Duration};

use futures::{
    FutureExt,
    future::{Fuse, FusedFuture},
};
use quipu_model::{LogId, Offset};

use super::BackgroundTask;
use crate::{
    blocking::blocking,
    instance::raft_handle::Raft,
    log::replica::{Replica, offset_after},
    node::checkpoints::next_checkpoint,
    opaque::Opaque,
    partition::Inner,
    protocol::type_config::to_raft_id,
    runtime::watch,
};

/// The timeout of a purge by openraft. If a purge times out, the next trim purges the entries.
const PURGE_TIMEOUT: Duration = Duration::from_secs(60);

/// The requests for trims and purges. They outlast a sleep.
pub(super) struct TrimRequests {
    trim: watch::Receiver<Offset>,
    sealed: watch::Receiver<()>,
    purge: watch::Receiver<Option<(LogId, Offset)>>,
}

impl TrimRequests {
    pub(super) fn of(replica: &Replica) -> Self {
        let mut requests = Self {
            trim: replica.requested_trim.subscribe(),
            sealed: replica.sealed.subscribe(),
            purge: replica.requested_purge.subscribe(),
        };
        // Trims that were applied before the supervisor started must be executed too.
        requests.trim.mark_changed();
        requests.sealed.mark_changed();
        requests
    }

    /// Returns whether a request needs an instance. Otherwise, the next one rings `alarm`.
    pub(super) fn have_arrived(
        &mut self,
        replica: &Replica,
        keep_bytes: u64,
        alarm: &Waker,
    ) -> bool {
        while self.trim.has_changed(alarm) {
            let before = *self.trim.borrow();
            if before > replica.log.state().start_offset {
                self.trim.mark_changed();
                return true;
            }
            replica.trimmed.set(before);
        }
        while self.sealed.has_changed(alarm) {
            let log = &replica.log;
            if log.transfer_purge_point(keep_bytes).is_some()
                || log.upload_purge_point().is_some()
                || log.erasure_purge_point().is_some()
            {
                self.sealed.mark_changed();
                return true;
            }
        }
        if self.purge.has_changed(alarm) {
            self.purge.mark_changed();
            return true;
        }
        false
    }
}

/// Executes the requests of an awake replica, one at a time.
pub(super) struct Trims<'a> {
    inner: &'a Opaque<Inner>,
    requests: &'a mut TrimRequests,
    /// The minimum number of bytes of entries that Raft's log keeps for followers.
    keep_bytes: u64,
    trimming: BackgroundTask,
    /// The files of trimmed segments stay until a checkpoint, which must not delay the next trim.
    freeing: BackgroundTask,
    must_free: bool,
}

impl<'a> Trims<'a> {
    pub(super) fn new(
        inner: &'a Opaque<Inner>,
        requests: &'a mut TrimRequests,
        keep_bytes: u64,
    ) -> Self {
        Self {
            inner,
            requests,
            keep_bytes,
            trimming: Fuse::terminated(),
            freeing: Fuse::terminated(),
            must_free: false,
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        !(self.trimming.is_terminated() && self.freeing.is_terminated())
    }

    /// Ends the work that uses the current Raft instance.
    pub(super) fn cancel(&mut self) {
        self.trimming = Fuse::terminated();
    }

    /// Works until a step has begun or ended. A cancelled call loses nothing.
    pub(super) async fn advance(&mut self, raft: &Arc<Raft>) {
        let (requests, is_free) = (&mut *self.requests, self.trimming.is_terminated());
        // The replica keeps the senders alive, so no result is an error.
        tokio::select! {
            _ = requests.trim.changed(), if is_free => {
                let before = *requests.trim.borrow_and_update();
                self.trimming = trim_or_warn(self.inner.clone(), raft.clone(), before).boxed().fuse();
            }
            _ = requests.sealed.changed(), if is_free => {
                self.trimming = purge_old(self.inner.clone(), raft.clone(), self.keep_bytes).boxed().fuse();
            }
            _ = requests.purge.changed(), if is_free => {
                let point = *requests.purge.borrow_and_update();
                self.trimming = purge_or_warn(self.inner.clone(), raft.clone(), point).boxed().fuse();
            }
            () = &mut self.trimming, if !is_free => self.must_free = true,
            () = &mut self.freeing, if !self.freeing.is_terminated() => {}
        }
        if self.freeing.is_terminated() && std::mem::take(&mut self.must_free) {
            self.freeing = free_files(self.inner.clone()).boxed().fuse();
        }
    }
}

async fn free_files(inner: Opaque<Inner>) {
    if inner.replica.log.has_obsolete_files() {
        // The store reports its own failure.
        let _ = next_checkpoint(&inner.replica.store).await;
    }
}

async fn trim_or_warn(inner: Opaque<Inner>, raft: Arc<Raft>, before: Offset) {
    let log = &inner.replica.log;
    let wanted = before > log.state().start_offset;
    if wanted && let Err(error) = trim(&inner, &raft, before).await {
        let key = log.key();
        tracing::warn!(topic_id = %key.topic, partition = %key.partition, %error, "retention did not finish; the next trim tries again");
    }
    inner.replica.trimmed.set(before);
}

/// Deletes the segments below an offset, and purges their entries from Raft's log.
async fn trim(inner: &Inner, raft: &Raft, before: Offset) -> Result<(), String> {
    let (store, log) = (&inner.replica.store, Arc::clone(&inner.replica.log));
    let committed = inner.replica.high_watermark();
    assert!(
        before <= committed,
        "{} deletes the records before {before}, beyond its high watermark {committed}",
        log.key()
    );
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

/// Purges the entries that so many bytes or uploads follow that followers can copy segments, and
/// those of a segment whose deleted records are to be erased.
async fn purge_old(inner: Opaque<Inner>, raft: Arc<Raft>, keep_bytes: u64) {
    let log = Arc::clone(&inner.replica.log);
    let mut point = log
        .transfer_purge_point(keep_bytes)
        .max(log.erasure_purge_point());
    if let Some(last) = log.upload_purge_point() {
        // After a failed read, the next checkpoint tries again.
        let finding = blocking(&inner.replica.store, move || {
            offset_after(&log, Some(last)).ok()
        });
        point = point.max(finding.await.ok().flatten().map(|next| (last, next)));
    }
    purge_or_warn(inner, raft, point).await;
}

/// Purges entries from Raft's log, so that followers copy their segments or compaction rewrites
/// them.
async fn purge_or_warn(inner: Opaque<Inner>, raft: Arc<Raft>, point: Option<(LogId, Offset)>) {
    if let Some(point) = point
        && let Err(error) = purge(&inner, &raft, point).await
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
    let committed = inner.replica.high_watermark();
    assert!(
        next_offset <= committed,
        "{} purges the entries of the records before {next_offset}, beyond its high watermark {committed}",
        inner.replica.log.key()
    );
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
