//! Appends the batch of one call to one partition, on its leader.

use bytes::Bytes;
use quipu_metadata::{BrokerError, Outcome, Reason};
use quipu_model::{
    Offset, PartitionKey, RecordBatch,
    batch::{Record, split_batches},
};
use quipu_node::{LeaderCall, Payload, PeerChannel, PeerReply};
use quipu_proto::peer::v1::records_call::Operation;
use quipu_storage::ReadError;

use super::peer;
use crate::api::Services;

/// Appends a batch that has its own producer epoch, and starts at sequence 0. This node has
/// reserved memory for it.
pub(super) struct Append<'a>(pub(super) &'a Services, pub(super) RecordBatch);

/// The place of a batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stored {
    pub(super) base: Offset,
    pub(super) is_duplicate: bool,
}

impl LeaderCall for Append<'_> {
    type Reply = Stored;

    async fn perform(&self, key: PartitionKey) -> Result<Stored, BrokerError> {
        append_here(self.0, key, self.1.bytes().clone(), Payload::Reserved).await
    }

    async fn send(&self, key: PartitionKey, channel: PeerChannel) -> PeerReply<Stored> {
        let reply = peer::send(key, Operation::Append(self.1.bytes().clone()), channel).await?;
        Ok(reply.map(|it| Stored {
            base: Offset::new(it.offset),
            is_duplicate: it.duplicate,
        }))
    }
}

/// Appends a batch to a partition that this node leads. The partition recognizes a repetition only
/// by its numbers, so this function compares the records.
pub(super) async fn append_here(
    services: &Services,
    key: PartitionKey,
    batch: Bytes,
    payload: fn(Bytes) -> Payload,
) -> Result<Stored, BrokerError> {
    let (appender, queues) = (&services.appender, &*services.queues);
    let appending = appender.append_to(key, payload(batch.clone()), queues);
    let appended = appending.await.map_err(|error| match error.reason {
        // The epoch has a shorter or a longer batch, or a later epoch has begun.
        Reason::EarlierBatchMissing
        | Reason::OutOfOrderSequence
        | Reason::DuplicateSequence
        | Reason::ProducerFenced => used_token_error(key),
        _ => error,
    })?;
    let base = appended.base_offset.unwrap_or_default();
    if appended.duplicate {
        let is_same = is_stored_at(services, key, base, batch).await;
        let is_same = is_same.map_err(|error| BrokerError {
            outcome: Outcome::Indefinite,
            ..error
        })?;
        if !is_same {
            return Err(used_token_error(key));
        }
    }
    Ok(Stored {
        base,
        is_duplicate: appended.duplicate,
    })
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
    services: &Services,
    key: PartitionKey,
    base: Offset,
    batch: Bytes,
) -> Result<bool, BrokerError> {
    let partition = services.node.find_by_id(key)?.running.partition;
    if *partition.high_watermark().borrow() <= base {
        let message = format!("partition {key} cannot return the batch yet: retry shortly");
        return Err(BrokerError::new(Reason::NotLeader, message));
    }
    let read = match partition.read(base, 1).await {
        Err(ReadError::OutOfRange { .. }) => return Ok(true),
        read => read?,
    };
    let Some(stored) = split_batches(read.bytes).next().transpose()? else {
        return Ok(true);
    };
    let sent = RecordBatch::from_bytes(batch)?.records()?;
    let sent = sent.collect::<Result<Vec<Record>, _>>()?;
    if stored.header().base_offset >= base.plus(sent.len() as u64) {
        return Ok(true);
    }
    for stored in stored.records()? {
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
