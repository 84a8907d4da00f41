//! Decodes records from the log into pages.

use bytes::{Bytes, BytesMut};
use quipu_coordinator::queue::OffsetRange;
use quipu_metadata::BrokerError;
use quipu_model::{
    Holder, Isolation, Offset,
    batch::{BatchError, Record, RecordBatch, RecordHeader, RecordPieces, split_batches},
};
use quipu_node::{Decompression, LogEnds, read_visible};
use quipu_replication::Partition;

/// The size of a read from the log. The first batch is read whatever its size.
const READ_BYTES: usize = 32 << 10;
/// The maximum number of reads for a page that begins with markers or aborted records.
const MAX_READS: usize = 128;
/// The size at which the pages of a read end, even within a batch. It applies once to the records
/// before the requested one, and once to the others.
const MAX_DECODED_BYTES: usize = 2 << 20;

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
pub(super) struct Page {
    pub(super) range: OffsetRange,
    records: Vec<Record>,
    pub(super) bytes: usize,
}

impl Page {
    /// The approximate memory of an empty page in the cache.
    pub(super) const OVERHEAD_BYTES: usize = 256;

    pub(super) fn empty(range: OffsetRange) -> Self {
        Self {
            range,
            records: Vec::new(),
            bytes: Self::OVERHEAD_BYTES,
        }
    }

