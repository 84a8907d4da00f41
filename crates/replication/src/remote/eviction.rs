//! Removes uploaded segments from the disk, once the bucket has shown their objects.

use futures::future::BoxFuture;
use quipu_model::{Offset, TimestampMs};
use quipu_remote::BucketError;
use quipu_storage::DiskPressure;

use crate::Partition;

/// Segments of a replica whose objects the bucket has just shown.
#[derive(Debug)]
#[must_use]
pub struct Eviction {
    partition: Partition,
    before: Offset,
}

impl Eviction {
    /// Starts to remove the segments.
    pub fn start(self) {
        self.partition.inner().replica.request_trim(self.before);
    }
}

impl Partition {
    /// Returns the offset before which this replica need not keep its segments, if there are any.
    pub fn eviction_point(&self, pressure: DiskPressure, now: TimestampMs) -> Option<Offset> {
        let replica = &self.inner().replica;
        let point = self.log().eviction_point(pressure, now)?;
        let requested = *replica.requested_trim.borrow();
        // A list from a snapshot can be ahead of the applied entries.
        (requested < point && point <= replica.high_watermark()).then_some(point)
    }

    /// Checks the objects with the local records before a result of [`Partition::eviction_point`].
    ///
    /// # Errors
    /// Returns an error if one of them is missing or corrupt, or if the bucket does not answer.
    pub fn prepare_eviction(&self, before: Offset) -> BoxFuture<'_, Result<Eviction, BucketError>> {
        Box::pin(async move {
            let (tiers, place) = (self.tiers(), self.place()?);
            let list = &tiers.remote;
            assert!(
                before <= list.end(),
                "records are evicted before their upload"
            );
            for object in list.objects_from(tiers.local_start) {
                if object.base >= before {
                    break;
                }
                self.check_object(&place, list, object, self.is_corrupt(object))
                    .await?;
            }
            let partition = self.clone();
            Ok(Eviction { partition, before })
        })
    }
}
