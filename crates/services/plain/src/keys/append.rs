//! Appends records of a key as one batch, unless the key has a record from an offset on.
//!
//! If an earlier attempt has succeeded, its batch is the first one of the key from that offset on.
//! So the search for a conflict also finds a repetition, and the batch needs no producer.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use quipu_metadata::{BrokerError, Outcome, Reason};
use quipu_model::{
    Offset, PartitionKey, RecordBatch,
    batch::{BatchBuilder, BatchHeader, Compression, Record},
    headers::{self, APPEND_ID},
};
use quipu_node::{LeaderCall, Payload, PeerChannel, PeerReply, Records as _};
use quipu_proto::peer::v1::{AppendToKey, KeyConflict, RecordsReply, records_call::Operation};
use quipu_storage::Direction;
use tokio::time::Instant;

use super::{
    ATTEMPT_TIMEOUT, Attempted, KeyAnswer, SEARCH_TIMEOUT, TopicKey,
    search::{Found, KeyLog, unpack},
};
use crate::{
    Plain,
    append::{Stored, indefinite},
    peer,
    producer::{check_size, reserve},
    until_stop,
};

const MAX_ID_BYTES: usize = 128;

/// What an append requires of its key.
#[derive(Clone, Copy, Debug)]
pub enum Condition {
    /// The key has had no record at this offset or after it.
    UnchangedSince(Offset),
    /// The partition retains no record of the key.
    NoRecord,
}

/// A conditional append.
#[derive(Clone, Debug)]
pub struct KeyAppend {
    /// At least one. They get the key of the call.
    pub records: Vec<Record>,
    pub condition: Condition,
    /// All attempts of the call have the same id.
    pub id: String,
    /// Whether the client knows that no earlier attempt has taken effect.
    pub is_first_attempt: bool,
}

/// The place of the records.
#[derive(Clone, Copy, Debug)]
pub struct KeyAppended {
    pub offset: Offset,
    pub next_offset: Offset,
    /// Whether an earlier attempt had stored them.
    pub is_duplicate: bool,
}

/// The decision of a leader. It rests on committed records, so it holds for all attempts.
#[derive(Clone, Copy, Debug)]
enum Verdict {
    Stored(Stored),
    Conflict(KeyConflict),
}

struct Append<'a> {
    plain: &'a Plain,
    request: AppendToKey,
    /// Says whether this node has reserved memory for the batch.
    payload: fn(Bytes) -> Payload,
}

impl Append<'_> {
    async fn append_here(&self, at: PartitionKey) -> Result<Verdict, BrokerError> {
        let Plain { node, appender, .. } = self.plain;
        let (key, batch) = (&self.request.key, &self.request.batch);
        let found = self.plain.replica_of(at, key)?;
        let log = KeyLog {
            node,
            partition: &found.running.partition,
            key,
            deadline: Instant::now() + SEARCH_TIMEOUT,
        };
        let mut from = self.since().unwrap_or_default();
        loop {
            let watch = log.partition.watch_key(key, log.deadline).await;
            let watch = watch.map_err(|error| node.append_error(at, error))?;
            let end = watch.end();
            if from > end {
                // A deposed leader lacks the newest offsets.
                match node.confirmed_end(log.partition).await? {
                    end if from > end => return Err(log.beyond_end_error(from, end)),
                    _ => continue,
                }
            }
            let searching = log.find(from..end, Direction::Forward);
            if let Some(first) = until_stop(node, searching).await? {
                let is_closed = found.topic.topic.closed_by().is_some();
                return Box::pin(self.judge(log, &first, is_closed)).await;
            }
            self.check_deletions(log).await?;
            let (payload, admission) = ((self.payload)(batch.clone()), &*self.plain.admission);
            match appender.append_watched(watch, at, payload, admission).await {
                // The other batch can still be lost or aborted.
                Err(error) if error.reason == Reason::KeyConflict => from = end,
                appended => {
                    return Ok(Verdict::Stored(Stored {
                        base: appended?.base_offset.unwrap_or_default(),
                        is_duplicate: false,
                    }));
                }
            }
            if Instant::now() >= log.deadline {
                return Err(log.overtaken_error());
            }
        }
    }

    fn since(&self) -> Option<Offset> {
        self.request.unchanged_since.map(Offset::new)
    }

    /// For a key without records: fails if deleted ones can contradict the condition, or can be
    /// those of an earlier attempt.
    async fn check_deletions(&self, log: KeyLog<'_>) -> Result<(), BrokerError> {
        let check = async |since| {
            log.check_retained(since)?;
            log.check_tombstones(since).await
        };
        match self.since() {
            Some(since) => check(since).await,
            None if self.request.is_repeated => check(Offset::ZERO).await.map_err(|error| {
                let message = format!(
                    "deletions in partition {} hide whether an earlier attempt of this append was stored: read the key, and append on the condition that it is unchanged since the next offset of that read",
                    log.partition.key()
                );
                BrokerError { message, ..error }
            }),
            None => Ok(()),
        }
    }

    /// Decides by the first record that contradicts the condition.
    async fn judge(
        &self,
        log: KeyLog<'_>,
        first: &Found,
        is_closed: bool,
    ) -> Result<Verdict, BrokerError> {
        if self.has_stored(log, first).await? {
            // The records of a closed topic can be deleted with it.
            if is_closed {
                return Err(indefinite(log.overtaken_error()));
            }
            return Ok(Verdict::Stored(Stored {
                base: first.batch.header().base_offset,
                is_duplicate: true,
            }));
        }
        let since = self.since().unwrap_or_default();
        let can_have_lost =
            log.partition.is_compacted_past(first.offset) || log.check_retained(since).is_err();
        Ok(Verdict::Conflict(KeyConflict {
            offset: first.offset.get(),
            hides_earlier_attempt: first.offset > since && can_have_lost,
        }))
    }

    /// Returns whether an earlier attempt has stored the batch of a found record.
    async fn has_stored(&self, log: KeyLog<'_>, found: &Found) -> Result<bool, BrokerError> {
        let sent = RecordBatch::from_bytes(self.request.batch.clone())?;
        if found.batch.header().last_offset_delta != sent.header().last_offset_delta {
            return Ok(false);
        }
        let stored = log.stored_batch(found).await?;
        match unpack(&stored, move |it| equal_offsets(&sent, it)).await? {
            None => Ok(false),
            Some(equal) if !equal.contains(&found.offset) => Err(log.overtaken_error()),
            // The last record has the id.
            Some(equal) => Ok(equal.last() == Some(&stored.header().last_offset())),
        }
    }
}

