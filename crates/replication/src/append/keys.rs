//! Appends a batch on the condition that its key has no newer record.
//!
//! The caller begins a [`KeyWatch`], searches the committed records before its end without any
//! lock, and then appends. Under the append lock, only the flag of the watch is checked.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use quipu_model::{LeaderEpoch, Offset, RecordBatch, batch::BatchHeader};
use tokio::time::{Instant, timeout_at};

use super::{Precondition, Requirement};
use crate::{
    error::{Acks, AppendError, Appended},
    log::replica::Replica,
    partition::{Partition, quorum::QUORUM_CHECK_INTERVAL},
    producers::key_writes::{WatcherId, Written},
    protocol::pending_append::ProposalFailure,
};

/// Knows whether a key has records from an offset on, including those in flight.
#[derive(Debug)]
pub struct KeyWatch {
    replica: Arc<Replica>,
    id: WatcherId,
    written: Written,
    epoch: LeaderEpoch,
    end: Offset,
}

impl KeyWatch {
    /// Returns the offset from which the watch covers the key. All earlier records are committed.
    pub fn end(&self) -> Offset {
        self.end
    }
}

impl Drop for KeyWatch {
    fn drop(&mut self) {
        self.replica.key_writes.unwatch(self.id);
    }
}

impl Partition {
    /// Begins to watch a key, and waits for the outcomes of its batches in flight.
    ///
    /// # Errors
    /// Returns an error unless this replica is a ready leader that learns them by the deadline.
    pub async fn watch_key(&self, key: &[u8], deadline: Instant) -> Result<KeyWatch, AppendError> {
        let replica = &self.inner().replica;
        // The entries of earlier leaders are committed once this one is ready.
        let leadership = self.inner().lifecycle.current_leadership();
        if !leadership.ready {
            return Err(self.not_leader(leadership.leader.filter(|it| *it != replica.node)));
        }
        let watcher = replica.key_writes.watch(key);
        let mut watch = KeyWatch {
            replica: Arc::clone(replica),
            id: watcher.id,
            written: watcher.written,
            epoch: leadership.epoch,
            end: Offset::ZERO,
        };
        for earlier in watcher.earlier {
            match Box::pin(self.outcome_by(deadline, earlier.wait(false))).await {
                Ok(Ok(_) | Err(ProposalFailure::Refused { .. })) => {}
                Ok(Err(_)) | Err(_) => return Err(self.not_leader(None)),
            }
        }
        watch.end = replica.high_watermark();
        Ok(watch)
    }

    /// Like [`Partition::append`] with [`Acks::All`], unless the watched key can have a record at
    /// [`KeyWatch::end`] or after it.
    ///
    /// # Errors
    /// After [`AppendError::KeyWritten`], a new watch shows whether such a record was committed.
    pub fn append_unless_written<'a>(
        &'a self,
        watch: &KeyWatch,
        batch: RecordBatch,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Appended, AppendError>> {
        let precondition = Precondition {
            epoch: watch.epoch,
            requirement: Requirement::Unwritten(watch.written.clone()),
        };
        Box::pin(self.append_with_timeout(Some(precondition), batch, Acks::All, timeout))
    }

    /// Returns whether compaction can have removed earlier records in favor of one at `offset`.
    pub fn is_compacted_past(&self, offset: Offset) -> bool {
        offset < self.log().compaction_horizon() && offset < self.inner().replica.high_watermark()
    }

    /// Waits until the marker of a committed transactional batch is committed too. Returns `false`
    /// if its transaction is still open at the deadline. Other transactions do not delay it.
    ///
    /// # Errors
    /// Returns an error if this replica has to wait, and is not the leader.
    pub fn wait_decided<'a>(
        &'a self,
        batch: &'a BatchHeader,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<bool, AppendError>> {
        Box::pin(async move {
            let mut mark = self.high_watermark();
            loop {
                let committed = *mark.borrow_and_update();
                if self.stable_offset(committed) > batch.base_offset {
                    return Ok(true);
                }
                let term = self.leading()?;
                let producer = self.log().producer_entry(batch.producer_id);
                let open_since = producer.and_then(|it| it.open_since);
                if open_since.is_none_or(|it| it > batch.base_offset) {
                    let last = Offset::new(self.end_offset().get().saturating_sub(1));
                    return match timeout_at(deadline, self.wait_committed_in(term, last)).await {
                        Ok(Ok(())) => Ok(true),
                        Ok(Err(_)) | Err(_) => Err(self.not_leader(None)),
                    };
                }
                if Instant::now() >= deadline {
                    return Ok(false);
                }
                // The loop also notices the loss of the leadership.
                let _ = timeout_at(Instant::now() + QUORUM_CHECK_INTERVAL, mark.changed()).await;
            }
        })
    }
}
