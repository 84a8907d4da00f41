//! Reads the records of a partition from the objects that a restore point names.

use std::{ops::Range, sync::Arc};

use anyhow::Result;
use futures::{
    FutureExt, StreamExt, TryStreamExt,
    future::RemoteHandle,
    stream::{self, BoxStream},
};
use quipu_client::{Baseline, Cursor, Offset, StartOffset, StoredRecord, TimestampMs};
use quipu_model::{
    OffsetGap, OffsetGaps, RecordBatch,
    batch::{BatchError, BatchIter, split_batches},
};
use quipu_remote::{Block, BucketError, Footer};

use super::{Part, Purpose, point::Point};

/// The blocks that a reader downloads at the same time. Each has about 2 MiB.
const MAX_DOWNLOADS: usize = 4;
/// The footer of the next object arrives while the blocks of this one are read.
const MAX_FOOTER_DOWNLOADS: usize = 2;

/// Returns the offset that a broker would return for a position, if it had only the point.
pub(super) async fn resolve(
    point: &Arc<Point>,
    partition: u32,
    position: StartOffset,
) -> Result<Offset> {
    let list = point.list(partition)?;
    let (start, end) = (list.start(), list.end());
    Ok(match position {
        StartOffset::Earliest => start,
        StartOffset::Latest => end,
        StartOffset::Offset(offset) | StartOffset::Cursor(Cursor { offset, .. }) => {
            offset.clamp(start, end)
        }
        StartOffset::FromEnd(count) => point.gaps(partition).before(end, count).max(start),
        StartOffset::Timestamp(time) => {
            let mut reader = BlockReader::start(point, partition, start..end, Some(time), 1)?;
            while let Some(records) = reader.next_records().await? {
                if let Some(found) = records.iter().find(|it| it.timestamp >= time) {
                    return Ok(found.offset);
                }
            }
            end
        }
    })
}

/// A restore point does not know the timestamps of deleted records. As on a broker without that
/// knowledge, they count as no newer than the first remaining record.
pub(super) async fn loss_since(
    point: &Arc<Point>,
    partition: u32,
    time: TimestampMs,
) -> Result<Option<String>> {
    if let Some(gap) = point.gaps(partition).iter().find(|it| it.at >= time) {
        return Ok(Some(describe_gap(*gap)));
    }
    let start = point.list(partition)?.start();
    let find = |time| resolve(point, partition, StartOffset::Timestamp(time));
    let is_lost = start > Offset::ZERO && find(time).await? == find(TimestampMs::NONE).await?;
    Ok(is_lost.then(|| {
        format!(
            "partition {partition} has deleted the records before offset {start}, which can be from the time in --from or a later one"
        )
    }))
}

fn describe_gap(OffsetGap { start, cause, .. }: OffsetGap) -> String {
    format!("a {cause} can have given up records from offset {start} on")
}

/// A checked block.
struct Download {
    path: Arc<str>,
    block: Block,
    /// The batches that were not read yet.
    batches: BatchIter,
}

pub(super) struct BlockReader {
    point: Arc<Point>,
    /// The offsets of the requested range that are before the start of the partition.
    deleted: Option<Range<Offset>>,
    /// The offsets that remain to be read.
    range: Range<Offset>,
    /// Set for a search by time. Like a broker's search, it also finds aborted records.
    since: Option<TimestampMs>,
    /// The loss that follows the range.
    loss: Option<String>,
    /// From here on, a missing offset can be a tombstone that the reader needs. A restore point has
    /// no note of what compaction has removed.
    complete_from: Offset,
    gaps: OffsetGaps,
    downloads: BoxStream<'static, Result<Download, BucketError>>,
    current: Option<Download>,
}

impl BlockReader {
    pub(super) fn new(
        point: &Arc<Point>,
        partition: u32,
        range: Range<Offset>,
        purpose: Purpose,
    ) -> Result<Self> {
        let (downloads, baseline) = match purpose {
            Purpose::Sample => (1, Baseline::ANY),
            Purpose::Copy(_) if range.start == Offset::ZERO => {
                (MAX_DOWNLOADS, point.baseline(partition)?)
            }
            Purpose::Copy(baseline) => (MAX_DOWNLOADS, baseline),
        };
        let lost = point
            .gaps(partition)
            .first_unaccepted(range.start, baseline);
        let lost = lost.filter(|it| it.start < range.end);
        let end = lost.map_or(range.end, |it| it.start.max(range.start));
        let mut reader = Self::start(point, partition, range.start..end, None, downloads)?;
        reader.loss = lost.map(describe_gap);
        if point.is_compacted {
            reader.complete_from = baseline.compacted_before;
        }
        Ok(reader)
    }