/// Returns the offsets of the records that compaction has left of a stored batch, if they are
/// those of the sent one. Timestamps do not count, because each attempt can have its own.
fn equal_offsets(
    sent: &RecordBatch,
    stored: RecordBatch,
) -> Result<Option<Vec<Offset>>, BrokerError> {
    let records = sent.records()?.collect::<Result<Vec<Record>, _>>()?;
    let (base, mut offsets) = (stored.header().base_offset, Vec::new());
    for record in stored.into_pieces(sent.bytes().len()) {
        let record = record?;
        let is_equal = |it: &Record| {
            (&it.key, &it.value, &it.headers) == (&record.key, &record.value, &record.headers)
        };
        let index = record.offset.since(base) as usize;
        if !records.get(index).is_some_and(is_equal) {
            return Ok(None);
        }
        offsets.push(record.offset);
    }
    Ok(Some(offsets))
}

impl LeaderCall for Append<'_> {
    type Reply = KeyAnswer<Verdict>;
    const ATTEMPT_TIMEOUT: Duration = ATTEMPT_TIMEOUT;

    async fn perform(&self, partition: PartitionKey) -> Result<Self::Reply, BrokerError> {
        Ok(KeyAnswer {
            partition,
            is_forwarded: false,
            result: self.append_here(partition).await?,
        })
    }

    /// A leader that does not know the operation refuses it.
    async fn send(&self, partition: PartitionKey, channel: PeerChannel) -> PeerReply<Self::Reply> {
        let operation = Operation::AppendToKey(self.request.clone());
        let reply = peer::send(partition, operation, channel).await?;
        Ok(reply.map(|it| KeyAnswer {
            partition,
            is_forwarded: true,
            result: match it.conflict {
                Some(conflict) => Verdict::Conflict(conflict),
                None => Verdict::Stored(Stored {
                    base: Offset::new(it.offset),
                    is_duplicate: it.duplicate,
                }),
            },
        }))
    }
}

pub(crate) async fn append_for_peer(
    plain: &Plain,
    partition: PartitionKey,
    request: AppendToKey,
) -> Result<RecordsReply, BrokerError> {
    let call = Append {
        plain,
        request,
        payload: Payload::Encoded,
    };
    let mut reply = RecordsReply::default();
    match call.append_here(partition).await? {
        Verdict::Stored(it) => (reply.offset, reply.duplicate) = (it.base.get(), it.is_duplicate),
        Verdict::Conflict(conflict) => reply.conflict = Some(conflict),
    }
    Ok(reply)
}

