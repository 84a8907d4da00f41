//! Finds the committed records of a key in a replica, and knows when deletions hide them.

use std::{collections::VecDeque, ops::Range};

use bytes::Bytes;
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{
    Holder, Isolation, Offset, RecordBatch,
    batch::{BatchError, BatchHeader, MAX_UNCOMPRESSED_BYTES, Record, RecordHeader, split_batches},
};
use quipu_node::{Decompression, LogEnds, Node, Records as _, read_visible};
use quipu_replication::Partition;
use quipu_storage::{Direction, KeyBatch, KeyQuery};
use tokio::{task::yield_now, time::Instant};

use super::SEARCH_TIMEOUT;

const PIECE_BYTES: usize = 4 << 20;

/// The records of one key in one replica.
#[derive(Clone, Copy)]
pub(super) struct KeyLog<'a> {
    pub(super) node: &'a Node,
    pub(super) partition: &'a Partition,
    pub(super) key: &'a Bytes,
    pub(super) deadline: Instant,
}

/// Records of the key that one batch has, and that readers see.
pub(super) struct Found {
    /// The stored batch, or an excerpt of it.
    pub(super) batch: RecordBatch,
    /// The offset of the first record.
    pub(super) offset: Offset,
    /// At least one, and exactly one in a backward search. They keep no batch in memory.
    pub(super) records: Vec<Record>,
}

/// Some records of a candidate.
struct Selected {
    records: Vec<Record>,
    /// The offsets of the candidate that are left.
    rest: Range<Offset>,
}

/// A stored batch, with the budget in which its records are decompressed.
pub(super) struct Packed<'a> {
    batch: RecordBatch,
    decompression: &'a Decompression,
}

impl Packed<'_> {
    pub(super) fn header(&self) -> &BatchHeader {
        self.batch.header()
    }

    async fn select(&self, query: KeyQuery) -> Result<Selected, BrokerError> {
        let batch = self.batch.clone();
        let window_bytes @ 1.. = batch.window_bytes() else {
            return Ok(select(batch, &query, MAX_UNCOMPRESSED_BYTES)?);
        };
        // A record that is kept for a backward search also keeps its piece.
        let bytes = window_bytes + 2 * PIECE_BYTES + query.max_bytes;
        let work = move |max_record| select(batch.clone(), &query, max_record);
        self.decompression
            .read(Holder::RecordsClients, bytes, work)
            .await
    }
}

/// Runs work on the records of a batch. If they are compressed, it has the memory for any of them.
pub(super) async fn unpack<T: Send + 'static>(
    packed: &Packed<'_>,
    work: impl FnOnce(RecordBatch) -> Result<T, BrokerError> + Send + 'static,
) -> Result<T, BrokerError> {
    let batch = packed.batch.clone();
    let window_bytes @ 1.. = batch.window_bytes() else {
        return work(batch);
    };
    let (holder, bytes) = (
        Holder::RecordsClients,
        window_bytes + MAX_UNCOMPRESSED_BYTES,
    );
    Box::pin(packed.decompression.run(holder, bytes, move || work(batch))).await?
}

/// Takes the last record of the key among the offsets of a query, or else the first ones until
/// they exceed its size.
fn select(batch: RecordBatch, query: &KeyQuery, max_record: usize) -> Result<Selected, BatchError> {
    let pieces = batch.into_pieces(PIECE_BYTES).with_max_record(max_record);
    let mut pieces = pieces.of_key(query.key.clone());
    pieces.skip_to(query.offsets.start);
    let end = query.offsets.end;
    let own = pieces.take_while(|it| it.as_ref().map_or(true, |it| it.offset < end));
    let (mut records, mut rest, mut bytes) = (Vec::new(), end..end, 0);
    if query.direction == Direction::Backward {
        if let Some(last) = own.last().transpose()? {
            rest = query.offsets.start..last.offset;
            records.push(copied(&last));
        }
        return Ok(Selected { records, rest });
    }
    for record in own {
        let record = record?;
        records.push(copied(&record));
        bytes += record.size();
        if bytes > query.max_bytes {
            rest.start = record.offset.plus(1);
            break;
        }
    }
    Ok(Selected { records, rest })
}

/// Copies a record, which would keep its batch in memory.
fn copied(record: &Record) -> Record {
    let copy = |bytes: &Option<Bytes>| bytes.as_deref().map(Bytes::copy_from_slice);
    let header = |it: &RecordHeader| RecordHeader {
        key: Bytes::copy_from_slice(&it.key),
        value: copy(&it.value),
    };
    Record {
        key: copy(&record.key),
        value: copy(&record.value),
        headers: record.headers.iter().map(header).collect(),
        ..*record
    }
}

