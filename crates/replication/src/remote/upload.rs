//! Uploads the stable records of a partition.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures::future::BoxFuture;
use quipu_model::{Offset, Term};
use quipu_remote::{BucketError, BucketErrorKind, BuiltObject, Change, RemoteLog};
use quipu_storage::ReadError;

use super::{Place, RemoteError};
use crate::{Partition, raft_handle::RaftHandle};

/// An upload counts for this many mebibytes at least, which limits the number of requests.
const MIN_UPLOAD_MIB: u64 = 16;
const MAX_UPLOAD_MIB: u64 = 128;

impl Partition {
    /// Returns an estimate of the stable bytes that are not in the bucket.
    pub fn pending_upload_bytes(&self) -> u64 {
        self.log().pending_upload_bytes(self.last_stable_offset())
    }

    /// Returns whether [`Partition::upload`] should run before the next restore point.
    pub fn is_upload_due(&self) -> bool {
        self.log().is_upload_due(self.last_stable_offset()) || self.replaceable_damage().is_some()
    }

    /// Waits until the records before `end` are stable, but no longer than `limit`.
    pub fn wait_until_stable(&self, end: Offset, limit: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut committed = self.high_watermark();
            let waiting = async {
                while self.last_stable_offset() < end && committed.changed().await.is_ok() {}
            };
            let _may_stay_open = tokio::time::timeout(limit, waiting).await;
        })
    }

    /// Uploads all records that are stable at the time of the call. Returns a list that has them.
    ///
    /// # Errors
    /// Returns an error if this replica does not lead, or if the log or the bucket fails.
    pub fn upload(&self) -> BoxFuture<'_, Result<Arc<RemoteLog>, RemoteError>> {
        Box::pin(async move {
            let _turn = self.inner().uploads.turn.lock().await;
            self.leading()?;
            let (leading, place) = (self.leading_with_list()?, self.place()?);
            let mut goal = (self.start_offset(), self.last_stable_offset());
            loop {
                let list = self.log().remote();
                // A coordinator deletes records once later ones replace them. The list must then
                // include the later ones.
                if list.start() > goal.0 {
                    goal = (list.start(), self.last_stable_offset());
                }
                if list.end() >= goal.1 && self.replaceable_damage().is_none() {
                    return Ok(list);
                }
                match self
                    .upload_next(&leading, &place, goal.1.max(list.end()))
                    .await
                {
                    // A trim or an eviction has removed the start of the upload.
                    Err(RemoteError::Read(
                        ReadError::OutOfRange { .. } | ReadError::Evicted { .. },
                    )) => {
                        tokio::task::yield_now().await;
                    }
                    result => result?,
                }
            }
        })
    }

    /// Writes objects until they reach the end of the list, and commits one entry for them.
    async fn upload_next(
        &self,
        leading: &(RaftHandle, Term),
        place: &Place,
        stable: Offset,
    ) -> Result<(), RemoteError> {
        let (log, uploads) = (self.log(), &self.inner().uploads);
        let (uploaded, mark) = (log.remote().end(), log.compaction_mark());
        let first = log.upload_start(stable, self.replaceable_damage());
        let (mut objects, mut epochs, mut next) = (Vec::new(), Vec::new(), first);
        let had_garbage = uploads.has_garbage.swap(true, Relaxed);
        while next < stable && (objects.is_empty() || next < uploaded) {
            let built = self
                .put_object(place, (next, stable), leading.1, false)
                .await?;
            next = built.object.next;
            objects.push(built.object);
            epochs.extend(built.epochs);
        }
        // Objects from before and after a compaction could have a record without its tombstone.
        if first < uploaded && log.compaction_mark() != mark {
            return Err(postponed("compaction has changed the records of an upload").into());
        }
        let _in_order = uploads.start_lock.lock().await;
        let log_start = self.applied_start();
        let last = objects.last().copied();
        self.change_list(
            leading,
            &Change::Uploaded {
                log_start,
                objects,
                epochs,
            },
        )
        .await?;
        if last.is_some_and(|last| log.remote().named().all(|it| *it != last)) {
            return Err(postponed("a deletion of records has overtaken an upload").into());
        }
        uploads.has_garbage.store(had_garbage, Relaxed);
        Ok(())
    }

    /// Returns the log start offset after all applied trims, which the disk may not show yet.
    pub(super) fn applied_start(&self) -> Offset {
        let list = self.log().remote();
        match list.is_used() {
            true => list.start(),
            false => self
                .start_offset()
                .max(*self.inner().replica.requested_trim.borrow()),
        }
    }

    pub(super) async fn put_object(
        &self,
        place: &Place,
        range: (Offset, Offset),
        term: Term,
        aborts_open: bool,
    ) -> Result<BuiltObject, RemoteError> {
        let mib = (self.pending_upload_bytes() >> 20).clamp(MIN_UPLOAD_MIB, MAX_UPLOAD_MIB);
        let _permit = self
            .inner()
            .remote
            .upload_mib
            .acquire_many(mib as u32)
            .await;
        let random = rand::random();
        let building = self
            .blocking(move |log| log.build_object(range, term.leader_epoch(), random, aborts_open));
        let built = building.await?;
        let mut built = built.ok_or_else(|| postponed("the next records are not stable yet"))?;
        let path = format!("{}/{}", place.directory, built.object.name());
        place
            .bucket
            .put(&path, std::mem::take(&mut built.parts))
            .await?;
        Ok(built)
    }
}

fn postponed(reason: &str) -> BucketError {
    BucketError::new(BucketErrorKind::Unavailable, reason)
}
