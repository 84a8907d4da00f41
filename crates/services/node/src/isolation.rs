//! Reads a partition with an isolation level, and removes the batches that a reader must not see.

use std::ops::Range;

use bytes::Bytes;
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{Isolation, Offset, batch::BatchHeader};
use quipu_replication::Partition;
pub use quipu_storage::batch_places;
use quipu_storage::{AbortedTransaction, ReadBatches, ReadError};

/// The size from which consecutive visible batches form a message of their own. For fewer bytes, a
/// copy is cheaper than another read and another message.
const MIN_SLICE_BYTES: usize = 256 << 10;

/// The ends of a partition at one moment.
#[derive(Clone, Copy, Debug)]
pub struct LogEnds {
    pub high_watermark: Offset,
    pub last_stable_offset: Offset,
}

impl LogEnds {
    pub fn of(partition: &Partition) -> Self {
        let high_watermark = *partition.high_watermark().borrow();
        Self::at(partition, high_watermark)
    }

    pub fn at(partition: &Partition, high_watermark: Offset) -> Self {
        Self {
            high_watermark,
            last_stable_offset: partition.stable_offset(high_watermark),
        }
    }

    /// Returns the offset at which a reader stops.
    pub fn readable(self, isolation: Isolation) -> Offset {
        match isolation {
            Isolation::ReadCommitted => self.last_stable_offset,
            Isolation::ReadUncommitted => self.high_watermark,
        }
    }
}

/// Reads batches as they are stored, with the aborted transactions that the reader must skip.
/// Returns no batches at or after the reader's end. Consumers, queues and streams all read here.
pub async fn read_stored(
    partition: &Partition,
    from: Offset,
    max_bytes: usize,
    isolation: Isolation,
    ends: LogEnds,
) -> Result<(ReadBatches, Vec<AbortedTransaction>), BrokerError> {
    let end = ends.readable(isolation);
    let read = match isolation {
        _ if from >= end => Ok((ReadBatches::empty(from), Vec::new())),
        Isolation::ReadCommitted => partition.read_committed(from, max_bytes, end).await,
        Isolation::ReadUncommitted => partition
            .read(from, max_bytes)
            .await
            .map(|it| (it, Vec::new())),
    };
    read.map_err(|error| match error {
        // The repair has begun, and another replica takes over the leadership soon.
        ReadError::Damaged(damage) if !partition.is_sole_voter() => {
            BrokerError::new(Reason::NotLeader, damage.to_string())
        }
        error => error.into(),
    })
}

/// Like [`read_stored`], but removes the [`HiddenBatches`]. The result can be empty although its
/// next offset has advanced.
pub async fn read_visible(
    partition: &Partition,
    from: Offset,
    max_bytes: usize,
    isolation: Isolation,
    ends: LogEnds,
) -> Result<ReadBatches, BrokerError> {
    let (read, aborted) = read_stored(partition, from, max_bytes, isolation, ends).await?;
    Ok(visible_batches(read, aborted))
}

/// Recognizes markers, empty batches and the batches of aborted transactions.
#[derive(Debug)]
pub struct HiddenBatches {
    /// Sorted by producer and offset. The transactions of one producer do not overlap.
    aborted: Vec<AbortedTransaction>,
}

impl HiddenBatches {
    pub fn new(mut aborted: Vec<AbortedTransaction>) -> Self {
        aborted.sort_unstable_by_key(|it| (it.producer, it.marker_offset));
        Self { aborted }
    }

    pub fn contains(&self, header: &BatchHeader) -> bool {
        let (producer, offset) = (header.producer_id, header.base_offset);
        let is_aborted = || {
            let is_earlier =
                |it: &AbortedTransaction| (it.producer, it.marker_offset) < (producer, offset);
            let next = self.aborted.get(self.aborted.partition_point(is_earlier));
            next.is_some_and(|it| it.producer == producer && it.first_offset <= offset)
        };
        header.is_control() || header.record_count == 0 || header.is_transactional() && is_aborted()
    }
}

/// Consecutive batches that a reader receives.
struct Run {
    first_offset: Offset,
    bytes: Range<usize>,
}

/// Removes the [`HiddenBatches`].
pub(crate) fn visible_batches(read: ReadBatches, aborted: Vec<AbortedTransaction>) -> ReadBatches {
    if !read.has_transactions && !read.has_empty_batches {
        return read;
    }
    let hidden = HiddenBatches::new(aborted);
    retain_batches(read, |header| !hidden.contains(header))
}

/// Removes the empty batches that compaction keeps for the state of producers. kafka-go panics at
/// two in a row. The last batch stays, because Kafka clients take their next offset from it.
pub(crate) fn without_empty_batches(read: ReadBatches) -> ReadBatches {
    if !read.has_empty_batches {
        return read;
    }
    let end = read.next_offset;
    retain_batches(read, |it| it.record_count > 0 || it.next_offset() == end)
}