/// A search of committed offsets.
pub(super) struct Search<'a> {
    log: KeyLog<'a>,
    /// Its offsets are those that are left.
    query: KeyQuery,
    candidates: VecDeque<KeyBatch>,
    steps: u64,
}

/// The result of a bounded step of a search.
pub(super) enum Step {
    Found(Box<Found>),
    /// These offsets are left.
    Unfinished(Range<Offset>),
    Done,
}

impl<'a> KeyLog<'a> {
    /// `max_bytes` is the size of the batches that one step fetches.
    pub(super) fn search(
        self,
        offsets: Range<Offset>,
        direction: Direction,
        max_bytes: usize,
    ) -> Search<'a> {
        Search {
            log: self,
            query: KeyQuery {
                key: self.key.clone(),
                offsets,
                direction,
                max_bytes,
            },
            candidates: VecDeque::new(),
            steps: 0,
        }
    }

    /// Returns the first record in a direction among the offsets that the replica retains.
    pub(super) async fn find(
        self,
        offsets: Range<Offset>,
        direction: Direction,
    ) -> Result<Option<Found>, BrokerError> {
        let start = offsets.start.max(self.partition.start_offset());
        let mut search = self.search(start..offsets.end, direction, 0);
        loop {
            match search.step().await? {
                Step::Found(found) => return Ok(Some(*found)),
                Step::Done => return Ok(None),
                Step::Unfinished(_) if Instant::now() < self.deadline => {}
                Step::Unfinished(_) => {
                    let message = format!(
                        "the search for a key in partition {} takes more than {SEARCH_TIMEOUT:?}: set quipu.key.index.enable=true on the topic, or read the key from an offset",
                        self.partition.key()
                    );
                    return Err(BrokerError::new(Reason::TimedOut, message));
                }
            }
        }
    }

    /// Fails if retention, `delete-records` or a gap has taken offsets from `from` on.
    pub(super) fn check_retained(self, from: Offset) -> Result<(), BrokerError> {
        let (start, gaps) = (self.partition.start_offset(), self.partition.gaps());
        if from < start {
            return Err(self.hidden_error(from, &format!("has deleted the offsets before {start}")));
        }
        match gaps.iter().find(|it| it.end > from) {
            None => Ok(()),
            Some(gap) => {
                let loss = format!(
                    "may have lost offsets before {} in a {}",
                    gap.end, gap.cause
                );
                Err(self.hidden_error(from, &loss))
            }
        }
    }

    /// For a key without records from `from` on: fails if compaction can have removed its
    /// tombstone there. An earlier record would have gone before such a tombstone.
    pub(super) async fn check_tombstones(self, from: Offset) -> Result<(), BrokerError> {
        let tombstones = self.partition.tombstones();
        let removed_before = tombstones.removed_before.max(tombstones.unknown_before);
        let earlier = || Box::pin(self.find(Offset::ZERO..from, Direction::Backward));
        if removed_before <= from || earlier().await?.is_some() {
            return Ok(());
        }
        let loss = format!("may have removed tombstones before offset {removed_before}");
        Err(self.hidden_error(from, &loss))
    }

    fn hidden_error(self, from: Offset, loss: &str) -> BrokerError {
        let message = format!(
            "the records of the key from offset {from} on are not known, because partition {} {loss}: read its last record or its retained ones, and continue from there",
            self.partition.key()
        );
        BrokerError::new(Reason::OffsetOutOfRange, message)
    }

    pub(super) fn beyond_end_error(self, offset: Offset, end: Offset) -> BrokerError {
        let message = format!(
            "offset {offset} is out of range: partition {} ends at {end}; pass the next offset of a read or an append of this key",
            self.partition.key()
        );
        BrokerError::new(Reason::OffsetOutOfRange, message)
    }

    /// The error after which the next attempt sees the new state of the log.
    pub(super) fn overtaken_error(self) -> BrokerError {
        let key = self.partition.key();
        let message = format!("a deletion in partition {key} has overtaken the search: retry");
        BrokerError::new(Reason::NotLeader, message)
    }

    fn read_error(self, error: BrokerError) -> BrokerError {
        match error.reason {
            Reason::OffsetOutOfRange => self.overtaken_error(),
            // Another replica takes over.
            Reason::PartitionDamaged if !self.partition.is_sole_voter() => BrokerError {
                reason: Reason::NotLeader,
                ..error
            },
            _ => error,
        }
    }

    fn packed(self, batch: RecordBatch) -> Packed<'a> {
        let decompression = &self.node.decompression;
        Packed {
            batch,
            decompression,
        }
    }

    /// Returns the whole batch of found records.
    pub(super) async fn stored_batch(self, found: &Found) -> Result<Packed<'a>, BrokerError> {
        let header = found.batch.header();
        if !header.has_offset_gaps() {
            return Ok(self.packed(found.batch.clone()));
        }
        let read = Box::pin(self.partition.read(found.offset, 1)).await;
        let read = read.map_err(|it| self.read_error(it.into()))?;
        let first = split_batches(read.bytes).next().transpose()?;
        let same = first.filter(|it| it.header().base_offset == header.base_offset);
        Ok(self.packed(same.ok_or_else(|| self.overtaken_error())?))
    }

    /// Waits for the end of a batch's transaction, and returns whether it was committed.
    async fn is_committed(self, header: &BatchHeader) -> Result<bool, BrokerError> {
        let partition = self.partition;
        let (key, base) = (partition.key(), header.base_offset);
        let is_decided = partition.wait_decided(header, self.deadline).await;
        if !is_decided.map_err(|error| self.node.append_error(key, error))? {
            let message = format!(
                "an open transaction has written the key at offset {base} of partition {key}: retry after its end, or find it with `quipu txn list`"
            );
            return Err(BrokerError::new(Reason::TimedOut, message));
        }
        let ends = LogEnds {
            last_stable_offset: header.next_offset(),
            ..LogEnds::of(partition)
        };
        let read = read_visible(partition, base, 1, Isolation::ReadCommitted, ends).await;
        Ok(!read.map_err(|it| self.read_error(it))?.bytes.is_empty())
    }
}

