//! The work of a copy on its own log.

use std::{sync::Arc, time::Duration};

use futures::future::{BoxFuture, Shared};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{
    Decision, LeaderEpoch, Offset, ProducerEpoch, ProducerIdentity, RecordBatch, TimestampMs,
    TransactionNumber,
    batch::{BatchHeader, Marker},
};
use quipu_node::MemoryPermit;
use quipu_replication::Partition;

/// A failover must not wait longer for a bucket that has the last batch.
const READ_TIMEOUT: Duration = Duration::from_secs(8);
/// The search for the last records passes at most so many empty batches.
const MAX_EMPTY_BATCHES: usize = 64;

/// Resolves when the node has all metadata from before the future's first poll.
pub(crate) type CatchUp = Shared<BoxFuture<'static, Result<(), BrokerError>>>;

pub(crate) enum LogStep {
    Load(CatchUp),
    Append(Vec<RecordBatch>, Vec<Arc<MemoryPermit>>),
    /// Has the start of the source, if the log does not have it yet.
    Stop(Offset, TimestampMs),
}

pub(crate) enum Done {
    /// The end of the log, and its last batch with records.
    Loaded(Offset, Option<BatchHeader>),
    Appended,
    Stopped(Stopped),
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Stopped {
    /// The end of the source's batches.
    pub(crate) end: Offset,
    pub(crate) aborted: usize,
}

impl LogStep {
    /// Fails unless the replica has led since `epoch`.
    pub(crate) async fn run(
        self,
        partition: &Partition,
        epoch: LeaderEpoch,
    ) -> Result<Done, BrokerError> {
        match self {
            Self::Load(catch_up) => {
                // An earlier leader can have stopped for a promotion that this node does not know.
                catch_up.await?;
                let end = partition.settled_end(epoch).await?;
                let last = tokio::time::timeout(READ_TIMEOUT, last_batch(partition, end)).await;
                let slow =
                    |_| BrokerError::new(Reason::TimedOut, "the last batch is still being read");
                Ok(Done::Loaded(end, last.map_err(slow)??))
            }
            Self::Append(batches, _memory) => {
                partition.append_mirrored(epoch, &batches).await?;
                Ok(Done::Appended)
            }
            Self::Stop(start, now) => {
                let end = partition.settled_end(epoch).await?;
                // No trim follows, so the records that the source has deleted would stay readable.
                if start > partition.start_offset() {
                    partition.delete_before(start.min(end)).await?;
                }
                let markers = (0..).zip(aborts(partition, now));
                let markers: Vec<_> = markers
                    .map(|(at, it)| it.stamped(end.plus(at), epoch))
                    .collect();
                partition.append_mirrored(epoch, &markers).await?;
                let aborted = markers.len();
                Ok(Done::Stopped(Stopped { end, aborted }))
            }
        }
    }
}

async fn last_batch(
    partition: &Partition,
    mut end: Offset,
) -> Result<Option<BatchHeader>, BrokerError> {
    for _ in 0..MAX_EMPTY_BATCHES {
        if end <= partition.start_offset() {
            break;
        }
        let read = partition.read(Offset::new(end.get() - 1), 1).await?;
        let header = BatchHeader::parse(&read.bytes)?;
        if header.record_count > 0 {
            let leader_epoch = LeaderEpoch::new(-1);
            return Ok(Some(BatchHeader {
                leader_epoch,
                ..header
            }));
        }
        end = header.base_offset;
    }
    Ok(None)
}

/// Returns a marker for each open transaction. Its epoch fences the producer.
pub(crate) fn aborts(partition: &Partition, now: TimestampMs) -> Vec<RecordBatch> {
    let open = partition.open_transactions().into_iter();
    let markers = open.map(|(id, entry)| Marker {
        producer: ProducerIdentity {
            id,
            epoch: ProducerEpoch::new(entry.epoch.get().saturating_add(1)),
        },
        number: TransactionNumber::default(),
        decision: Decision::Abort,
    });
    markers.map(|it| it.to_batch(now)).collect()
}
