//! Uploads the stable records of a partition.

use std::{
    collections::{BTreeMap, HashSet},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use quipu_model::{Offset, Term};
use quipu_remote::{BucketError, BucketErrorKind, BuiltObject, Change, Priority, RemoteLog};
use quipu_storage::{ReadError, UploadStart};
use tokio::time::Instant;

use super::{Place, RemoteError};
use crate::{
    Partition,
    remote_store::draft::{Draft, Piece},
};

/// An upload counts for this many mebibytes at least, which limits the number of requests.
const MIN_UPLOAD_MIB: u64 = 16;
/// An upload yields the processor for this time. A restore point waits for a minute, and a node
/// whose cores are always busy needs a backup too.
const MAX_YIELDING_TIME: Duration = Duration::from_secs(10);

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
    /// The next call continues one that fails or is cancelled.
    ///
    /// # Errors
    /// Returns an error if this replica does not lead, if the log or the bucket fails, or if
    /// uploads are switched off meanwhile.
    pub fn upload(&self) -> BoxFuture<'_, Result<Arc<RemoteLog>, RemoteError>> {
        Box::pin(async move {
            let draft = &mut self.inner().uploads().turn.lock().await.upload;
            self.leading()?;
            let (leading, place) = (self.leading_with_list()?, self.place()?);
            let mut goal = (self.start_offset(), self.last_stable_offset());
            let was_on = self.log().is_uploaded();
            let unfinished_since = &self.inner().uploads().unfinished_since;
            unfinished_since.lock().get_or_insert_with(Instant::now);
            loop {
                let list = self.log().remote();
                // A coordinator deletes records once later ones replace them. The list must then
                // include the later ones.
                if list.start() > goal.0 {
                    goal = (list.start(), self.last_stable_offset());
                }
                if list.end() >= goal.1 && self.replaceable_damage().is_none() {
                    draft.clear();
                    *unfinished_since.lock() = None;
                    return Ok(list);
                }
                // A backlog can take hours, and an operator expects the setting to apply sooner.
                if was_on && !self.log().is_uploaded() {
                    return Err(postponed("uploads were switched off").into());
                }
                let (_awake, leading) = self.wake_in(leading).await?;
                match self
                    .upload_next(draft, leading, &place, goal.1.max(list.end()))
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
        draft: &mut Draft,
        leading: Term,
        place: &Place,
        stable: Offset,
    ) -> Result<(), RemoteError> {
        let (log, uploads) = (self.log(), self.inner().uploads());
        let mark = log.compaction_mark();
        let sent = draft.resume(leading, mark).await;
        let (uploaded, damaged) = (log.remote().end(), self.replaceable_damage());
        let (start, _turn) = log.upload_start(stable, damaged, place.bucket.object_bytes());
        let mut stored = self.reusable(place, start, sent).await?;
        let (mut pieces, mut next) = (Vec::new(), start.offset);
        let had_garbage = uploads.has_garbage.swap(true, Relaxed);
        let until = uploaded.max(start.until);
        while next < stable && (pieces.is_empty() || next < until || stored.contains_key(&next)) {
            let piece = match stored.remove(&next) {
                Some(piece) => piece,
                None => {
                    let until = stored.range(next..).next().map_or(stable, |it| *it.0);
                    let range = (next, until.min(stable));
                    self.put_object(draft, place, range, leading, false).await?
                }
            };
            next = piece.object.next;
            pieces.push(piece);
        }
        draft.clear();
        // Objects from before and after a compaction could have a record without its tombstone.
        if start.offset < uploaded && log.compaction_mark() != mark {
            return Err(postponed("compaction has changed the records of an upload").into());
        }
        self.commit_objects(leading, pieces).await?;
        uploads.has_garbage.store(had_garbage, Relaxed);
        Ok(())
    }

    /// Adds objects to the list, where they replace all from their first offset on.
    pub(super) async fn commit_objects(
        &self,
        leading: Term,
        pieces: Vec<Piece>,
    ) -> Result<(), RemoteError> {
        let objects: Vec<_> = pieces.iter().map(|it| it.object).collect();
        let epochs = pieces.into_iter().flat_map(|it| it.epochs).collect();
        let _in_order = self.inner().uploads().start_lock.lock().await;
        let (log, log_start) = (self.log(), self.applied_start());
        let first = objects.first().copied();
        self.change_list(
            leading,
            &Change::Uploaded {
                log_start,
                objects,
                epochs,
            },
        )
        .await?;
        if first.is_some_and(|first| log.remote().named().all(|it| *it != first)) {
            return Err(postponed("a deletion of records has overtaken an upload").into());
        }
        Ok(())
    }

    /// Returns the objects that an upload need not write, by their base offsets. The bucket must
    /// show them, because it can have been replaced since they were `sent`.
    async fn reusable(
        &self,
        place: &Place,
        start: UploadStart,
        mut sent: Vec<Piece>,
    ) -> Result<BTreeMap<Offset, Piece>, BucketError> {
        if start.keeps_later {
            let list = self.log().remote();
            let later = list.objects_from(start.offset).iter().skip(1);
            sent.extend(
                later
                    .filter(|it| !self.is_corrupt(it))
                    .map(|&object| Piece {
                        object,
                        epochs: Vec::new(),
                    }),
            );
            let missing = self.missing_objects();
            sent.retain(|it| !missing.contains(&it.object));
        }
        if !sent.is_empty() {
            let listed = place.bucket.list(&place.directory).await?.objects;
            let listed: HashSet<_> = listed.into_iter().collect();
            sent.retain(|it| listed.contains(&it.object.name()));
        }
        Ok(sent.into_iter().map(|it| (it.object.base, it)).collect())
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
        draft: &mut Draft,
        place: &Place,
        range: (Offset, Offset),
        term: Term,
        aborts_open: bool,
    ) -> Result<Piece, RemoteError> {
        let bucket = Arc::clone(&place.bucket);
        let expected = self
            .pending_upload_bytes()
            .min(bucket.object_bytes() as u64);
        let mib = (expected >> 20).max(MIN_UPLOAD_MIB) as u32;
        let permits = Arc::clone(&self.inner().remote.upload_mib);
        let permit = permits.acquire_many_owned(mib).await;
        let (max_bytes, random) = (bucket.object_bytes(), rand::random());
        let unfinished_since = *self.inner().uploads().unfinished_since.lock();
        let priority = match unfinished_since.is_some_and(|it| it.elapsed() >= MAX_YIELDING_TIME) {
            true => Priority::Equal,
            false => Priority::Yielding,
        };
        let building = self.blocking(move |log| {
            log.build_object(
                range,
                max_bytes,
                term.leader_epoch(),
                random,
                aborts_open,
                priority,
            )
        });
        let built = building.await?;
        let BuiltObject {
            object,
            parts,
            epochs,
        } = built.ok_or_else(|| postponed("the next records are not stable yet"))?;
        let path = format!("{}/{}", place.directory, object.name());
        let sending = async move {
            let _permit = permit;
            bucket.put_with(&path, parts, priority).await
        };
        // A restore point stops waiting after a minute, which must not waste the bytes under way.
        let (piece, sending) = (Piece { object, epochs }, sending.boxed().shared());
        self.tasks()
            .spawn("upload", sending.clone().map(drop).boxed());
        draft.push(piece.clone(), sending.clone());
        sending.await?;
        let releasing = self.blocking(move |log| {
            log.release_uploaded(object.base..object.next);
            Ok(())
        });
        releasing.await?;
        Ok(piece)
    }
}

pub(super) fn postponed(reason: &str) -> BucketError {
    BucketError::new(BucketErrorKind::Unavailable, reason)
}
