//! Sends parts of the log to replicas that lack them.

use std::sync::Arc;

use futures::future::BoxFuture;
use quipu_storage::{ReadError, ReserveError};

use super::pieces::MAX_COPY_BYTES;
use crate::{
    blocking::blocking,
    error::AppendError,
    log::state_machine::to_raft_snapshot,
    partition::Partition,
    protocol::{
        messages::{CopyRequest, CopyResponse, SnapshotRequest},
        type_config::{from_raft_id, to_raft_vote},
    },
};

impl Partition {
    /// Counts a copy from this replica's disk, and returns the factor by which it must stretch its
    /// time.
    pub fn slowdown(&self) -> f64 {
        self.log().slowdown()
    }

    /// Returns batches for another replica: committed batches for a catch-up, or all valid batches
    /// for a repair. The range of a repair may extend beyond the end of the log. This replica does
    /// not have to lead or even run.
    ///
    /// The bytes are borrowed from the memory-mapped log. They are read into memory before this
    /// method returns.
    ///
    /// # Errors
    /// Returns an error if the log is damaged or cannot be read.
    pub(crate) fn receive_copy(
        &self,
        request: CopyRequest,
    ) -> BoxFuture<'_, Result<CopyResponse, AppendError>> {
        Box::pin(async move {
            let uncommitted = request.uncommitted;
            let end = match uncommitted {
                true => self.log().state().end_offset,
                false => self.inner().replica.high_watermark(),
            };
            let CopyRequest { from, up_to, .. } = request;
            if from > end || (up_to > end && !uncommitted) {
                let start = self.log().state().start_offset;
                return Ok(CopyResponse::OutOfRange { start, end });
            }
            let max_bytes = MAX_COPY_BYTES.min(request.max_bytes) as usize;
            let log = Arc::clone(self.log());
            let reading = blocking(self.store(), move || {
                if uncommitted {
                    return log.read_for_repair(from, max_bytes);
                }
                log.hold_compaction();
                log.note_catch_up();
                let mut read = log.read_for_transfer(from, max_bytes, up_to)?;
                // This saves the receiver a round trip that would return nothing.
                if log
                    .read_for_transfer(read.next_offset, 1, up_to)?
                    .bytes
                    .is_empty()
                {
                    read.next_offset = up_to;
                }
                Ok(read)
            });
            match reading.await.map_err(|error| failed(&error))? {
                Ok(read) => {
                    self.inner()
                        .metrics
                        .catch_up_sent_bytes
                        .inc_by(read.bytes.len() as u64);
                    Ok(CopyResponse::Batches {
                        bytes: read.bytes,
                        next_offset: read.next_offset,
                    })
                }
                // The range was trimmed.
                Err(ReadError::OutOfRange { start, .. }) => {
                    Ok(CopyResponse::OutOfRange { start, end })
                }
                Err(ReadError::Damaged(damage)) => Err(ReserveError::Damaged(damage).into()),
                Err(error) => Err(failed(&error)),
            }
        })
    }

    /// Returns a snapshot of the applied part of this log, and this replica's current vote. The
    /// requester uses the snapshot to replace a corrupt log that it cannot repair batch by batch.
    /// Applied entries are committed, so this replica does not have to lead.
    ///
    /// # Errors
    /// Returns an error if this replica is not running, does not know a leader, has not applied any
    /// entry, or cannot read its log.
    pub(crate) fn receive_snapshot_request(
        &self,
    ) -> BoxFuture<'_, Result<SnapshotRequest, AppendError>> {
        Box::pin(async move {
            self.view()?;
            let replica = Arc::clone(&self.inner().replica);
            let point = replica
                .applied_point()
                .await
                .map_err(|error| failed(&error))?;
            let point =
                point.ok_or_else(|| failed(&"this replica has not applied any entry yet"))?;
            let leader = self.log().vote().filter(|vote| vote.committed);
            let leader =
                leader.ok_or_else(|| failed(&"this replica does not know the leader yet"))?;
            let (last, end) = (from_raft_id(&point.last), point.next_offset);
            let reading = blocking(self.store(), move || replica.log.manifest(last, end));
            let log = reading.await.map_err(|error| failed(&error))?;
            let log = log.map_err(|error| failed(&error))?;
            Ok(SnapshotRequest::from_raft(
                to_raft_vote(leader),
                to_raft_snapshot(point, Some(log)),
            ))
        })
    }
}

fn failed(error: &dyn std::fmt::Display) -> AppendError {
    AppendError::Fatal(error.to_string())
}
