//! A cache of decoded records. Without it, each delivery of one message would decode a whole batch.
//!
//! Delays and priorities scatter the reads of a group over its backlog. Of each batch, the cache
//! then keeps only the records that the group reads soon.

mod page;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use quipu_coordinator::{
    group::GroupId,
    queue::{OffsetRange, push_range, sort_ranges},
};
use quipu_metadata::BrokerError;
use quipu_model::{Isolation, Offset, PartitionKey, batch::Record};
use quipu_node::Decompression;
use quipu_replication::Partition;
use tokio::time::Instant;

pub use self::page::record_bytes;
use self::page::{Batches, Page};
use crate::partition::QueuePartition;

/// Most records are finished by then. A light load would otherwise fill the cache with them.
const MAX_AGE: Duration = Duration::from_secs(60);
/// The time within which a record must be due to be decoded with another one of its batch.
const HORIZON: Duration = Duration::from_secs(30);

/// The group that a read is for.
pub(crate) type Reader<'a> = (&'a QueuePartition, &'a GroupId);

/// The records of the first part of the requested ranges.
#[derive(Debug, Default)]
pub struct DecodedRecords {
    /// The offsets that were read. Some may have no record. The last range can extend past the
    /// requested ones, over offsets without a record.
    pub(crate) ranges: Vec<OffsetRange>,
    pub records: Vec<Record>,
}

/// The pages that were decoded last. The committed records of one replica never change.
#[derive(Debug)]
pub struct PageCache {
    max_bytes: usize,
    pages: Mutex<Pages>,
    decompression: Decompression,
}

/// A partition as the readers with one isolation level see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct View {
    partition: PartitionKey,
    /// A forced recovery can give the offsets of an earlier replica to other records.
    incarnation: u64,
    skips_aborted: bool,
}

impl View {
    fn new(partition: &Partition, isolation: Isolation) -> Self {
        Self {
            partition: partition.key(),
            incarnation: partition.incarnation(),
            skips_aborted: isolation == Isolation::ReadCommitted,
        }
    }
}

type Place = (View, Offset);

#[derive(Debug, Default)]
struct Pages {
    /// Each page has its number in `by_age`. No page lies within another.
    by_offset: BTreeMap<Place, (Arc<Page>, u64)>,
    by_age: BTreeMap<u64, (Place, Instant)>,
    added: u64,
    bytes: usize,
}

impl Pages {
    /// Returns the last page that begins at or before an offset.
    fn before(&self, view: View, offset: Offset) -> Option<&Arc<Page>> {
        let mut earlier = self.by_offset.range((view, Offset::ZERO)..=(view, offset));
        Some(&earlier.next_back()?.1.0)
    }

    /// Adds a page, and removes those that are too old or exceed `max_bytes`.
    fn add(&mut self, view: View, page: &Arc<Page>, max_bytes: usize, now: Instant) {
        let (range, place) = (page.range, (view, page.range.first));
        let earlier = self.before(view, range.first);
        if !range.is_empty() && earlier.is_none_or(|it| it.range.end < range.end) {
            self.remove(view, range);
            self.added += 1;
            self.by_offset.insert(place, (Arc::clone(page), self.added));
            self.by_age.insert(self.added, (place, now));
            self.bytes += page.bytes;
        }
        while let Some(oldest) = self.by_age.first_entry()
            && (self.bytes > max_bytes || now >= oldest.get().1 + MAX_AGE)
        {
            let removed = self.by_offset.remove(&oldest.remove().0);
            self.bytes -= removed.map_or(0, |(page, _)| page.bytes);
        }
    }

    /// Removes the pages that lie within a range.
    fn remove(&mut self, view: View, range: OffsetRange) {
        let places = (view, range.first)..(view, range.end);
        let is_within = |_: &Place, it: &mut (Arc<Page>, u64)| it.0.range.end <= range.end;
        for (_, (page, number)) in self.by_offset.extract_if(places, is_within) {
            self.bytes -= page.bytes;
            self.by_age.remove(&number);
        }
    }
}

impl PageCache {
    pub fn new(max_bytes: usize, decompression: Decompression) -> Self {
        Self {
            max_bytes,
            pages: Mutex::default(),
            decompression,
        }
    }

    /// Reads records in ascending order, up to `max_bytes`. The first record is returned whatever
    /// its size.
    ///
    /// # Errors
    /// Returns an error if the log cannot be read.
    pub async fn read(
        &self,
        partition: &Partition,
        isolation: Isolation,
        wanted: &[OffsetRange],
        max_bytes: usize,
    ) -> Result<DecodedRecords, BrokerError> {
        self.read_for(None, (partition, isolation), wanted, max_bytes)
            .await
    }

