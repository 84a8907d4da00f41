//! The work of the leaders of a schedule topic: they list, replace and cancel its records.

use std::collections::BTreeMap;

use quipu_coordinator::{group::GroupId, queue::OffsetRange};
use quipu_metadata::BrokerError;
use quipu_model::{Offset, TimestampMs, batch::Record};

use crate::{
    acquire::MAX_TAKE_BYTES,
    led::{LedQueue, loading_error},
    messages::{Cron, StoredCron},
    scheduled,
};

const MAX_LISTED_RECORDS: usize = 1000;

/// The scanned records of the periodic schedules.
#[derive(Default)]
struct Versions {
    newest: BTreeMap<String, (Offset, StoredCron)>,
    /// The older records, with their names.
    replaced: Vec<(Offset, String)>,
}

impl LedQueue<'_> {
    async fn versions(&self, group: &GroupId) -> Result<Versions, BrokerError> {
        let own = group.clone();
        let listing = self.queue.call(move |queues, _, _| {
            let scanned = OffsetRange::new(Offset::ZERO, queues.describe(&own)?.next);
            queues.undelivered(&own, scanned, u32::MAX as usize)
        });
        let ranges = listing.await??.into_iter();
        let offsets: Vec<_> = ranges.flat_map(OffsetRange::offsets).collect();
        let mut versions = Versions::default();
        for offset in offsets {
            if let Some(record) = self.queues.pages.record(None, &self.data, offset).await?
                && let Some(cron) = Cron::of(&record)
            {
                let (name, digest) = (cron.name.clone(), Some(scheduled::digest(&record)));
                let older = versions
                    .newest
                    .insert(name, (offset, StoredCron { cron, digest }));
                versions
                    .replaced
                    .extend(older.map(|it| (it.0, it.1.cron.name)));
            }
        }
        Ok(versions)
    }

    /// Returns the newest schedule of each name. Removes the older ones, and the one to delete.
    pub(crate) async fn update_schedules(
        &self,
        group: &GroupId,
        delete: Option<String>,
    ) -> Result<Vec<StoredCron>, BrokerError> {
        self.open(group, None).await?;
        self.catch_up(group).await?;
        let Versions {
            mut newest,
            mut replaced,
        } = self.versions(group).await?;
        let listed = newest.values().map(|it| it.1.clone()).collect();
        replaced.extend(delete.and_then(|name| Some((newest.remove(&name)?.0, name))));
        let purging = self.remove(group, move |queues, now, group, effects| {
            for (offset, name) in replaced {
                // A run that is due stays, until one of the new record stands for all missed times.
                let owes_run = queues.is_due(now, group, offset)
                    && newest
                        .get(&name)
                        .is_some_and(|it| !queues.is_due(now, group, it.0));
                if !owes_run {
                    queues.purge(now, group, offset.into(), effects)?;
                }
            }
            Ok(())
        });
        purging.await.map(|_| listed)
    }

    /// Removes the next times of the replaced schedules, which have just had their last run.
    pub(crate) async fn end_replaced(
        &self,
        group: &GroupId,
        repeats: &mut Vec<(Offset, TimestampMs)>,
    ) -> Result<(), BrokerError> {
        let replaced = self.versions(group).await?.replaced;
        repeats.retain(|(offset, _)| replaced.iter().all(|it| it.0 != *offset));
        Ok(())
    }

    /// Returns the first unpublished records from an offset on.
    pub(crate) async fn list_scheduled(
        &self,
        group: &GroupId,
        from: Offset,
    ) -> Result<Vec<Record>, BrokerError> {
        self.open(group, None).await?;
        let first = from.max(self.data.start_offset());
        let (own, rest) = (
            group.clone(),
            OffsetRange::new(first, self.high_watermark().max(first)),
        );
        let listing = self
            .queue
            .call(move |queues, _, _| queues.undelivered(&own, rest, MAX_LISTED_RECORDS));
        let (pages, wanted) = (&self.queues.pages, listing.await??);
        let read = pages
            .read(&self.data, self.isolation(group), &wanted, MAX_TAKE_BYTES)
            .await?;
        Ok(read.records)
    }

    /// Removes a record unless it is due, because it may then be on its way. Returns 1 or 0.
    pub(crate) async fn cancel_scheduled(
        &self,
        group: &GroupId,
        offset: Offset,
    ) -> Result<u64, BrokerError> {
        if offset >= self.high_watermark() {
            return Ok(0);
        }
        self.open(group, None).await?;
        self.catch_up(group).await?;
        let own = group.clone();
        let describing = self.queue.call(move |queues, _, _| queues.describe(&own));
        // The end of a new record would also finish all new records before it.
        if describing.await??.next <= offset {
            return Err(loading_error(&self.topic, self.data.key()));
        }
        let cancelling = self.remove(group, move |queues, now, group, effects| {
            match queues.is_due(now, group, offset) {
                true => Ok(()),
                false => queues.purge(now, group, offset.into(), effects),
            }
        });
        cancelling.await
    }
}