impl Search<'_> {
    pub(super) async fn step(&mut self) -> Result<Step, BrokerError> {
        let log = self.log;
        if self.candidates.is_empty() && !self.query.offsets.is_empty() {
            if self.steps > 0 {
                // A search in memory never waits.
                yield_now().await;
            }
            self.steps += 1;
            let found = log.partition.key_batches(self.query.clone()).await;
            let found = found.map_err(|it| log.read_error(it.into()))?;
            (self.candidates, self.query.offsets) = (found.batches.into(), found.rest);
        }
        while let Some(KeyBatch { batch, offsets }) = self.candidates.pop_front() {
            let query = KeyQuery {
                offsets,
                ..self.query.clone()
            };
            let packed = log.packed(batch);
            let Selected { records, rest } = packed.select(query).await?;
            let batch = packed.batch;
            let Some(offset) = records.first().map(|it| it.offset) else {
                continue;
            };
            let header = batch.header();
            if header.is_transactional() && !Box::pin(log.is_committed(header)).await? {
                continue;
            }
            if !rest.is_empty() {
                let (batch, offsets) = (batch.clone(), rest);
                self.candidates.push_front(KeyBatch { batch, offsets });
            }
            return Ok(Step::Found(Box::new(Found {
                batch,
                offset,
                records,
            })));
        }
        Ok(match self.query.offsets.is_empty() {
            true => Step::Done,
            false => Step::Unfinished(self.query.offsets.clone()),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures::FutureExt;
    use quipu_model::{
        TimestampMs,
        batch::{BatchBuilder, Compression},
    };

    use super::*;

    #[tokio::test]
    async fn a_search_waits_for_the_budget_and_finds_records_of_any_size() {
        let (mut builder, sizes) = (BatchBuilder::new(Compression::Zstd), [10, 3 << 20, 20]);
        for size in sizes {
            builder.append(TimestampMs::new(1), Some(b"k"), Some(&vec![1; size]), &[]);
        }
        let packed = Packed {
            batch: builder.build().unwrap(),
            decompression: &Decompression::new(1 << 20),
        };
        let query = KeyQuery {
            key: Bytes::from_static(b"k"),
            offsets: Offset::ZERO..Offset::new(3),
            direction: Direction::Forward,
            max_bytes: 4 << 20,
        };
        let (release, released) = mpsc::channel::<()>();
        let other = packed
            .decompression
            .run(Holder::Queues, 1, move || released.recv());
        let (mut other, mut search) = (Box::pin(other), Box::pin(packed.select(query)));
        assert!((&mut other).now_or_never().is_none());
        assert!((&mut search).now_or_never().is_none());
        drop((release, other));
        let found = search.await.unwrap().records.into_iter();
        assert_eq!(
            Vec::from_iter(found.map(|it| it.value.unwrap().len())),
            sizes
        );
    }
}
