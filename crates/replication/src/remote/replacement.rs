//! Replaces the objects of a compacted log by smaller ones.
//!
//! That can take hours. It therefore holds the turn of the uploads for one object at a time, and
//! keeps the objects that they add meanwhile.

use std::{collections::HashSet, ops::Range, sync::atomic::Ordering::Relaxed};

use futures::future::BoxFuture;
use quipu_model::{Offset, Term};

use super::{Place, RemoteError, upload::postponed};
use crate::{
    Partition,
    remote_store::draft::{Draft, Piece},
};

impl Partition {
    /// Returns whether [`Partition::replace_objects`] has work.
    pub fn is_replacement_due(&self) -> bool {
        self.log().is_replacement_due()
    }

    /// Uploads a compacted log again if its objects are twice as large, and new records whenever
    /// that is due. The next call continues one that fails or is cancelled.
    ///
    /// # Errors
    /// Returns an error if this replica does not lead, or if the log or the bucket fails.
    pub fn replace_objects(&self) -> BoxFuture<'_, Result<(), RemoteError>> {
        Box::pin(async move {
            let turn = self.is_replacement_due().then(|| self.log().take_turn());
            let Some(_turn) = turn.flatten() else {
                return Ok(());
            };
            while self.replace_next().await? {
                if self.is_upload_due() {
                    self.upload().await?;
                }
            }
            Ok(())
        })
    }

    /// Writes one object, or commits all of them. Returns whether work remains.
    async fn replace_next(&self) -> Result<bool, RemoteError> {
        let (log, uploads) = (self.log(), self.inner().uploads());
        let draft = &mut uploads.turn.lock().await.replacement;
        self.leading()?;
        let (leading, place) = (self.leading_with_list()?, self.place()?);
        let (_awake, leading) = self.wake_in(leading).await?;
        let mark = log.compaction_mark();
        let mut pieces = draft.resume(leading, mark).await;
        let Some(range) = log.replacement() else {
            draft.clear();
            return Ok(false);
        };
        // Retention can have deleted the first records since.
        pieces.retain(|it| it.object.next > range.start);
        let next = pieces.last().map_or(range.start, |it| it.object.next);
        if next < range.end {
            uploads.has_garbage.store(true, Relaxed);
            self.put_object(draft, &place, (next, range.end), leading, false)
                .await?;
            return Ok(true);
        }
        self.commit_replacement(draft, pieces, (leading, &place), (range, mark))
            .await?;
        Ok(false)
    }

    async fn commit_replacement(
        &self,
        draft: &mut Draft,
        mut pieces: Vec<Piece>,
        (leading, place): (Term, &Place),
        (range, mark): (Range<Offset>, (u32, u64)),
    ) -> Result<(), RemoteError> {
        // The bucket can have been replaced since the first objects were sent.
        let listed = place.bucket.list(&place.directory).await?.objects;
        let listed: HashSet<_> = listed.into_iter().collect();
        draft.clear();
        let (first, last) = (pieces.first(), pieces.last());
        let fits = first.is_some_and(|it| it.object.base <= range.start)
            && last.is_some_and(|it| it.object.next == range.end)
            && pieces.iter().all(|it| listed.contains(&it.object.name()));
        if !fits || self.log().compaction_mark() != mark {
            return Err(postponed("the objects of a compacted log have changed meanwhile").into());
        }
        let list = self.log().remote();
        pieces.extend(list.objects_from(range.end).iter().map(|&object| Piece {
            object,
            epochs: Vec::new(),
        }));
        self.commit_objects(leading, pieces).await
    }
}
