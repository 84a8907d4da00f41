//! A cache of decoded records. Without it, each delivery of one message would decode a whole batch.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use quipu_coordinator::queue::{OffsetRange, push_range};
use quipu_metadata::BrokerError;
use quipu_model::{
    Isolation, Offset, PartitionKey,
    batch::{Compression, Record, RecordBatch, RecordHeader, split_batches},
};
use quipu_node::{LogEnds, read_visible};
use quipu_replication::Partition;
use tokio::{sync::Semaphore, time::Instant};

/// The size of a read from the log. The first batch is read whatever its size.
const READ_BYTES: usize = 32 << 10;
/// The maximum number of reads for a page that begins with markers or aborted records.
const MAX_READS: usize = 128;
/// The size at which a page ends, even within a batch.
const MAX_PAGE_BYTES: usize = 2 << 20;
/// Most records are finished by then. A light load would otherwise fill the cache with them.
const MAX_AGE: Duration = Duration::from_secs(60);

/// Limits the number of batches that are decompressed at the same time. Each can take 64 MiB.
static DECOMPRESSION_PERMITS: Semaphore = Semaphore::const_new(2);

/// Returns the approximate memory of a decoded record.
pub fn record_bytes(record: &Record) -> usize {
    let length = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
    let headers = record
        .headers
        .iter()
        .map(|header| size_of::<RecordHeader>() + header.key.len() + length(&header.value));
    size_of::<Record>() + length(&record.key) + length(&record.value) + headers.sum::<usize>()
}

/// All records of a range of offsets that are visible with one isolation level.
#[derive(Debug)]
struct Page {
    range: OffsetRange,
    records: Vec<Record>,
    bytes: usize,
}

impl Page {
    /// The approximate memory of an empty page in the cache.
    const OVERHEAD_BYTES: usize = 256;

    async fn read(
        partition: &Partition,
        isolation: Isolation,
        from: Offset,
    ) -> Result<Self, BrokerError> {
        let ends = LogEnds::of(partition);
        let (mut range, mut bytes) = (OffsetRange::new(from, from), Bytes::new());
        for _ in 0..MAX_READS {
            let visible = read_visible(partition, range.end, READ_BYTES, isolation, ends).await?;
            (range.end, bytes) = (visible.next_offset, visible.bytes);
            if !bytes.is_empty() || range.end >= ends.readable(isolation) {
                break;
            }
        }
        let batches = split_batches(bytes);
        let batches = batches.collect::<Result<Vec<_>, _>>()?;
        if batches
            .iter()
            .all(|batch| batch.header().compression() == Compression::None)
        {
            return Self::decode(batches, range);
        }
        let permit = DECOMPRESSION_PERMITS.acquire().await;
        let decoding = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            Self::decode(batches, range)
        });
        decoding.await.map_err(|_| BrokerError::shutting_down())?
    }

    fn decode(batches: Vec<RecordBatch>, range: OffsetRange) -> Result<Self, BrokerError> {
        let mut page = Self {
            range,
            records: Vec::new(),
            bytes: Self::OVERHEAD_BYTES,
        };
        'batches: for batch in batches {
            for record in batch.records()? {
                let mut record = record?;
                if page.bytes >= MAX_PAGE_BYTES {
                    page.range.end = record.offset;
                    break 'batches;
                }
                if record.offset >= range.first {
                    record.headers.shrink_to_fit();
                    page.bytes += record_bytes(&record);
                    page.records.push(record);
                }
            }
        }
        page.detach();
        Ok(page)
    }

    /// Returns the records at or after an offset.
    fn records_from(&self, offset: Offset) -> &[Record] {
        &self.records[self
            .records
            .partition_point(|record| record.offset < offset)..]
    }

    /// Copies the contents of the records. They would otherwise keep a deleted segment on disk, or
    /// a large decompressed batch in memory.
    fn detach(&mut self) {
        self.records.shrink_to_fit();
        let fields = self.records.iter_mut().flat_map(|record| {
            let headers = record
                .headers
                .iter_mut()
                .flat_map(|header| header.value.iter_mut().chain([&mut header.key]));
            record
                .key
                .iter_mut()
                .chain(&mut record.value)
                .chain(headers)
        });
        let fields: Vec<_> = fields.collect();
        let mut buffer = BytesMut::with_capacity(fields.iter().map(|field| field.len()).sum());
        for field in fields {
            buffer.extend_from_slice(field);
            *field = buffer.split().freeze();
        }
    }
}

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

