//! Answers `Poll`, and keeps the batches that it has read and not returned for the next one.
//!
//! A batch can have twenty times the records of a response, and each poll would otherwise get it
//! from its leader again. A poll that finds no rest, for example on another node, reads anew.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use quipu_broker::{
    BrokerError,
    api::{
        ConsumerOptions, ConsumerToken, MemoryPermit, Positions, ReadBatches, Session, StartChoice,
    },
};
use quipu_model::{Cursor, Offset, PartitionId, TimestampMs, batch::BatchHeader};
use quipu_proto::v1::{
    OpenConsumerRequest, PollRequest, PollResponse, StoredRecord, open_consumer_request::Start,
};
use tokio::time::{Instant, sleep};
use tonic::{Response, Status};

use crate::{
    convert,
    decoded::{Decoding, stored_records},
    throttle::ResponseMemory,
    tokens,
};

const DEFAULT_RECORDS: usize = 500;
const MAX_RECORDS: usize = 10_000;
const MAX_BYTES: usize = 1 << 20;
/// A poll asks for at most this much for each record that it may return.
const MAX_READ_BYTES_PER_RECORD: usize = 2 << 10;
/// A rest lasts between one and two of these.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);

/// The polls of a port.
#[derive(Debug, Default)]
pub(crate) struct Polls {
    /// The key is the token of the response that has left the rest.
    rests: Mutex<HashMap<Bytes, Rest>>,
}

#[derive(Debug)]
struct Rest {
    unreturned: Unreturned,
    kept_at: Instant,
    _memory: MemoryPermit,
}

/// The reads of a consumer, in the order of their delivery.
#[derive(Debug)]
struct Unreturned(VecDeque<(PartitionId, ReadBatches)>);

/// The records of a response, and their approximate size in bytes.
#[derive(Default)]
struct Returned {
    records: Vec<StoredRecord>,
    bytes: usize,
}

/// Returns the choices of a new consumer.
pub(crate) fn consumer_options(
    request: &OpenConsumerRequest,
) -> Result<ConsumerOptions, BrokerError> {
    let timeout = Duration::from_millis(request.session_timeout_ms.into());
    let start = match request.start {
        Some(Start::Latest(true)) => StartChoice::Latest,
        Some(Start::OwnOffsets(true)) => StartChoice::OwnOffsets,
        Some(Start::TimestampMs(time @ 0..)) => StartChoice::Time(TimestampMs::new(time)),
        Some(Start::TimestampMs(time)) => {
            let message = format!("the start {time} is negative: give milliseconds since 1970");
            return Err(convert::invalid_request_error(message));
        }
        Some(Start::Latest(false) | Start::OwnOffsets(false)) | None => StartChoice::Oldest,
    };
    Ok(ConsumerOptions {
        start,
        session_timeout: Some(timeout).filter(|it| !it.is_zero()),
        skips_deleted: request.skip_deleted,
    })
}

fn positions(request: &PollRequest) -> Positions {
    let given = request.positions.iter();
    given
        .map(|it| {
            (
                PartitionId::new(it.partition),
                it.next_offset.map(Offset::new),
            )
        })
        .collect()
}