    /// Skips the objects and the blocks whose records are all older than `since`.
    fn start(
        point: &Arc<Point>,
        partition: u32,
        range: Range<Offset>,
        since: Option<TimestampMs>,
        downloads: usize,
    ) -> Result<Self> {
        let list = point.list(partition)?;
        let (from, to) = (range.start.max(list.start()), range.end);
        let objects = list.objects_from(from).iter();
        let objects: Vec<_> = objects
            .take_while(|it| it.base.max(from) < to)
            .filter(|it| Some(it.max_timestamp) >= since)
            // The list of a restore point has the directory of each object.
            .map(|it| (Arc::<str>::from(list.path("", it)), *it))
            .collect();
        let bucket = Arc::clone(&point.bucket);
        let footers = stream::iter(objects).map(move |(path, object)| {
            let bucket = Arc::clone(&bucket);
            spawn(async move {
                let footer = Footer::read(&*bucket, &path, &object).await?;
                let wanted = footer.block_of(from)..=footer.block_of(Offset::new(to.get() - 1));
                let mut blocks: Vec<Result<_, BucketError>> = Vec::new();
                for (number, block) in footer.blocks.into_iter().enumerate() {
                    if wanted.contains(&number) && Some(block.max_timestamp) >= since {
                        blocks.push(Ok((Arc::clone(&path), block)));
                    }
                }
                Ok::<_, BucketError>(stream::iter(blocks))
            })
        });
        let blocks = footers.buffered(MAX_FOOTER_DOWNLOADS.min(downloads));
        let bucket = Arc::clone(&point.bucket);
        let started = blocks.try_flatten().map_ok(move |(path, block)| {
            let bucket = Arc::clone(&bucket);
            spawn(async move {
                let bytes = block.read(&*bucket, &path).await?;
                Ok::<_, BucketError>(Download {
                    path,
                    block,
                    batches: split_batches(bytes),
                })
            })
        });
        Ok(Self {
            point: Arc::clone(point),
            deleted: (range.start < from).then_some(range.start..from),
            range: from..to,
            since,
            loss: None,
            complete_from: Baseline::ANY.compacted_before,
            gaps: point.gaps(partition),
            downloads: started.try_buffered(downloads).boxed(),
            current: None,
        })
    }

    pub(super) async fn next(&mut self) -> Result<Option<Part>> {
        match self.deleted.take() {
            Some(offsets) => Ok(Some(Part::Deleted(offsets))),
            None => match self.next_records().await? {
                Some(records) => Ok(Some(Part::Records(records))),
                None => {
                    self.pass(self.range.end, |_| 0);
                    Ok(self.loss.take().map(Part::Lost))
                }
            },
        }
    }

    /// Moves to `end`, unless the offsets before it can lack a tombstone. Then the range ends.
    /// `count` returns the number of the records from an offset on.
    fn pass(&mut self, end: Offset, count: impl FnOnce(Offset) -> u64) -> bool {
        let (from, to) = (
            self.range.start.max(self.complete_from),
            end.min(self.range.end),
        );
        let is_complete = from >= to || count(from) >= self.gaps.count(from, to);
        if is_complete {
            self.range.start = self.range.start.max(end);
        } else {
            self.loss = Some(format!(
                "compaction has removed records from offset {from} on, which can be tombstones"
            ));
            self.range.end = self.range.start;
        }
        is_complete
    }

    /// Returns one batch at a time, because a block can be much larger after decompression.
    async fn next_records(&mut self) -> Result<Option<Vec<StoredRecord>>> {
        while !self.range.is_empty() {
            match self.decode_next() {
                Ok(None) => {}
                Ok(records) => return Ok(records),
                Err(error) => return Err(self.point.explain(error).await),
            }
            self.current = match self.downloads.next().await {
                Some(Ok(download)) => Some(download),
                Some(Err(error)) => return Err(self.point.explain(error).await),
                None => break,
            };
        }
        Ok(None)
    }

    /// Returns `None` at the end of the current block.
    fn decode_next(&mut self) -> Result<Option<Vec<StoredRecord>>, BucketError> {
        while let Some(current) = &mut self.current
            && let Some(batch) = current.batches.next()
        {
            let corrupt = |error: BatchError| BucketError::corrupt(&current.path, error);
            let batch = batch.map_err(corrupt)?;
            let header = batch.header();
            if header.next_offset() <= self.range.start || header.base_offset >= self.range.end {
                continue;
            }
            let is_skipped = match self.since {
                Some(time) => header.is_control() || header.max_timestamp < time,
                None => current.block.hides(header),
            };
            let records = (!is_skipped).then(|| records_in(&batch, &self.range));
            let records = records.transpose().map_err(corrupt)?;
            let end = header.next_offset().min(self.range.end);
            let count = |from: Offset| match &records {
                Some(records) => records.iter().filter(|it| it.offset >= from).count() as u64,
                None => end.since(header.base_offset.max(from)),
            };
            if self.pass(end, count) && records.is_some() {
                return Ok(records);
            }
        }
        Ok(None)
    }
}

fn records_in(batch: &RecordBatch, range: &Range<Offset>) -> Result<Vec<StoredRecord>, BatchError> {
    let mut records = batch.records()?.collect::<Result<Vec<_>, _>>()?;
    records.retain(|it| range.contains(&it.offset));
    Ok(records)
}

/// Runs a download while the reader's thread encodes rows. Dropping the handle cancels it.
fn spawn<T: Send + 'static>(download: impl Future<Output = T> + Send + 'static) -> RemoteHandle<T> {
    let (task, handle) = download.remote_handle();
    tokio::spawn(task);
    handle
}
