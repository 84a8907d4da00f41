//! Reads whole batches for Kafka's share consumers, without decoding their records.

use std::ops::Range;

use bytes::Bytes;
use quipu_coordinator::queue::{Acquired, OffsetRange, ReadRange};
use quipu_metadata::BrokerError;
use quipu_model::{Isolation, Offset};
use quipu_node::{HiddenBatches, LogEnds, batch_places, read_stored};
use quipu_replication::Partition;

/// The place of a batch in the bytes that were read.
#[derive(Debug)]
struct BatchPlace {
    offsets: OffsetRange,
    /// The index in [`ReadRecords::chunks`].
    chunk: usize,
    start: usize,
    end: usize,
}

/// The data read from the log for a request.
#[derive(Debug, Default)]
pub(crate) struct ReadRecords {
    pub(crate) ranges: Vec<ReadRange>,
    chunks: Vec<Bytes>,
    batches: Vec<BatchPlace>,
}

impl ReadRecords {
    /// Returns the batches that contain acquired records. They are copied only if they are not
    /// consecutive in the log.
    pub(crate) fn batches_of(&self, acquired: &[Acquired]) -> Bytes {
        let mut parts: Vec<(usize, usize, usize)> = Vec::new();
        let mut acquired = acquired.iter().map(|acquired| acquired.range).peekable();
        for batch in &self.batches {
            // Both lists are in ascending order.
            while acquired
                .next_if(|it| it.end <= batch.offsets.first)
                .is_some()
            {}
            if acquired
                .peek()
                .is_none_or(|it| it.first >= batch.offsets.end)
            {
                continue;
            }
            match parts.last_mut() {
                Some((chunk, _, end)) if *chunk == batch.chunk && *end == batch.start => {
                    *end = batch.end;
                }
                _ => parts.push((batch.chunk, batch.start, batch.end)),
            }
        }
        let parts = parts.into_iter();
        let parts = parts.map(|(chunk, start, end)| self.chunks[chunk].slice(start..end));
        match &parts.collect::<Vec<_>>()[..] {
            [all] => all.clone(),
            parts => parts.concat().into(),
        }
    }
}

/// Reads the batches that contain the wanted offsets, in ascending order.
pub(crate) async fn read_records(
    partition: &Partition,
    isolation: Isolation,
    wanted: &[OffsetRange],
    max_bytes: usize,
) -> Result<ReadRecords, BrokerError> {
    let mut read = ReadRecords::default();
    let (mut left, ends) = (max_bytes, LogEnds::of(partition));
    // The end of the last batch. One batch can contain several wanted ranges.
    let mut position = Offset::ZERO;
    for (ranges_left, range) in (1..=wanted.len()).rev().zip(wanted) {
        position = position.max(range.first);
        while position < range.end {
            // Divide the byte limit among the remaining ranges, because a read scans up to its
            // limit. With the full limit, many short ranges would scan the same part of the log
            // repeatedly.
            let (stored, aborted) =
                read_stored(partition, position, left / ranges_left, isolation, ends).await?;
            let (bytes, hidden) = (stored.bytes, HiddenBatches::new(aborted));
            let chunk = read.chunks.len();
            let (mut batches, first) = (Vec::new(), position);
            for (header, Range { start, end }) in batch_places(&bytes) {
                let offsets = OffsetRange::new(header.base_offset, header.next_offset());
                if !hidden.contains(&header) {
                    // If the range is a gap, the next batch shows where the gap ends.
                    let is_needed = offsets.first < range.end || batches.is_empty();
                    if !is_needed || (end - start > left && !read.batches.is_empty()) {
                        break;
                    }
                    batches.push(offsets);
                    read.batches.push(BatchPlace {
                        offsets,
                        chunk,
                        start,
                        end,
                    });
                    left = left.saturating_sub(end - start);
                }
                position = offsets.end;
            }
            if position == first {
                return Ok(read);
            }
            read.chunks.push(bytes);
            let range = OffsetRange::new(first, position);
            read.ranges.push(ReadRange { range, batches });
        }
    }
    Ok(read)
}
