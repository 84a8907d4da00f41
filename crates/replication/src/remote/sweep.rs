//! Deletes the objects that no entry names.

use std::{collections::HashSet, sync::atomic::Ordering::Relaxed, time::Duration};

use futures::future::{BoxFuture, try_join_all};
use quipu_model::TimestampMs;
use quipu_remote::{Change, Object};
use tokio::time::Instant;

use super::RemoteError;
use crate::Partition;

/// The uploads of a partition wait for its sweep, which must not take a round trip per object.
const DELETED_TOGETHER: usize = 16;

/// The times that decide a sweep.
#[derive(Clone, Copy, Debug)]
pub struct SweepPlan {
    /// A time that the majority of the nodes confirms.
    pub now: TimestampMs,
    /// No restore point needs an object that was retired before this time.
    pub before: TimestampMs,
    /// The time between two searches for the objects of failed leaders and of late requests.
    pub interval: Duration,
}

impl Partition {
    /// Forgets retired objects and deletes those without a name, if that is due.
    ///
    /// # Errors
    /// Returns an error if this replica does not lead, or if the bucket fails.
    pub fn sweep(&self, plan: SweepPlan) -> BoxFuture<'_, Result<(), RemoteError>> {
        Box::pin(async move {
            let uploads = self.inner().uploads();
            let mut drafts = uploads.turn.lock().await;
            self.leading()?;
            let (mut leading, place) = (self.leading_with_list()?, self.place()?);
            let (SweepPlan { now, before, .. }, list) = (plan, self.log().remote());
            let swept_at = *uploads.swept_at.lock().get_or_insert_with(Instant::now);
            let deletes = uploads.has_garbage.load(Relaxed)
                || list.has_retired_before(before)
                || (list.is_used() && swept_at.elapsed() >= plan.interval);
            uploads.has_garbage.fetch_or(deletes, Relaxed);
            // After this entry, no earlier proposal of this term can still name an object.
            if deletes || list.has_newly_retired() {
                let _awake;
                (_awake, leading) = self.wake_in(leading).await?;
                self.change_list(leading, &Change::Forget { now, before })
                    .await?;
            }
            if !deletes {
                return Ok(());
            }
            let spared = [drafts.upload.spare(), drafts.replacement.spare()].concat();
            for directory in list.origins().chain([&*place.directory]) {
                let is_own = directory == place.directory;
                let listing = place.bucket.list(directory).await?;
                let mut named: HashSet<_> = self.log().remote().named().map(Object::name).collect();
                named.extend(spared.iter().cloned());
                // Only an entry of an object's own epoch can name it, and this replica has applied
                // all entries up to its epoch. Even a deposed leader thus deletes only garbage.
                let is_decided = |epoch| !is_own || epoch <= leading.leader_epoch();
                let garbage = listing.stored().filter(|(object, _)| {
                    !named.contains(*object) && Object::epoch_in(object).is_some_and(is_decided)
                });
                let paths: Vec<_> = garbage.map(|it| format!("{directory}/{}", it.1)).collect();
                for together in paths.chunks(DELETED_TOGETHER) {
                    try_join_all(together.iter().map(|path| place.bucket.delete(path))).await?;
                }
            }
            uploads.has_garbage.store(!spared.is_empty(), Relaxed);
            *uploads.swept_at.lock() = Some(Instant::now());
            Ok(())
        })
    }
}