impl Polls {
    pub(crate) async fn answer(
        &self,
        session: &Session,
        request: &PollRequest,
    ) -> Result<Response<PollResponse>, Status> {
        let (token, log) = (
            tokens::decode_consumer(&request.consumer)?,
            session.records(),
        );
        let max_records = match request.max_records {
            0 => DEFAULT_RECORDS,
            records => MAX_RECORDS.min(records as usize),
        };
        let max_bytes = MAX_BYTES.min(log.max_fetch_bytes());
        let rest = self.rests.lock().remove(&request.consumer);
        let read_bytes = match rest {
            Some(_) => 0,
            None => max_bytes.min(max_records * MAX_READ_BYTES_PER_RECORD),
        };
        let (mut token, reads) = session
            .plain()
            .poll(token, positions(request), read_bytes)
            .await?;
        let unread: HashMap<_, _> = reads
            .iter()
            .map(|(partition, read)| (*partition, read.offsets.start..read.end))
            .collect();
        let mut unreturned = match rest {
            Some(rest) => rest.unreturned.that_continue(&reads),
            None => Unreturned(reads.into()),
        };
        let returned = unreturned
            .take(session, &mut token, max_bytes, max_records)
            .await?;
        let held = ResponseMemory::from(log.take_response_memory(returned.bytes)?);
        let consumer = tokens::encode_consumer(&token);
        self.keep(session, &consumer, unreturned);
        let lag = unread.into_iter().map(|(partition, offsets)| {
            let delivered = token.member.owned.get(&partition).copied().flatten();
            let next = offsets.start.max(delivered.unwrap_or_default().offset);
            (
                partition.get(),
                offsets.end.get().saturating_sub(next.get()),
            )
        });
        let mut response = Response::new(PollResponse {
            lag: lag.collect(),
            awaits_positions: token.start.awaited().map(PartitionId::get).collect(),
            consumer,
            records: returned.records,
            partitions: token.member.owned.keys().map(|it| it.get()).collect(),
            throttle_time_ms: convert::throttle_ms(log.charge_fetch(returned.bytes)),
        });
        response.extensions_mut().insert(held);
        Ok(response)
    }

    fn keep(&self, session: &Session, token: &Bytes, mut unreturned: Unreturned) {
        unreturned.0.retain(|(_, read)| !read.offsets.is_empty());
        let bytes = unreturned.bytes() + token.len();
        if !unreturned.0.is_empty()
            && let Some(memory) = session.records().take_spare_memory(bytes)
        {
            let rest = Rest {
                unreturned,
                kept_at: Instant::now(),
                _memory: memory,
            };
            self.rests.lock().insert(token.clone(), rest);
        }
    }

    /// Frees the rests of consumers that are slow or gone. Never returns.
    pub(crate) async fn expire_rests(&self) {
        loop {
            sleep(EXPIRY_INTERVAL).await;
            let is_recent = |rest: &Rest| rest.kept_at.elapsed() < EXPIRY_INTERVAL;
            self.rests.lock().retain(|_, rest| is_recent(rest));
        }
    }
}

impl Unreturned {
    fn bytes(&self) -> usize {
        self.0.iter().map(|(_, read)| read.batches.len()).sum()
    }

    /// Keeps the reads that begin where the leaders continue now. A deletion moves that place, and
    /// so does the original of a late request.
    fn that_continue(mut self, checks: &[(PartitionId, ReadBatches)]) -> Self {
        let starts: HashMap<_, _> = checks.iter().map(|it| (it.0, it.1.offsets.start)).collect();
        self.0
            .retain(|(partition, read)| starts.get(partition) == Some(&read.offsets.start));
        self
    }

    /// Decodes the records of a response, and moves the token past them.
    async fn take(
        &mut self,
        session: &Session,
        token: &mut ConsumerToken,
        max_bytes: usize,
        max_records: usize,
    ) -> Result<Returned, BrokerError> {
        let mut taken = Returned::default();
        while taken.bytes < max_bytes
            && taken.records.len() < max_records
            && let Some((partition, mut read)) = self.0.pop_front()
        {
            let decoding = Decoding {
                batches: read.batches.clone(),
                offsets: read.offsets.clone(),
                max_bytes: max_bytes - taken.bytes,
                max_records: max_records - taken.records.len(),
            };
            let decoded = decoding.run(session.records()).await?;
            let next = Cursor::with_baseline(decoded.next, read.baseline);
            token.advance(partition, next);
            taken.bytes += decoded.bytes;
            let stored = stored_records(partition, decoded.records);
            taken.records.extend(stored);
            if decoded.next < read.offsets.end {
                // The other partitions have their turn first.
                pass_over(&mut read, decoded.next);
                self.0.push_back((partition, read));
                break;
            }
        }
        Ok(taken)
    }
}

/// Removes the offsets before `next` from a read, and the batches that have no others.
fn pass_over(read: &mut ReadBatches, next: Offset) {
    read.offsets.start = next;
    while let Ok(header) = BatchHeader::parse(&read.batches)
        && header.next_offset() <= next
    {
        let len = header.total_len().min(read.batches.len());
        read.batches.advance(len);
    }
}