    /// Like [`Self::read`]. With a reader, only the neighbors that it needs enter the cache.
    pub(crate) async fn read_for(
        &self,
        reader: Option<Reader<'_>>,
        (partition, isolation): (&Partition, Isolation),
        wanted: &[OffsetRange],
        max_bytes: usize,
    ) -> Result<DecodedRecords, BrokerError> {
        let view = View::new(partition, isolation);
        let (mut read, mut bytes, mut pages) = (DecodedRecords::default(), 0, 0);
        let mut last = Offset::ZERO;
        for (index, mut rest) in wanted.iter().copied().enumerate() {
            while !rest.is_empty() {
                let cached = self.pages.lock().before(view, rest.first).cloned();
                let page = match cached.filter(|it| it.range.contains(rest.first)) {
                    Some(page) => page,
                    None => {
                        let batches = Batches::read(partition, isolation, rest.first).await?;
                        let later = &wanted[index + 1..];
                        let kept = self.kept(reader, &batches, rest, later).await;
                        let decoded = batches.decode(kept, &self.decompression).await?;
                        self.add(view, decoded, rest.first)
                    }
                };
                let mut part = page.range.intersection(rest);
                // A record keeps its whole page in memory, so scattered records count more.
                pages +=
                    usize::from(std::mem::replace(&mut last, page.range.end) != last) * page.bytes;
                if part.is_empty() || pages / 8 > max_bytes && !read.records.is_empty() {
                    return Ok(read);
                }
                for record in page
                    .records_from(part.first)
                    .iter()
                    .take_while(|record| record.offset < rest.end)
                {
                    bytes += record_bytes(record);
                    if bytes > max_bytes && !read.records.is_empty() {
                        part.end = record.offset;
                        push_range(&mut read.ranges, part);
                        return Ok(read);
                    }
                    read.records.push(record.clone());
                }
                if wanted.last().is_some_and(|last| last.end == part.end) {
                    // A group then passes a gap at once, and a marker with the record before it.
                    let next = page.records_from(part.end).first();
                    part.end = next.map_or(page.range.end, |record| record.offset);
                }
                push_range(&mut read.ranges, part);
                rest.first = part.end;
            }
        }
        Ok(read)
    }

    /// Returns the record at an offset, even if its transaction is open or aborted. Returns `None`
    /// if compaction has removed it.
    pub(crate) async fn record(
        &self,
        reader: Option<Reader<'_>>,
        partition: &Partition,
        offset: Offset,
    ) -> Result<Option<Record>, BrokerError> {
        // Most groups read committed records, so that page is probably in the cache.
        for isolation in [Isolation::ReadCommitted, Isolation::ReadUncommitted] {
            let (source, wanted) = ((partition, isolation), [offset.into()]);
            let mut read = self.read_for(reader, source, &wanted, 0).await?;
            if let Some(record) = read.records.pop() {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    /// Removes the pages that end within a range.
    pub(crate) fn evict(&self, partition: &Partition, isolation: Isolation, range: OffsetRange) {
        let (view, mut pages) = (View::new(partition, isolation), self.pages.lock());
        let earlier = pages.before(view, range.first).map(|it| it.range);
        let first = earlier
            .filter(|it| it.contains(range.first))
            .unwrap_or(range);
        pages.remove(view, OffsetRange::new(first.first, range.end));
    }

    /// Returns the offsets to decode for a read of `next` and of the `later` ranges.
    async fn kept(
        &self,
        reader: Option<Reader<'_>>,
        batches: &Batches,
        next: OffsetRange,
        later: &[OffsetRange],
    ) -> Vec<OffsetRange> {
        let within = batches.range;
        let Some((queue, group)) = reader.filter(|_| next.end < within.end) else {
            return vec![OffsetRange::new(next.first, within.end)];
        };
        // The cache must keep these records until they are due, beside those of other queues.
        let max_timed = (self.max_bytes / 2 / batches.bytes_for_each()) as u64;
        let group = group.clone();
        let asking = queue.prepare(move |queues, now, _| {
            queues.upcoming(now, &group, within, (HORIZON, max_timed))
        });
        // Without its coordinator, the group has no use for the neighbors.
        let mut kept = Box::pin(asking).await.unwrap_or_default();
        kept.push(next);
        kept.extend(later.iter().take_while(|it| it.first < within.end));
        sort_ranges(kept)
    }

    /// Returns the page that begins at an offset, which is empty at the end of the log.
    fn add(&self, view: View, decoded: Vec<Page>, offset: Offset) -> Arc<Page> {
        let (mut pages, now, mut found) = (self.pages.lock(), Instant::now(), None);
        for page in decoded.into_iter().map(Arc::new) {
            pages.add(view, &page, self.max_bytes, now);
            found = found.or((page.range.first == offset).then_some(page));
        }
        found.unwrap_or_else(|| Arc::new(Page::empty(OffsetRange::new(offset, offset))))
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::{PartitionId, TopicId};

    use super::*;

    #[test]
    fn cache_keeps_the_pages_of_the_last_minute_that_fit() {
        let view = View {
            partition: PartitionKey {
                topic: TopicId::from_bytes([1; 16]),
                partition: PartitionId::new(0),
            },
            incarnation: 0,
            skips_aborted: true,
        };
        for (room, kept) in [(1000, 60), (10, 10)] {
            let (mut pages, start) = (Pages::default(), Instant::now());
            for second in 0..200 {
                let page = Page::empty(Offset::new(second).into());
                let now = start + Duration::from_secs(second);
                pages.add(view, &Arc::new(page), room * Page::OVERHEAD_BYTES, now);
            }
            assert_eq!(pages.by_offset.len(), kept);
            assert_eq!(pages.bytes, kept * Page::OVERHEAD_BYTES);
            assert!(pages.by_offset.contains_key(&(view, Offset::new(199))));
        }
    }
}
