//! Finds the committed records of a key in a replica, and knows when deletions hide them.

use std::{collections::VecDeque, iter::once, ops::Range};

use bytes::Bytes;
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{
    Isolation, Offset, RecordBatch,
    batch::{Record, RecordPieces},
};
use quipu_node::{LogEnds, Node, read_visible};
use quipu_replication::Partition;
use quipu_storage::{Direction, KeyQuery};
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

/// A batch that readers see, and its first record of the key among the searched offsets.
pub(super) struct Found {
    pub(super) batch: RecordBatch,
    pub(super) first: Record,
    later: RecordPieces,
    end: Offset,
}

impl Found {
    /// Returns the searched records of the key. Each one keeps a piece of the batch in memory.
    pub(super) fn into_records(self) -> impl Iterator<Item = Result<Record, BrokerError>> {
        let end = self.end;
        let later = self.later.map(|it| Ok(it?));
        once(Ok(self.first))
            .chain(later)
            .take_while(move |it| it.as_ref().map_or(true, |it| it.offset < end))
    }
}

/// A search of committed offsets.
pub(super) struct Search<'a> {
    log: KeyLog<'a>,
    offsets: Range<Offset>,
    /// Its offsets are those that are left.
    query: KeyQuery,
    candidates: VecDeque<RecordBatch>,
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
                offsets: offsets.clone(),
                direction,
                max_bytes,
            },
            offsets,
            candidates: VecDeque::new(),
            steps: 0,
        }
    }

    /// Returns the first batch in a direction among the offsets that the replica retains.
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

    /// Fails if retention, `delete-records` or a forced recovery has taken offsets from `from` on.
    pub(super) fn check_retained(self, from: Offset) -> Result<(), BrokerError> {
        let (start, gaps) = (self.partition.start_offset(), self.partition.gaps());
        if from < start {
            return Err(self.hidden_error(from, &format!("has deleted the offsets before {start}")));
        }
        match gaps.iter().find(|it| it.end > from) {
            None => Ok(()),
            Some(gap) => {
                let loss = format!("may have lost offsets before {} in a recovery", gap.end);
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

    /// Waits for the end of a batch's transaction, and returns whether it was committed.
    async fn is_committed(self, batch: &RecordBatch) -> Result<bool, BrokerError> {
        let (partition, header) = (self.partition, batch.header());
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
        while let Some(batch) = self.candidates.pop_front() {
            let (pieces, end) = (batch.clone().into_pieces(PIECE_BYTES), self.offsets.end);
            let mut later = pieces.of_key(log.key.clone());
            later.skip_to(self.offsets.start);
            let Some(first) = later.next().transpose()?.filter(|it| it.offset < end) else {
                continue;
            };
            if !batch.header().is_transactional() || Box::pin(log.is_committed(&batch)).await? {
                return Ok(Step::Found(Box::new(Found {
                    batch,
                    first,
                    later,
                    end,
                })));
            }
        }
        Ok(match self.query.offsets.is_empty() {
            true => Step::Done,
            false => Step::Unfinished(self.query.offsets.clone()),
        })
    }
}