#[derive(Debug, Default)]
struct Pages {
    by_offset: BTreeMap<(View, Offset), Arc<Page>>,
    by_age: VecDeque<((View, Offset), Instant)>,
    bytes: usize,
}

impl Pages {
    /// Adds a page, and removes those that are too old or exceed `max_bytes`.
    fn add(&mut self, view: View, page: &Arc<Page>, max_bytes: usize, now: Instant) {
        let place = (view, page.range.first);
        if !page.range.is_empty() && !self.by_offset.contains_key(&place) {
            self.by_offset.insert(place, Arc::clone(page));
            self.by_age.push_back((place, now));
            self.bytes += page.bytes;
        }
        while let Some(&(oldest, added)) = self.by_age.front()
            && (self.bytes > max_bytes || now >= added + MAX_AGE)
        {
            self.by_age.pop_front();
            self.bytes -= self.by_offset.remove(&oldest).map_or(0, |page| page.bytes);
        }
    }
}

impl PageCache {
    pub fn new(max_bytes: usize) -> Self {
        Self {
            max_bytes,
            pages: Mutex::default(),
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
        let (mut read, mut bytes, mut pages) = (DecodedRecords::default(), 0, 0);
        let mut last = Offset::ZERO;
        for mut rest in wanted.iter().copied() {
            while !rest.is_empty() {
                let page = self.page(partition, isolation, rest.first).await?;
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
    ///
    /// # Errors
    /// Returns an error if the log cannot be read.
    pub async fn record(
        &self,
        partition: &Partition,
        offset: Offset,
    ) -> Result<Option<Record>, BrokerError> {
        // Most groups read committed records, so that page is probably in the cache.
        for isolation in [Isolation::ReadCommitted, Isolation::ReadUncommitted] {
            let mut read = self.read(partition, isolation, &[offset.into()], 0).await?;
            if let Some(record) = read.records.pop() {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    /// Removes the pages that end within a range.
    pub(crate) fn evict(&self, partition: &Partition, isolation: Isolation, range: OffsetRange) {
        let key = View::new(partition, isolation);
        let Pages {
            by_offset,
            by_age,
            bytes,
        } = &mut *self.pages.lock();
        let before = by_offset
            .range((key, Offset::ZERO)..=(key, range.first))
            .next_back();
        let first = before.map_or((key, range.first), |(first, _)| *first);
        for (place, page) in by_offset.extract_if(first..(key, range.end), |_, page| {
            range.first < page.range.end && page.range.end <= range.end
        }) {
            *bytes -= page.bytes;
            if let Some(index) = by_age.iter().rposition(|it| it.0 == place) {
                by_age.remove(index);
            }
        }
    }

    /// Returns a page that contains an offset, or an empty page at the end of the log.
    async fn page(
        &self,
        partition: &Partition,
        isolation: Isolation,
        offset: Offset,
    ) -> Result<Arc<Page>, BrokerError> {
        let key = View::new(partition, isolation);
        if let Some((_, page)) = self
            .pages
            .lock()
            .by_offset
            .range((key, Offset::ZERO)..=(key, offset))
            .next_back()
            && page.range.contains(offset)
        {
            return Ok(Arc::clone(page));
        }
        let page = Arc::new(Page::read(partition, isolation, offset).await?);
        let mut pages = self.pages.lock();
        pages.add(key, &page, self.max_bytes, Instant::now());
        Ok(page)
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
                let page = Page::decode(Vec::new(), Offset::new(second).into()).unwrap();
                let now = start + Duration::from_secs(second);
                pages.add(view, &Arc::new(page), room * Page::OVERHEAD_BYTES, now);
            }
            assert_eq!(pages.by_offset.len(), kept);
            assert_eq!(pages.bytes, kept * Page::OVERHEAD_BYTES);
            assert!(pages.by_offset.contains_key(&(view, Offset::new(199))));
        }
    }
}
