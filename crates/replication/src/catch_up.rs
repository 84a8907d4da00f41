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

mod pieces;
mod source;

use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt, stream::FuturesOrdered};
use quipu_model::{NodeId, Offset};
use quipu_storage::{LogTransfer, LogTransferError, Manifest, ReserveError};
use tokio::{sync::oneshot, time::Instant};

use self::pieces::{MAX_COPY_BYTES, Window, pieces};
use crate::{
    blocking::blocking,
    error::AppendError,
    log::replica::Replica,
    node::copies::CopyLimit,
    partition::Partition,
    protocol::messages::{CopyRequest, CopyResponse, Request},
};

/// A piece that took longer has waited for the source, so this disk needs no more rest for it.
const MAX_PIECE_TIME: Duration = Duration::from_millis(10);
/// The timeout of a request. The source may serve other replicas first.
const COPY_TIMEOUT: Duration = Duration::from_secs(30);

type TransferGuard = tokio::sync::OwnedMutexGuard<Option<Box<LogTransfer>>>;

/// The part of a copy that runs while the leader waits for the answer to one snapshot.
struct Round {
    from: NodeId,
    /// Later records are newer than the catch-up, and nothing slows their copy.
    backlog_end: Offset,
    window: Window,
    /// Is closed when the leader no longer waits.
    caller: oneshot::Sender<()>,
}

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
        let copies = &self.inner().node_replicas.status().copies;
        let backlog_end = copies.backlog_end(self.key(), manifest.end_offset);
        // Only one copy runs at a time. The guard moves into the blocking task, so the lock stays
        // held if the caller is cancelled during a disk operation.
        let copying = Arc::clone(&replica.log_transfer).lock_owned().await;
        let mut copying = self.open(copying, manifest).await?;
        let (partition, (caller, _waiting)) = (self.clone(), oneshot::channel());
        let mut round = Round {
            from,
            backlog_end,
            window: Window::default(),
            caller,
        };
        // The leader repeats its snapshot after a timeout. On a narrow link, no piece would ever
        // arrive if that cancelled it.
        let task = tokio::spawn(async move {
            while !round.caller.is_closed() && next_range(&copying).is_some() {
                copying = partition.copy_segment(copying, &mut round).await?;
            }
            Ok::<_, AppendError>(copying)
        });
        let copying = task.await.map_err(failed)??;
        self.inner().copied_bytes.store(0, Relaxed);
        if !copying.as_deref().is_some_and(LogTransfer::is_valid) {
            return Err(failed(
                "the log was repaired during the copy: checking again which data is missing",
            ));
        }
        Ok(())
    }

    /// Copies the rest of the current segment. If the round ends, it only stores what is in flight.
    async fn copy_segment(
        &self,
        mut copying: TransferGuard,
        round: &mut Round,
    ) -> Result<TransferGuard, AppendError> {
        let (from, offsets) = (round.from, next_range(&copying).unwrap_or_default());
        let (end, bytes) = (
            offsets.end,
            copying.as_deref().map_or(0, LogTransfer::next_bytes),
        );
        let copies = &self.inner().node_replicas.status().copies;
        let is_new = end > round.backlog_end;
        let ask = |piece, permit| async move {
            (
                Instant::now(),
                self.fetch_piece(from, piece, is_new).await,
                permit,
            )
        };
        let (mut unasked, mut asked) = (pieces(offsets, bytes), FuturesOrdered::new());
        while next_range(&copying).is_some_and(|it| it.end == end) {
            let (began, goes_on) = (Instant::now(), !round.caller.is_closed());
            while goes_on && round.window.has_room(asked.len()) {
                let permit = copies.try_extra_piece().filter(|_| !asked.is_empty());
                if permit.is_none() && !asked.is_empty() {
                    break;
                }
                let Some(piece) = unasked.next() else { break };
                asked.push_back(ask(piece, permit));
            }
            let Some((asked_at, answer, permit)) =
                copies.time(CopyLimit::Source, asked.next()).await
            else {
                return match goes_on {
                    // The source has fewer bytes than its manifest, which this reports.
                    true => self.store_piece(copying, Bytes::new()).await,
                    false => Ok(copying),
                };
            };
            round.window.record_answer(asked_at);
            let (batches, rest) = answer?;
            if batches.is_empty() {
                continue;
            }
            let storing = self.store_piece(copying, batches);
            copying = copies.time(CopyLimit::Disk, storing).await?;
            if !rest.is_empty() && (goes_on || !asked.is_empty()) {
                asked.push_front(ask(rest, permit));
            }
            if !is_new {
                copies
                    .time(CopyLimit::Producers, self.rest_after(began))
                    .await;
            }
        }
        Ok(copying)
    }

    /// Returns the first batches of a piece, and the offsets that remain.
    async fn fetch_piece(
        &self,
        from: NodeId,
        piece: Range<Offset>,
        is_new: bool,
    ) -> Result<(Bytes, Range<Offset>), AppendError> {
        let request = Request::Copy(CopyRequest {
            from: piece.start,
            up_to: piece.end,
            max_bytes: MAX_COPY_BYTES,
            uncommitted: false,
            is_new,
        });
        let answer = self.inner().network.call(from, request, COPY_TIMEOUT).await;
        match answer.map_err(failed)? {
            CopyResponse::Batches { bytes, next_offset } => Ok((bytes, next_offset..piece.end)),
            CopyResponse::OutOfRange { start, end } => Err(failed(format!(
                "offset {} is no longer in the log of node {from}, which holds {start} to {end}: its next snapshot begins later",
                piece.start
            ))),
        }
    }

    async fn store_piece(
        &self,
        copying: TransferGuard,
        batches: Bytes,
    ) -> Result<TransferGuard, AppendError> {
        // The replica can have stopped meanwhile.
        self.view()?;
        // The copy does not fetch the segments that this log has too.
        self.log().hold_compaction();
        let len = batches.len() as u64;
        let copying = self
            .update_blocking(copying, move |incoming, _| match incoming {
                Some(incoming) => incoming.append(&batches),
                None => Ok(()),
            })
            .await?;
        self.inner().metrics.catch_up_received_bytes.inc_by(len);
        Ok(copying)
    }

    /// Leaves the disk to the flushes of producers, if the copy delays them.
    async fn rest_after(&self, began: Instant) {
        let took = began.elapsed().min(MAX_PIECE_TIME);
        let rest = took.mul_f64(self.log().slowdown() - 1.0);
        if !rest.is_zero() {
            tokio::time::sleep(rest).await;
        }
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
        let copying = working
            .await
            .map_err(failed)?
            .map_err(|error| match error {
                LogTransferError::Damaged(damage) => ReserveError::Damaged(damage).into(),
                LogTransferError::Failed(failure) => failure.into(),
                error => failed(error),
            })?;
        let copied = copying.as_deref().map_or(0, LogTransfer::copied_bytes);
        self.inner().copied_bytes.store(copied, Relaxed);
        Ok(copying)
    }
}

fn next_range(copying: &TransferGuard) -> Option<Range<Offset>> {
    let (start, end) = copying.as_deref()?.next_range()?;
    Some(start..end)
}

fn failed(error: impl std::fmt::Display) -> AppendError {
    AppendError::Fatal(error.to_string())
}
