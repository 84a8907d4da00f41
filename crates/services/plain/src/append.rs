//! Appends the batch of one call to one partition, on its leader.

use std::{cmp::Ordering, time::Duration};

use bytes::Bytes;
use quipu_metadata::{BrokerError, Outcome, Reason};
use quipu_model::{
    Holder, Offset, PartitionKey, ProducerId, RecordBatch, Sequence, TimestampMs,
    batch::{BatchHeader, Record, split_batches},
};
use quipu_node::{LeaderCall, Payload, PeerChannel, PeerReply};
use quipu_storage::ReadError;

use crate::{Plain, peer};

/// The first sequence of a batch that the leader stores, unless it has it.
pub(crate) const STORE: Sequence = Sequence::new(0);
/// The first sequence of a batch that the leader only looks up. No stored batch starts there.
pub(crate) const LOOK_UP: Sequence = Sequence::new(1);
/// The time by which the node that issues a token can be ahead of a leader.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);

/// Appends a batch that has its own producer epoch, and starts at [`STORE`] or [`LOOK_UP`]. This
/// node has reserved memory for it.
pub(crate) struct Append<'a> {
    pub(crate) plain: &'a Plain,
    pub(crate) batch: RecordBatch,
    /// The time of the batch's token. No attempt is older.
    pub(crate) issued_at: TimestampMs,
    pub(crate) holder: &'a Holder,
}

/// The place of a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stored {
    pub(crate) base: Offset,
    pub(crate) is_duplicate: bool,
}

impl LeaderCall for Append<'_> {
    type Reply = Stored;

    async fn perform(&self, key: PartitionKey) -> Result<Stored, BrokerError> {
        let (batch, issued_at) = (self.batch.bytes().clone(), Some(self.issued_at));
        append_here(
            self.plain,
            key,
            batch,
            issued_at,
            self.holder,
            Payload::Reserved,
        )
        .await
    }

    async fn send(&self, key: PartitionKey, channel: PeerChannel) -> PeerReply<Stored> {
        let reply = peer::send_append(
            key,
            self.batch.bytes().clone(),
            self.issued_at,
            self.holder,
            channel,
        )
        .await?;
        Ok(reply.map(|it| Stored {
            base: Offset::new(it.offset),
            is_duplicate: it.duplicate,
        }))
    }
}

/// Returns whether a leader has refused a batch, and has checked that it lacks it. Any other error
/// says nothing about an earlier attempt.
pub(crate) fn is_refusal(error: &BrokerError) -> bool {
    error.outcome == Outcome::Definite
        && matches!(
            error.reason,
            Reason::InvalidBatch
                | Reason::InvalidTimestamp
                | Reason::BatchTooLarge
                | Reason::QueueFull
                | Reason::DiskFull
                | Reason::ProducerFenced
        )
}

/// Appends a batch to a partition that this node leads. The partition recognizes a repetition only
/// by its numbers, so this function compares the records.
pub(crate) async fn append_here(
    plain: &Plain,
    key: PartitionKey,
    batch: Bytes,
    issued_at: Option<TimestampMs>,
    holder: &Holder,
    payload: fn(Bytes) -> Payload,
) -> Result<Stored, BrokerError> {
    let (appender, admission) = (&plain.appender, &*plain.admission);
    let header = BatchHeader::parse(&batch)?;
    if let Some(issued_at) = issued_at {
        check_remembered(plain, key, header.producer_id, issued_at)?;
    }
    let found = appender.node.find_by_id(key)?;
    let (topic, newcomers) = (&found.topic.topic.name, &appender.node.newcomers);
    newcomers.admit(topic, &found.running.partition, &header, holder)?;
    let appended = match header.base_sequence == LOOK_UP {
        true => {
            let message = format!("partition {key} does not have the batch");
            Err(BrokerError::new(Reason::InvalidBatch, message))
        }
        false => {
            appender
                .append_to(key, payload(batch.clone()), admission)
                .await
        }
    };
    let base = match appended {
        Ok(appended) if !appended.duplicate => {
            return Ok(Stored {
                base: appended.base_offset.unwrap_or_default(),
                is_duplicate: false,
            });
        }
        Ok(appended) => appended.base_offset.unwrap_or_default(),
        // A leader checks its limits before it looks for an earlier attempt.
        Err(error) if is_refusal(&error) => look_up(plain, key, &header).await?.ok_or(error)?,
        Err(error) => {
            return Err(match error.reason {
                // The epoch has a shorter or a longer batch.
                Reason::EarlierBatchMissing
                | Reason::OutOfOrderSequence
                | Reason::DuplicateSequence => used_token_error(key),
                _ => error,
            });
        }
    };
    let is_same = is_stored_at(plain, key, base, batch).await;
    match is_same.map_err(indefinite)? {
        true => Ok(Stored {
            base,
            is_duplicate: true,
        }),
        false => Err(used_token_error(key)),
    }
}