impl KeyAppend {
    /// Gives an error the outcome of all attempts of the client.
    pub fn outcome_of(is_first_attempt: bool, error: BrokerError) -> BrokerError {
        match is_first_attempt {
            true => error,
            false => indefinite(error),
        }
    }

    /// Gives the records their key, and the last one the id. Compaction keeps it the longest.
    fn label(&mut self, key: &Bytes) -> Result<(), BrokerError> {
        let invalid = |message: String| Err(BrokerError::new(Reason::InvalidRequest, message));
        if !(1..=MAX_ID_BYTES).contains(&self.id.len()) {
            return invalid(format!(
                "the id of the append has {} bytes: pass 1 to {MAX_ID_BYTES} that no other append has, such as a UUID",
                self.id.len()
            ));
        }
        for (index, record) in self.records.iter_mut().enumerate() {
            if record.key.replace(key.clone()).is_some_and(|it| it != *key) {
                return invalid(format!(
                    "record {index} has another key than the append: omit the keys of the records"
                ));
            }
            record.headers.retain(|it| it.key != APPEND_ID);
        }
        if let Some(last) = self.records.last_mut() {
            last.headers.push(headers::new(APPEND_ID, self.id.clone()));
        }
        Ok(())
    }
}

impl Plain {
    /// Stores all records of a key if the condition holds, and otherwise none. A repetition returns
    /// the first result.
    ///
    /// # Errors
    /// Returns [`Reason::KeyConflict`] if the key has another committed record. Also returns an
    /// error if the key has moved, if deletions hide the answer, or if the records are refused.
    pub fn append_to_key<'a>(
        &'a self,
        key: TopicKey<'a>,
        append: KeyAppend,
    ) -> BoxFuture<'a, Result<KeyAnswer<KeyAppended>, BrokerError>> {
        Box::pin(async move {
            let (count, is_first) = (append.records.len() as u64, append.is_first_attempt);
            let attempted = self.ask_leader(&key, append).await;
            let Attempted { reply, earlier } =
                attempted.map_err(|error| KeyAppend::outcome_of(is_first, error))?;
            match reply.result {
                Verdict::Stored(stored) => Ok(KeyAnswer {
                    partition: reply.partition,
                    is_forwarded: reply.is_forwarded,
                    result: KeyAppended {
                        offset: stored.base,
                        next_offset: stored.base.plus(count),
                        is_duplicate: stored.is_duplicate,
                    },
                }),
                Verdict::Conflict(conflict) => {
                    let is_repeated = !is_first || earlier == Outcome::Indefinite;
                    Err(conflict_error(key.topic, conflict, is_repeated))
                }
            }
        })
    }

    async fn ask_leader(
        &self,
        key: &TopicKey<'_>,
        mut append: KeyAppend,
    ) -> Result<Attempted<KeyAnswer<Verdict>>, BrokerError> {
        append.label(&key.key)?;
        let bytes = append.records.size();
        let _memory = reserve(&self.appender.produce_memory, bytes)?;
        let home = self.home_of(key).await?;
        check_size(&home.topic, home.partition.partition, &append.records)?;
        let mut batch = BatchBuilder::with_capacity(Compression::None, BatchHeader::LEN + bytes);
        std::mem::take(&mut append.records).append_to(&mut batch, self.node.now());
        let request = AppendToKey {
            key: key.key.clone(),
            batch: batch.build()?.into_bytes(),
            unchanged_since: match append.condition {
                Condition::UnchangedSince(offset) => Some(offset.get()),
                Condition::NoRecord => None,
            },
            is_repeated: !append.is_first_attempt,
        };
        let call = |earlier| Append {
            plain: self,
            request: AppendToKey {
                is_repeated: request.is_repeated || earlier == Outcome::Indefinite,
                ..request.clone()
            },
            payload: Payload::Reserved,
        };
        self.on_key_leader(home.partition, call).await
    }
}

fn conflict_error(topic: &str, conflict: KeyConflict, is_repeated: bool) -> BrokerError {
    let offset = Offset::new(conflict.offset);
    let fact = format!("the key has a record at offset {offset} in topic {topic}");
    let error = match is_repeated && conflict.hides_earlier_attempt {
        false => BrokerError::new(
            Reason::KeyConflict,
            format!("{fact}, so nothing was appended: read the key, and decide again"),
        ),
        true => BrokerError::indefinite(
            Reason::KeyConflict,
            format!(
                "{fact}, and deletions hide whether an earlier attempt was stored before it: read the key, and repeat the command only if its records do not show it"
            ),
        ),
    };
    BrokerError {
        conflict: Some(offset),
        ..error
    }
}