    /// Returns the records at or after an offset.
    pub(super) fn records_from(&self, offset: Offset) -> &[Record] {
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

/// The visible batches from the one that contains an offset on.
#[derive(Debug)]
pub(super) struct Batches {
    /// The offset that was requested.
    from: Offset,
    /// It begins before `from` if the first batch does.
    pub(super) range: OffsetRange,
    batches: Vec<RecordBatch>,
}

impl Batches {
    pub(super) async fn read(
        partition: &Partition,
        isolation: Isolation,
        from: Offset,
    ) -> Result<Self, BrokerError> {
        let ends = LogEnds::of(partition);
        let (mut end, mut bytes) = (from, Bytes::new());
        for _ in 0..MAX_READS {
            let visible = read_visible(partition, end, READ_BYTES, isolation, ends).await?;
            (end, bytes) = (visible.next_offset, visible.bytes);
            if !bytes.is_empty() || end >= ends.readable(isolation) {
                break;
            }
        }
        let batches = split_batches(bytes).collect::<Result<Vec<_>, _>>()?;
        let first = batches.first().map_or(from, |it| it.header().base_offset);
        let range = OffsetRange::new(first.min(from), end);
        Ok(Self {
            from,
            range,
            batches,
        })
    }

    /// Returns the approximate memory of a page with one of the records.
    pub(super) fn bytes_for_each(&self) -> usize {
        let stored: usize = self.batches.iter().map(|it| it.bytes().len()).sum();
        // Headers and decompression add to the stored size.
        2 * (Page::OVERHEAD_BYTES + stored / self.range.len().max(1) as usize)
    }

    /// Returns a page for each of some ascending ranges, as far as the limit allows. If one of them
    /// contains the requested offset, a page begins there.
    pub(super) async fn decode(
        self,
        kept: Vec<OffsetRange>,
        decompression: &Decompression,
    ) -> Result<Vec<Page>, BrokerError> {
        let windows = self.batches.iter().map(RecordBatch::window_bytes);
        let Some(window_bytes @ 1..) = windows.max() else {
            return Ok(self.pages(&kept, RecordPieces::USUAL_RECORD_BYTES)?);
        };
        // The pages of both parts, the piece that is being copied into one, and the next piece.
        let bytes = window_bytes + 4 * MAX_DECODED_BYTES;
        let work = move |max_record| self.pages(&kept, max_record);
        decompression.read(Holder::Queues, bytes, work).await
    }

    fn pages(&self, kept: &[OffsetRange], max_record: usize) -> Result<Vec<Page>, BatchError> {
        let (mut pages, mut batches) = (Vec::new(), self.batches.iter());
        let (mut records, mut held) = (None, None);
        // Returns the next record at or after an offset.
        let mut next_from = |from: Offset, held: Option<Record>| -> Result<_, BatchError> {
            if let Some(record) = held.filter(|it| it.offset >= from) {
                return Ok(Some(record));
            }
            loop {
                if let Some(records) = &mut records {
                    RecordPieces::skip_to(records, from);
                    if let Some(record) = records.next() {
                        return Ok(Some(record?));
                    }
                }
                match batches.find(|it| it.header().next_offset() > from) {
                    Some(batch) => {
                        let pieces = batch.clone().into_pieces(MAX_DECODED_BYTES);
                        records = Some(pieces.with_max_record(max_record));
                    }
                    None => return Ok(None),
                }
            }
        };
        for part in [(self.range.first, self.from), (self.from, self.range.end)] {
            let (part, mut bytes) = (OffsetRange::new(part.0, part.1), 0);
            let ranges = kept.iter().map(|it| it.intersection(part));
            for range in ranges.filter(|it| !it.is_empty()) {
                let mut page = Page::empty(range);
                held = next_from(range.first, held)?;
                while let Some(mut record) = held.take_if(|it| it.offset < range.end) {
                    if bytes + page.bytes >= MAX_DECODED_BYTES {
                        page.range.end = record.offset;
                        break;
                    }
                    record.headers.shrink_to_fit();
                    page.bytes += record_bytes(&record);
                    page.records.push(record);
                    held = next_from(Offset::ZERO, None)?;
                }
                page.detach();
                bytes += page.bytes;
                pages.push(page);
                if bytes >= MAX_DECODED_BYTES {
                    break;
                }
            }
        }
        Ok(pages)
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::{
        TimestampMs,
        batch::{BatchBuilder, Compression},
    };

    use super::*;

    fn range(first: u64, end: u64) -> OffsetRange {
        OffsetRange::new(Offset::new(first), Offset::new(end))
    }

    fn decode(value_bytes: usize, from: u64, kept: &[OffsetRange]) -> Vec<OffsetRange> {
        let mut builder = BatchBuilder::new(Compression::Lz4);
        for number in 0..100 {
            builder.append(
                TimestampMs::new(1),
                None,
                Some(&vec![number; value_bytes]),
                &[],
            );
        }
        let batches = Batches {
            from: Offset::new(from),
            range: range(0, 100),
            batches: vec![builder.build().unwrap()],
        };
        let pages = batches.pages(kept, usize::MAX).unwrap();
        for page in &pages {
            let numbers = page.records.iter().map(|it| it.value.as_ref().unwrap()[0]);
            assert!(numbers.eq(page.range.offsets().map(|it| it.get() as u8)));
        }
        pages.iter().map(|it| it.range).collect()
    }

    #[test]
    fn only_the_kept_records_are_decoded() {
        let kept = [range(3, 4), range(4, 5), range(40, 60), range(99, 200)];
        let expected = [
            range(3, 4),
            range(4, 5),
            range(40, 50),
            range(50, 60),
            range(99, 100),
        ];
        assert_eq!(decode(10, 50, &kept), expected);
    }

    #[test]
    fn earlier_records_leave_room_for_the_requested_one() {
        let expected = [range(0, 16), range(50, 66)];
        assert_eq!(decode(128 << 10, 50, &[OffsetRange::ALL]), expected);
    }

    #[tokio::test]
    async fn a_record_beyond_the_whole_budget_is_decoded() {
        let (mut builder, value) = (BatchBuilder::new(Compression::Zstd), vec![1; 3 << 20]);
        builder.append(TimestampMs::new(1), None, Some(&value), &[]);
        let batches = Batches {
            from: Offset::ZERO,
            range: range(0, 1),
            batches: vec![builder.build().unwrap()],
        };
        let decompression = Decompression::new(1 << 20);
        let pages = batches.decode(vec![OffsetRange::ALL], &decompression).await;
        assert_eq!(pages.unwrap()[0].records[0].value, Some(value.into()));
    }
}