/// Refuses a token if the partition may have stored its batch, and has forgotten its producer.
fn check_remembered(
    plain: &Plain,
    key: PartitionKey,
    producer: ProducerId,
    issued_at: TimestampMs,
) -> Result<(), BrokerError> {
    let found = plain.node.find_by_id(key)?;
    let topic = &found.topic.topic;
    // A new token must pass, however short the expiry is.
    let skew = MAX_CLOCK_SKEW.min(Duration::from_millis(topic.config.producer_expiry_ms / 2));
    let forgotten = found.running.partition.may_have_forgotten(producer);
    if forgotten.is_some_and(|until| issued_at <= until.plus(skew)) {
        let message = format!(
            "partition {} of {} has forgotten the producers that are as old as this token, so it cannot recognize a repetition: open a new producer",
            key.partition, topic.name
        );
        return Err(BrokerError::indefinite(Reason::ProducerFenced, message));
    }
    Ok(())
}

pub(crate) fn indefinite(error: BrokerError) -> BrokerError {
    BrokerError {
        outcome: Outcome::Indefinite,
        ..error
    }
}

/// Returns the offset of the committed batch that has the epoch and the length of this one.
async fn look_up(
    plain: &Plain,
    key: PartitionKey,
    header: &BatchHeader,
) -> Result<Option<Offset>, BrokerError> {
    let found = plain.node.find_by_id(key)?;
    let partition = &found.running.partition;
    // A deposed leader can lack the batch.
    let end = plain.node.confirmed_end(partition).await?;
    let mut producers = partition.producers().into_iter();
    let Some((_, known)) = producers.find(|it| it.0 == header.producer_id) else {
        return Ok(None);
    };
    let stored = match (
        known.epoch.cmp(&header.producer_epoch),
        known.batches.first(),
    ) {
        (Ordering::Less, _) | (_, None) => return Ok(None),
        // The partition remembers only the newest epoch.
        (Ordering::Greater, _) => return Err(indefinite(used_token_error(key))),
        (Ordering::Equal, Some(stored)) => stored,
    };
    // The records of a closed topic can be deleted with it.
    if stored.base_offset >= end || found.topic.topic.closed_by().is_some() {
        return Err(indefinite(not_yet_error(key)));
    }
    match stored.last.plus(1) == STORE.plus(header.record_count) {
        true => Ok(Some(stored.base_offset)),
        false => Err(used_token_error(key)),
    }
}

fn not_yet_error(key: PartitionKey) -> BrokerError {
    let message = format!("partition {key} cannot return the batch yet: retry shortly");
    BrokerError::new(Reason::NotLeader, message)
}

fn used_token_error(key: PartitionKey) -> BrokerError {
    let message = format!(
        "partition {key} has other records from this producer token or a later one: open a new producer, and pass the token of each response to the next call"
    );
    BrokerError::new(Reason::ProducerFenced, message)
}

/// Compares a batch with the records from `base` on that retention and compaction have left.
/// Timestamps do not count, because each attempt can have its own.
async fn is_stored_at(
    plain: &Plain,
    key: PartitionKey,
    base: Offset,
    batch: Bytes,
) -> Result<bool, BrokerError> {
    let partition = plain.node.find_by_id(key)?.running.partition;
    if *partition.high_watermark().borrow() <= base {
        return Err(not_yet_error(key));
    }
    let read = match partition.read(base, 1).await {
        Err(ReadError::OutOfRange { .. }) => return Ok(true),
        read => read?,
    };
    let Some(stored) = split_batches(read.bytes).next().transpose()? else {
        return Ok(true);
    };
    let sent_bytes = batch.len();
    let sent = RecordBatch::from_bytes(batch)?.records()?;
    let sent = sent.collect::<Result<Vec<Record>, _>>()?;
    if stored.header().base_offset >= base.plus(sent.len() as u64) {
        return Ok(true);
    }
    for stored in stored.into_pieces(sent_bytes) {
        let stored = stored?;
        let index = stored.offset.get().checked_sub(base.get());
        if let Some(sent) = index.and_then(|it| sent.get(it as usize))
            && (&sent.key, &sent.value, &sent.headers)
                != (&stored.key, &stored.value, &stored.headers)
        {
            return Ok(false);
        }
    }
    Ok(true)
}
