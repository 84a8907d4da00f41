//! The records of `__transaction_state`, as defined in `quipu/internal/v1/transactions.proto`.

use std::{collections::BTreeSet, time::Duration};

use prost::Message;
use quipu_model::{
    Decision, PartitionId, PartitionKey, ProducerEpoch, ProducerId, ProducerIdentity, TimestampMs,
    TopicId, TransactionNumber, TransactionalId, batch::Marker,
};

use super::entry::{Bump, Entry, Phase};
use crate::{
    DecodeError, StoredRecord,
    proto::{StoredBump, StoredParticipants, StoredProducer, TransactionValue},
};

/// The complete state of a transactional id, or its deletion.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TransactionRecord {
    pub(super) id: TransactionalId,
    pub(super) entry: Option<Entry>,
}

impl TransactionRecord {
    pub(super) fn new(id: &TransactionalId, entry: Option<&Entry>) -> Self {
        Self {
            id: id.clone(),
            entry: entry.cloned(),
        }
    }
}

impl StoredRecord for TransactionRecord {
    fn encode(&self) -> (Vec<u8>, Option<Vec<u8>>) {
        (
            self.id.as_str().into(),
            self.entry.as_ref().map(encode_entry),
        )
    }

    fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Option<Self>, DecodeError> {
        let key = key.ok_or(DecodeError::MissingKey)?;
        if key.is_empty() {
            return Ok(None);
        }
        let id = str::from_utf8(key)
            .ok()
            .and_then(|id| TransactionalId::new(id).ok());
        Ok(Some(Self {
            id: id.ok_or(DecodeError::InvalidField("the transactional id"))?,
            entry: value.map(decode_entry).transpose()?,
        }))
    }
}

fn encode_entry(entry: &Entry) -> Vec<u8> {
    let stored = |producer: ProducerIdentity| StoredProducer {
        id: producer.id.get(),
        epoch: producer.epoch.get().into(),
    };
    let keys: Vec<_> = entry.participants.iter().collect();
    let participants = keys
        .chunk_by(|a, b| a.topic == b.topic)
        .map(|keys| StoredParticipants {
            topic_id: keys[0].topic.as_bytes().to_vec().into(),
            partitions: keys.iter().map(|key| key.partition.get()).collect(),
        });
    let bump = match entry.previous {
        None | Some((_, Bump::Requested)) => StoredBump::Requested,
        Some((_, Bump::Ended)) => StoredBump::Ended,
        Some((_, Bump::Forced)) => StoredBump::Forced,
    };
    let value = TransactionValue {
        producer: Some(stored(entry.producer)),
        previous: entry.previous.map(|(previous, _)| stored(previous)),
        bump: bump.into(),
        timeout_ms: entry.timeout.as_millis() as u32,
        number: entry.number.get(),
        commit: entry
            .decision()
            .map(|decision| decision == Decision::Commit),
        participants: participants.collect(),
        marker_producer: match entry.phase {
            Phase::Ending(marker) => Some(stored(marker.producer)),
            Phase::Idle(_) | Phase::Ongoing => None,
        },
        since_ms: entry.since.get(),
    };
    value.encode_to_vec()
}

fn decode_entry(bytes: &[u8]) -> Result<Entry, DecodeError> {
    let value = TransactionValue::decode(bytes)?;
    let mut participants = BTreeSet::new();
    for stored in &value.participants {
        let topic = stored.topic_id[..]
            .try_into()
            .map(TopicId::from_bytes)
            .map_err(|_| DecodeError::InvalidField("a topic id"))?;
        let partitions = stored.partitions.iter().copied().map(PartitionId::new);
        participants.extend(partitions.map(|partition| PartitionKey { topic, partition }));
    }
    let number = TransactionNumber::new(value.number);
    let decision = value.commit.map(|commit| match commit {
        true => Decision::Commit,
        false => Decision::Abort,
    });
    let bump = match value.bump() {
        StoredBump::Requested => Bump::Requested,
        StoredBump::Ended => Bump::Ended,
        StoredBump::Forced => Bump::Forced,
    };
    Ok(Entry {
        producer: decode_producer(value.producer)?,
        previous: match value.previous {
            None => None,
            previous => Some((decode_producer(previous)?, bump)),
        },
        timeout: Duration::from_millis(value.timeout_ms.into()),
        number,
        phase: match decision {
            _ if participants.is_empty() => Phase::Idle(decision),
            None => Phase::Ongoing,
            Some(decision) => Phase::Ending(Marker {
                producer: decode_producer(value.marker_producer)?,
                number,
                decision,
            }),
        },
        participants,
        since: TimestampMs::new(value.since_ms),
    })
}

fn decode_producer(stored: Option<StoredProducer>) -> Result<ProducerIdentity, DecodeError> {
    let stored = stored.ok_or(DecodeError::InvalidField("a producer"))?;
    let epoch = i16::try_from(stored.epoch).map_err(|_| DecodeError::InvalidField("an epoch"))?;
    Ok(ProducerIdentity {
        id: ProducerId::new(stored.id),
        epoch: ProducerEpoch::new(epoch),
    })
}
