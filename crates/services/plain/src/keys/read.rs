//! Reads the records of a key up to an end that a quorum has confirmed.

use std::{ops::Range, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use quipu_metadata::BrokerError;
use quipu_model::{
    Offset, PartitionId, PartitionKey,
    batch::{Record, RecordHeader},
};
use quipu_node::{Fetch, LeaderCall, PeerChannel, PeerReply, Records as _};
use quipu_proto::{
    peer::v1::{ReadKey, RecordsReply, records_call::Operation},
    v1,
};
use quipu_storage::Direction;
use tokio::time::Instant;

use super::{
    ATTEMPT_TIMEOUT, KeyAnswer, SEARCH_TIMEOUT, TopicKey,
    search::{KeyLog, Step},
};
use crate::{Plain, find_topic, peer, until_stop};

/// After this time, a page ends with the records that it has.
const PAGE_TIME: Duration = Duration::from_secs(1);

/// The records of a key that a read returns.
#[derive(Clone, Copy, Debug)]
pub enum KeyRange {
    /// All from this offset on. The read fails if some can have been deleted.
    From(Offset),
    /// Those from this offset on that the partition retains.
    Retained(Offset),
    Last,
}

/// A read of a key.
#[derive(Clone, Copy, Debug)]
pub struct KeyRead {
    pub range: KeyRange,
    /// The first record is returned whatever its size.
    pub max_bytes: usize,
    /// The partition to search, if not that of the key.
    pub partition: Option<PartitionId>,
}

/// The result of a read.
#[derive(Clone, Debug, Default)]
pub struct KeyRecords {
    pub records: Vec<v1::StoredRecord>,
    /// The approximate size of the records.
    pub bytes: usize,
    /// The key has no later record before this offset.
    pub next_offset: Offset,
    /// Whether `next_offset` is before the end of the partition.
    pub has_more: bool,
}

impl KeyRecords {
    fn push(&mut self, partition: PartitionKey, record: Record) {
        let header = |it: RecordHeader| v1::Header {
            key: String::from_utf8_lossy(&it.key).into_owned(),
            value: it.value,
        };
        self.bytes += record.size();
        self.records.push(v1::StoredRecord {
            partition: partition.partition.get(),
            offset: record.offset.get(),
            key: record.key,
            value: record.value,
            headers: record.headers.into_iter().map(header).collect(),
            timestamp_ms: Some(record.timestamp.get()).filter(|it| *it >= 0),
        });
    }
}

struct Read<'a> {
    plain: &'a Plain,
    key: Bytes,
    request: KeyRead,
}

impl Read<'_> {
    async fn read_here(&self, at: PartitionKey) -> Result<KeyRecords, BrokerError> {
        let node = &self.plain.node;
        let found = match self.request.partition {
            Some(_) => node.find_by_id(at)?,
            None => self.plain.replica_of(at, &self.key)?,
        };
        let partition = &found.running.partition;
        let end = node.confirmed_end(partition).await?;
        let log = KeyLog {
            node,
            partition,
            key: &self.key,
            deadline: Instant::now() + SEARCH_TIMEOUT,
        };
        let read = match self.request.range {
            KeyRange::Last => read_last(log, end).await?,
            KeyRange::From(from) | KeyRange::Retained(from) if from > end => {
                return Err(log.beyond_end_error(from, end));
            }
            KeyRange::Retained(from) => {
                let from = from.max(partition.start_offset());
                self.read_page(log, from..end).await?
            }
            KeyRange::From(from) => {
                log.check_retained(from)?;
                let read = self.read_page(log, from..end).await?;
                // A reader at offset 0 has no record that a tombstone could delete.
                if read.records.is_empty() && !read.has_more && from > Offset::ZERO {
                    log.check_tombstones(from).await?;
                }
                read
            }
        };
        // A record after the end can have replaced those before it.
        match partition.is_compacted_past(end) {
            true => Err(log.overtaken_error()),
            false => Ok(read),
        }
    }

    async fn read_page(
        &self,
        log: KeyLog<'_>,
        offsets: Range<Offset>,
    ) -> Result<KeyRecords, BrokerError> {
        let max_bytes = self.request.max_bytes.min(Fetch::MAX_BYTES);
        let mut search = log.search(offsets.clone(), Direction::Forward, max_bytes);
        let (mut read, until) = (KeyRecords::default(), Instant::now() + PAGE_TIME);
        read.next_offset = 'page: loop {
            match search.step().await? {
                Step::Done => break offsets.end,
                Step::Unfinished(rest) if Instant::now() >= until => break rest.start,
                Step::Unfinished(_) => {}
                Step::Found(found) => {
                    for record in found.records {
                        let is_full =
                            read.bytes + record.size() > max_bytes || Instant::now() >= until;
                        if is_full && !read.records.is_empty() {
                            break 'page record.offset;
                        }
                        read.push(log.partition.key(), record);
                    }
                }
            }
        };
        read.has_more = read.next_offset < offsets.end;
        Ok(read)
    }
}

