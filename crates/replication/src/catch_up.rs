//! Catch-up of a replica that is far behind, by copying segments.
//!
//! A leader purges entries from Raft's log if they are further back than a limit
//! (`Replicator::catch_up_threshold_bytes`). Their records remain in the segments. A follower that
//! lacks such entries receives a snapshot: a manifest of the segments up to an entry, without their
//! data. The follower copies the missing data into files beside its log and checks it. Only then
//! does it pass the snapshot to openraft, which installs the files in place of the log
//! (`state_machine`) and continues with the entries after it.
//!
//! During the copy, the replica votes and responds as before. If the copy is interrupted, it
//! resumes when the leader sends the snapshot again.

mod source;

use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use quipu_model::{NodeId, Offset};
use quipu_storage::{LogTransfer, LogTransferError, Manifest, ReserveError};
use tokio::time::Instant;

use crate::{
    blocking::blocking,
    error::AppendError,
    log::replica::Replica,
    partition::Partition,
    protocol::messages::{CopyRequest, CopyResponse, Request},
};

/// The maximum number of bytes per request.
const CHUNK_BYTES: u32 = 1 << 20;
/// A chunk that took longer has waited for the source, so this disk needs no more rest for it.
const MAX_CHUNK_TIME: Duration = Duration::from_millis(20);
/// The timeout of a request. The source may serve other replicas first.
const COPY_TIMEOUT: Duration = Duration::from_secs(30);

type TransferGuard = tokio::sync::OwnedMutexGuard<Option<Box<LogTransfer>>>;

impl Partition {
    /// Copies the data that this log lacks from another replica. The copy takes effect only when
    /// openraft installs it.
    ///
    /// # Errors
    /// Returns an error if the replica is not running, the source does not send the data, or the
    /// disk fails.
    pub(crate) async fn copy_from(
        &self,
        from: NodeId,
        manifest: &Manifest,
    ) -> Result<(), AppendError> {
        let replica = &self.inner().replica;
        self.view()?;
        if replica.contains_entry(manifest.last) {
            return Ok(());
        }
        // Only one copy runs at a time. The guard moves into the blocking task, so the lock stays
        // held if the caller is cancelled during a disk operation.
        let copying = Arc::clone(&replica.log_transfer).lock_owned().await;
        let mut copying = self.open(copying, manifest).await?;
        while let Some((next, up_to)) = copying.as_deref().and_then(LogTransfer::next_range) {
            // The leader repeats its snapshot after a timeout. On a narrow link, no chunk would
            // ever arrive if that cancelled it.
            let copied = self.clone().copy_chunk(copying, from, next..up_to);
            copying = tokio::spawn(copied).await.map_err(failed)??;
        }
        self.inner().copied_bytes.store(0, Relaxed);
        if !copying.as_deref().is_some_and(LogTransfer::is_valid) {
            return Err(failed(
                "the log was repaired during the copy: checking again which data is missing",
            ));
        }
        Ok(())
    }

    async fn copy_chunk(
        self,
        copying: TransferGuard,
        from: NodeId,
        Range {
            start: next,
            end: up_to,
        }: Range<Offset>,
    ) -> Result<TransferGuard, AppendError> {
        let request = CopyRequest {
            from: next,
            up_to,
            max_bytes: CHUNK_BYTES,
            uncommitted: false,
        };
        let (network, began) = (&self.inner().network, Instant::now());
        let copied = network
            .call(from, Request::Copy(request), COPY_TIMEOUT)
            .await;
        let bytes = match copied.map_err(failed)? {
            CopyResponse::Batches { bytes, .. } => bytes,
            CopyResponse::OutOfRange { start, end } => {
                return Err(failed(format!(
                    "offset {next} is no longer in the log of node {from}, which holds {start} to {end}: its next snapshot begins later"
                )));
            }
        };
        // The replica can have stopped meanwhile.
        self.view()?;
        let len = bytes.len() as u64;
        let copying = self
            .update_blocking(copying, move |incoming, _| match incoming {
                Some(incoming) => incoming.append(&bytes),
                None => Ok(()),
            })
            .await?;
        self.inner().metrics.catch_up_received_bytes.inc_by(len);
        self.inner().copied_bytes.fetch_add(len, Relaxed);
        let took = began.elapsed().min(MAX_CHUNK_TIME);
        let rest = took.mul_f64(self.log().slowdown() - 1.0);
        if !rest.is_zero() {
            tokio::time::sleep(rest).await;
        }
        Ok(copying)
    }

    /// Continues the current transfer with this manifest, or starts one.
    async fn open(
        &self,
        copying: TransferGuard,
        manifest: &Manifest,
    ) -> Result<TransferGuard, AppendError> {
        let manifest = manifest.clone();
        self.update_blocking(copying, move |incoming, replica| {
            let manifest = replica.log.with_own_segments(manifest, replica.high_watermark());
            if let Some(incoming) = incoming {
                return incoming.retarget(manifest);
            }
            let (log, key) = (Arc::clone(&replica.log), replica.log.key());
            let opened = incoming.insert(Box::new(LogTransfer::open(log, manifest)?));
            let manifest = opened.manifest();
            tracing::info!(topic_id = %key.topic, partition = %key.partition, last_log_id = %manifest.last, segments = manifest.segments.len(), "copying missing data from another replica");
            Ok(())
        })
        .await
    }

    /// Runs `work` on the current transfer, on a thread that may block.
    async fn update_blocking(
        &self,
        mut copying: TransferGuard,
        work: impl FnOnce(&mut Option<Box<LogTransfer>>, &Replica) -> Result<(), LogTransferError>
        + Send
        + 'static,
    ) -> Result<TransferGuard, AppendError> {
        let replica = Arc::clone(&self.inner().replica);
        let working = blocking(self.store(), move || {
            let worked = work(&mut copying, &replica);
            worked.map(|()| copying)
        });
        working.await.map_err(failed)?.map_err(|error| match error {
            LogTransferError::Damaged(damage) => ReserveError::Damaged(damage).into(),
            LogTransferError::Failed(failure) => failure.into(),
            error => failed(error),
        })
    }
}

fn failed(error: impl std::fmt::Display) -> AppendError {
    AppendError::Fatal(error.to_string())
}