/// The result ends early if that avoids a large copy. Its next offset is then that of the first
/// wanted batch that it leaves out.
fn retain_batches(read: ReadBatches, is_wanted: impl Fn(&BatchHeader) -> bool) -> ReadBatches {
    let mut runs: Vec<Run> = Vec::new();
    for (header, bytes) in batch_places(&read.bytes).filter(|(it, _)| is_wanted(it)) {
        match runs.last_mut() {
            Some(run) if run.bytes.end == bytes.start => run.bytes.end = bytes.end,
            _ => runs.push(Run {
                first_offset: header.base_offset,
                bytes,
            }),
        }
    }
    let long = runs
        .iter()
        .position(|run| run.bytes.len() >= MIN_SLICE_BYTES);
    let (kept, rest) = runs.split_at(long.map_or(runs.len(), |index| index.max(1)));
    let bytes = match kept {
        [run] => read.bytes.slice(run.bytes.clone()),
        _ => {
            let parts = kept.iter().map(|run| &read.bytes[run.bytes.clone()]);
            Bytes::from(parts.collect::<Vec<_>>().concat())
        }
    };
    ReadBatches {
        bytes,
        is_mapped: read.is_mapped && kept.len() == 1,
        next_offset: rest
            .first()
            .map_or(read.next_offset, |run| run.first_offset),
        ..read
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::{
        Decision, LeaderEpoch, ProducerEpoch, ProducerId, RecordBatch, Sequence, TimestampMs,
        TransactionNumber,
        batch::{BatchBuilder, Compression, Marker},
    };

    use super::*;

    fn data(producer: i64, bytes: usize) -> RecordBatch {
        let mut builder = BatchBuilder::new(Compression::None);
        builder.append(TimestampMs::new(1), None, Some(&vec![0; bytes]), &[]);
        builder.set_producer(
            ProducerId::new(producer),
            ProducerEpoch::new(0),
            Sequence::new(0),
        );
        builder.set_transactional();
        builder.build().unwrap()
    }

    fn marker(producer: i64, decision: Decision) -> RecordBatch {
        let marker = Marker {
            producer: data(producer, 0).header().producer(),
            number: TransactionNumber::new(1),
            decision,
        };
        marker.to_batch(TimestampMs::new(1))
    }

    /// Gives each batch its index as offset.
    fn log(batches: &[RecordBatch]) -> ReadBatches {
        let stamped = (0..).zip(batches).map(|(offset, batch)| {
            batch
                .clone()
                .stamped(Offset::new(offset), LeaderEpoch::new(1))
                .into_bytes()
        });
        ReadBatches {
            bytes: stamped.collect::<Vec<_>>().concat().into(),
            next_offset: Offset::new(batches.len() as u64),
            has_transactions: true,
            has_empty_batches: false,
            is_mapped: true,
        }
    }

    fn aborted(producer: i64, first: u64, marker: u64) -> AbortedTransaction {
        AbortedTransaction {
            producer: ProducerId::new(producer),
            first_offset: Offset::new(first),
            marker_offset: Offset::new(marker),
        }
    }

    fn offsets(read: &ReadBatches) -> (Vec<u64>, u64) {
        let offsets = batch_places(&read.bytes).map(|(header, _)| header.base_offset.get());
        (offsets.collect(), read.next_offset.get())
    }

    #[test]
    fn abort_hides_only_the_batches_of_its_producer_and_range() {
        let (commit, abort) = (marker(2, Decision::Commit), marker(2, Decision::Abort));
        let read = log(&[
            data(2, 1),
            commit,
            data(2, 1),
            data(3, 1),
            data(1, 1),
            data(2, 1),
            abort,
            data(2, 1),
            data(1, 1),
        ]);
        let visible = visible_batches(read, vec![aborted(2, 2, 6), aborted(1, 4, 20)]);
        assert_eq!(offsets(&visible), (vec![0, 3, 7], 9));
    }

    #[test]
    fn next_offset_advances_without_visible_batches() {
        let visible = visible_batches(log(&[data(1, 1), data(1, 1)]), vec![aborted(1, 0, 5)]);
        assert_eq!(offsets(&visible), (vec![], 2));
    }

    #[test]
    fn long_runs_are_not_copied() {
        let (long, short) = (|| data(1, MIN_SLICE_BYTES), || data(1, 1));
        let commit = || marker(1, Decision::Commit);
        for (read, expected) in [
            (log(&[short(), short()]), (vec![0, 1], 2)),
            (log(&[commit(), long(), commit(), short()]), (vec![1], 3)),
            (log(&[short(), commit(), long()]), (vec![0], 2)),
        ] {
            let visible = visible_batches(read.clone(), Vec::new());
            assert_eq!(offsets(&visible), expected);
            assert!(read.bytes.as_ptr_range().contains(&visible.bytes.as_ptr()));
        }
    }
}
