//! Mends the list of a replica that a forced recovery has taken from the past.
//!
//! The lost leader can have merged objects and deleted the old ones, which this list still names.
//! If the survivors have evicted their records, only the list in a restore point leads to them.

use std::sync::atomic::Ordering::Relaxed;

use futures::future::BoxFuture;
use quipu_model::Offset;
use quipu_remote::{Change, RemoteLog};

use super::{RemoteError, verify::check};
use crate::{Partition, remote_store::draft::Draft};

impl Partition {
    /// Returns the first offset whose object is missing, and that the disk cannot supply.
    pub fn first_lost_offset(&self) -> Option<Offset> {
        let lost = self.missing_objects().into_iter();
        lost.filter(|it| !self.is_on_disk(it))
            .map(|it| it.base)
            .min()
    }

    /// Replaces lost objects by those of `saved`, whose records below `kept` are those of this log.
    /// It does nothing if the list would need a new object, unless it `may_write`.
    ///
    /// # Errors
    /// Returns an error if this replica does not lead, or if the log or the bucket fails.
    pub fn adopt_objects<'a>(
        &'a self,
        saved: &'a RemoteLog,
        kept: Offset,
        may_write: bool,
    ) -> BoxFuture<'a, Result<(), RemoteError>> {
        Box::pin(async move {
            let uploads = self.inner().uploads();
            let _turn = uploads.turn.lock().await;
            let (leading, place) = (self.leading_with_list()?, self.place()?);
            let (list, Some(lost)) = (self.log().remote(), self.first_lost_offset()) else {
                return Ok(());
            };
            let usable = saved.objects_from(lost).iter();
            let usable = usable.take_while(|it| it.next <= kept && it.base < list.end());
            let mut objects: Vec<_> = usable.copied().collect();
            let Some(mut next) = objects.last().map(|it| it.next) else {
                return Ok(());
            };
            if objects.first() == list.objects_from(lost).first() {
                return Ok(());
            }
            for object in &objects {
                let path = format!("{}/{}", place.directory, object.name());
                check(&place, &path, object, false).await?;
            }
            let (_awake, leading) = self.wake_in(leading).await?;
            while let Some(&own) = list.objects_from(next).first() {
                let object = match own.base == next {
                    true => own,
                    false if !may_write => return Ok(()),
                    false => {
                        uploads.has_garbage.store(true, Relaxed);
                        let (mut draft, range) = (Draft::default(), (next, own.next));
                        let putting = self.put_object(&mut draft, &place, range, leading, false);
                        putting.await?.object
                    }
                };
                next = object.next;
                objects.push(object);
            }
            let _in_order = uploads.start_lock.lock().await;
            let change = Change::Uploaded {
                log_start: self
                    .applied_start()
                    .max(saved.start().min(self.tiers().local_start)),
                objects,
                epochs: Vec::new(),
            };
            Ok(self.change_list(leading, &change).await?)
        })
    }
}