async fn read_last(log: KeyLog<'_>, end: Offset) -> Result<KeyRecords, BrokerError> {
    let mut read = KeyRecords {
        next_offset: end,
        ..KeyRecords::default()
    };
    if let Some(found) = log.find(Offset::ZERO..end, Direction::Backward).await?
        && let Some(record) = found.records.into_iter().next()
    {
        read.push(log.partition.key(), record);
    }
    Ok(read)
}

impl LeaderCall for Read<'_> {
    type Reply = KeyAnswer<KeyRecords>;
    const ATTEMPT_TIMEOUT: Duration = ATTEMPT_TIMEOUT;

    async fn perform(&self, partition: PartitionKey) -> Result<Self::Reply, BrokerError> {
        Ok(KeyAnswer {
            partition,
            is_forwarded: false,
            result: until_stop(&self.plain.node, self.read_here(partition)).await?,
        })
    }

    async fn send(&self, partition: PartitionKey, channel: PeerChannel) -> PeerReply<Self::Reply> {
        let range = self.request.range;
        let read = ReadKey {
            key: self.key.clone(),
            from_offset: match range {
                KeyRange::From(from) | KeyRange::Retained(from) => Some(from.get()),
                KeyRange::Last => None,
            },
            skip_deleted: matches!(range, KeyRange::Retained(_)),
            max_bytes: self.request.max_bytes.min(Fetch::MAX_BYTES) as u32,
            is_chosen_partition: self.request.partition.is_some(),
        };
        let reply = peer::send(partition, Operation::ReadKey(read), channel).await?;
        Ok(reply.map(|it| KeyAnswer {
            partition,
            is_forwarded: true,
            result: KeyRecords {
                records: it.records,
                bytes: it.record_bytes as usize,
                next_offset: Offset::new(it.next_offset),
                has_more: it.has_more,
            },
        }))
    }
}

pub(crate) async fn read_for_peer(
    plain: &Plain,
    partition: PartitionKey,
    read: ReadKey,
) -> Result<RecordsReply, BrokerError> {
    let request = KeyRead {
        range: match read.from_offset.map(Offset::new) {
            Some(from) if read.skip_deleted => KeyRange::Retained(from),
            Some(from) => KeyRange::From(from),
            None => KeyRange::Last,
        },
        max_bytes: read.max_bytes as usize,
        partition: read.is_chosen_partition.then_some(partition.partition),
    };
    let call = Read {
        plain,
        key: read.key,
        request,
    };
    let read = call.perform(partition).await?.result;
    Ok(RecordsReply {
        records: read.records,
        record_bytes: read.bytes as u64,
        next_offset: read.next_offset.get(),
        has_more: read.has_more,
        ..RecordsReply::default()
    })
}

impl Plain {
    /// Reads records of a key. It sees all that were acknowledged before the call, and waits for
    /// the open transactions that have written the key.
    ///
    /// # Errors
    /// Returns an error if the key has moved, if its partition has no leader, or if deletions hide
    /// a part of [`KeyRange::From`].
    pub fn read_key<'a>(
        &'a self,
        key: TopicKey<'a>,
        request: KeyRead,
    ) -> BoxFuture<'a, Result<KeyAnswer<KeyRecords>, BrokerError>> {
        Box::pin(async move {
            let partition = match request.partition {
                Some(it) => find_topic(&self.node, key.topic, key.topic_id, Some(it))
                    .await?
                    .key(it),
                None => self.home_of(&key).await?.partition,
            };
            let call = |_| Read {
                plain: self,
                key: key.key.clone(),
                request,
            };
            Ok(self.on_key_leader(partition, call).await?.reply)
        })
    }
}
