//! Uploads the records after the start of an open transaction, for one restore point.
//!
//! These objects show the open transactions as aborted, which holds only in a restored partition.
//! The list therefore has them as retired objects, and a later upload stores their records again.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use futures::future::BoxFuture;
use quipu_remote::{Change, RemoteLog};

use super::RemoteError;
use crate::{Partition, remote_store::draft::Draft};

impl Partition {
    /// Uploads the committed records that the list lacks. Returns the list and its continuation.
    ///
    /// # Errors
    /// Returns an error if this replica does not lead, or if the log or the bucket fails.
    pub fn upload_unstable(
        &self,
    ) -> BoxFuture<'_, Result<(Arc<RemoteLog>, RemoteLog), RemoteError>> {
        Box::pin(async move {
            let uploads = self.inner().uploads();
            let _turn = uploads.turn.lock().await;
            self.leading()?;
            let (leading, place) = (self.leading_with_list()?, self.place()?);
            let (_awake, leading) = self.wake_in(leading).await?;
            // Each transaction that begins in the list has its marker before this end.
            let (list, end) = (self.log().remote(), self.inner().replica.high_watermark());
            let (mut objects, mut epochs, mut next) = (Vec::new(), Vec::new(), list.end());
            let had_garbage = uploads.has_garbage.swap(true, Relaxed);
            // The next regular upload must not continue with these objects.
            let mut draft = Draft::default();
            while next < end {
                let built = self
                    .put_object(&mut draft, &place, (next, end), leading, true)
                    .await?;
                next = built.object.next;
                objects.push(built.object);
                epochs.extend(built.epochs);
            }
            let unstable = RemoteLog::of_objects(list.end(), objects.clone()).with_epochs(epochs);
            let _in_order = uploads.start_lock.lock().await;
            let log_start = self.applied_start();
            self.change_list(leading, &Change::Retired { log_start, objects })
                .await?;
            uploads.has_garbage.store(had_garbage, Relaxed);
            Ok((list, unstable))
        })
    }
}
