//! Spreads the records of a call over the partitions, in the same way at each attempt.
//!
//! Each call is one epoch of an idempotent producer, with at most one batch in each partition. So a
//! token needs no sequence for each partition, and a call that failed leaves no gap.

use std::{collections::BTreeMap, num::NonZeroU32, time::Duration};

use futures::future::{BoxFuture, join_all};
use quipu_metadata::{BrokerError, Reason, Topic, internal_topic_error};
use quipu_model::{
    Holder, Offset, PartitionId, ProducerEpoch, ProducerId, ProducerIdentity, TimestampMs,
    TimestampType, TopicId, TopicName,
    batch::{BatchBuilder, BatchHeader, Compression, Record},
    headers::MESSAGE_ID,
    partition_for_key,
};
use quipu_node::{MemoryBudget, MemoryPermit, Records, Sequenced};
use tokio::time::Instant;

use crate::{
    LEADER_TIMEOUT, Plain,
    append::{Append, LOOK_UP, STORE, Stored, indefinite, is_refusal},
    find_topic,
};

/// No attempt is older than its token. A partition remembers a producer for seven days, or else
/// that it has forgotten producers early. Its leader then refuses the tokens of that age.
const MAX_TOKEN_AGE: Duration = Duration::from_secs(6 * 24 * 60 * 60);
/// The ids from here on are random, and the controller's ids never get here. The answer to a
/// repetition shows whether it equals the stored batch. A client that could name the id of another
/// producer could thus test a guess about records that it may not read.
const MIN_PRODUCER_ID: i64 = 1 << 62;
const MAX_EPOCH: i16 = i16::MAX - 1;

/// All that decides where the records of one call go. It comes from the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProducerToken {
    pub topic: TopicName,
    pub topic_id: TopicId,
    /// The number of partitions when the token was issued.
    pub partitions: NonZeroU32,
    pub identity: ProducerIdentity,
    pub issued_at: TimestampMs,
}

/// The place of a record.
#[derive(Clone, Copy, Debug)]
pub struct AppendedRecord {
    pub partition: PartitionId,
    pub offset: Offset,
    /// Whether an earlier attempt had stored it.
    pub is_duplicate: bool,
}

impl ProducerToken {
    /// Returns the token that follows `previous`, or the first one of a producer.
    fn issue(topic: &Topic, previous: Option<ProducerIdentity>, now: TimestampMs) -> Self {
        let identity = match previous.filter(|it| it.epoch.get() < MAX_EPOCH) {
            Some(ProducerIdentity { id, epoch }) => ProducerIdentity {
                id,
                epoch: ProducerEpoch::new(epoch.get() + 1),
            },
            None => ProducerIdentity {
                id: ProducerId::new(rand::random_range(MIN_PRODUCER_ID..i64::MAX)),
                epoch: ProducerEpoch::new(0),
            },
        };
        Self {
            topic: topic.name.clone(),
            topic_id: topic.id,
            partitions: NonZeroU32::new(topic.assignments.len() as u32).unwrap_or(NonZeroU32::MIN),
            identity,
            issued_at: now,
        }
    }

    fn check(&self, now: TimestampMs) -> Result<(), BrokerError> {
        if self.identity.id.get() < MIN_PRODUCER_ID {
            let message = "no broker has issued this producer token: open a new producer";
            return Err(BrokerError::new(Reason::InvalidRequest, message));
        }
        if now.since(self.issued_at) > MAX_TOKEN_AGE {
            let message = format!(
                "the producer token is older than six days, so topic {} may have forgotten its records: open a new producer",
                self.topic
            );
            return Err(BrokerError::indefinite(Reason::ProducerFenced, message));
        }
        Ok(())
    }

    /// Returns the partition that the Rust client selects, if the record has a key or a message id.
    fn partition_of(&self, record: &Record) -> PartitionId {
        let message_id = || {
            let mut headers = record.headers.iter();
            headers.find(|it| it.key == MESSAGE_ID)?.value.as_deref()
        };
        let partitions = self.partitions.get();
        PartitionId::new(match record.key.as_deref().or_else(message_id) {
            Some(key) => partition_for_key(key, partitions),
            None => {
                let ProducerIdentity { id, epoch } = self.identity;
                let turn = id.get().unsigned_abs() + u64::from(epoch.get().unsigned_abs());
                (turn % u64::from(partitions)) as u32
            }
        })
    }
}

impl Plain {
    /// Returns the first token of a producer.
    ///
    /// # Errors
    /// Returns an error if the topic does not exist, or takes no records of clients.
    pub fn open_producer<'a>(
        &'a self,
        topic: &'a str,
    ) -> BoxFuture<'a, Result<ProducerToken, BrokerError>> {
        Box::pin(async move {
            let topic = find_topic(&self.node, topic, None, None).await?;
            if topic.name.is_internal() {
                return Err(internal_topic_error(&topic.name));
            }
            Ok(ProducerToken::issue(&topic, None, self.node.now()))
        })
    }

    /// Appends records. Returns the token for the next call, and the place of each record. A
    /// repetition stores only the missing records. It calls `on_accepted` when the records have
    /// passed the checks of this node.
    ///
    /// # Errors
    /// Returns an error unless all records are stored. Its outcome is indefinite if some may be,
    /// also from an earlier attempt.
    pub fn append<'a>(
        &'a self,
        token: &'a ProducerToken,
        records: Vec<Record>,
        holder: &'a Holder,
        on_accepted: &'a (dyn Fn() + Sync),
    ) -> BoxFuture<'a, Result<(ProducerToken, Vec<AppendedRecord>), BrokerError>> {
        Box::pin(async move {
            let name = token.topic.as_str();
            let (node, bytes) = (&self.node, records.size());
            let _memory = reserve(&self.appender.produce_memory, bytes).map_err(indefinite)?;
            let last = PartitionId::new(token.partitions.get() - 1);
            let topic = find_topic(node, name, Some(token.topic_id), Some(last)).await;
            let topic = topic.map_err(indefinite)?;
            token.check(node.now())?;
            let known = match self.appender.schemas.check_records(&topic, &records).await {
                Err(error) if error.reason.is_retryable() => return Err(indefinite(error)),
                known => known,
            };
            let checked = check_records(&topic, &records, node.now()).and(known);

            let mut batches = BTreeMap::<PartitionId, Vec<Record>>::new();
            let mut places = Vec::with_capacity(records.len());
            for record in records {
                let partition = token.partition_of(&record);
                let batch = batches.entry(partition).or_default();
                places.push((partition, batch.len() as u64));
                batch.push(record);
            }
            let check_sizes = |()| {
                batches
                    .iter()
                    .try_for_each(|it| check_size(&topic, *it.0, it.1))
            };
            // An earlier attempt can have passed the checks, so the leaders still get the batches.
            let refusal = checked.and_then(check_sizes).err();
            if refusal.is_none() {
                on_accepted();
            }

            let producer = Sequenced {
                id: token.identity.id,
                epoch: token.identity.epoch,
                next: if refusal.is_some() { LOOK_UP } else { STORE },
            };
            let deadline = Instant::now() + LEADER_TIMEOUT;
            let mut appends = Vec::new();
            for (partition, batch) in &batches {
                let (to, writer) = ((topic.key(*partition), producer), &self.writer);
                let call = |batch| Append {
                    plain: self,
                    batch,
                    issued_at: token.issued_at,
                    holder,
                };
                appends.push(writer.append(to, batch, call, deadline));
            }
            let stored = all_stored(join_all(appends).await, refusal)?;
            let stored: BTreeMap<_, _> = batches.into_keys().zip(stored).collect();
            let place = |(partition, index): (PartitionId, u64)| AppendedRecord {
                partition,
                offset: stored[&partition].base.plus(index),
                is_duplicate: stored[&partition].is_duplicate,
            };
            let next = ProducerToken::issue(&topic, Some(token.identity), node.now());
            Ok((next, places.into_iter().map(place).collect()))
        })
    }
}

/// Takes the memory of a call. It leaves room for a batch of its size from another node, or two
/// nodes could fill their budgets with calls that wait for each other.
pub(crate) fn reserve(budget: &MemoryBudget, bytes: usize) -> Result<MemoryPermit, BrokerError> {
    let (used, total) = (budget.used(), budget.total());
    if !budget.has_ample_room(bytes) {
        let message = format!(
            "requests in flight hold {used} of {total} bytes: retry shortly, or give the broker more --memory"
        );
        return Err(BrokerError::new(Reason::Overloaded, message));
    }
    budget.take(bytes)
}

/// Refuses a record that its leader would refuse, before other leaders store the rest of the call.
fn check_records(topic: &Topic, records: &[Record], now: TimestampMs) -> Result<(), BrokerError> {
    let (name, config) = (&topic.name, &topic.config);
    let earliest = now
        .get()
        .saturating_sub_unsigned(config.timestamp_before_max_ms);
    let latest = now
        .get()
        .saturating_add_unsigned(config.timestamp_after_max_ms);
    for (index, record) in records.iter().enumerate() {
        if config.cleanup.compact && record.key.is_none() {
            let message =
                format!("record {index} has no key, but topic {name} is compacted: give it a key");
            return Err(BrokerError::new(Reason::InvalidBatch, message));
        }
        let timestamp = record.timestamp;
        if config.timestamp_type == TimestampType::CreateTime
            && timestamp != TimestampMs::NONE
            && !(earliest..=latest).contains(&timestamp.get())
        {
            let message = format!(
                "record {index} has timestamp {timestamp}, but topic {name} accepts {earliest} to {latest} now: correct it, or change the topic's message.timestamp.before.max.ms or message.timestamp.after.max.ms"
            );
            return Err(BrokerError::new(Reason::InvalidTimestamp, message));
        }
    }
    Ok(())
}

/// Like [`check_records`], for the size of a batch.
pub(crate) fn check_size(
    topic: &Topic,
    partition: PartitionId,
    batch: &[Record],
) -> Result<(), BrokerError> {
    let max_bytes = topic.config.max_message_bytes as usize;
    // The estimate is an upper bound, so few batches are encoded twice.
    if BatchHeader::LEN + batch.iter().map(Records::size).sum::<usize>() <= max_bytes {
        return Ok(());
    }
    let mut builder = BatchBuilder::new(Compression::None);
    for record in batch {
        record.append_to(&mut builder, record.timestamp);
    }
    let (name, bytes) = (&topic.name, builder.len_bytes());
    let message = match batch.len() {
        _ if bytes <= max_bytes => return Ok(()),
        1 => format!(
            "a record needs {bytes} bytes, but topic {name} accepts at most {max_bytes}: raise its max.message.bytes"
        ),
        count => format!(
            "the {count} records for partition {partition} need {bytes} bytes, but topic {name} accepts at most {max_bytes}: send fewer in one call, or raise max.message.bytes"
        ),
    };
    Err(BrokerError::new(Reason::BatchTooLarge, message))
}

/// Combines the results of the partitions. An error that no repetition removes comes first.
/// `refusal` is the reason for which the leaders have only looked their batches up.
fn all_stored(
    results: Vec<Result<Stored, BrokerError>>,
    refusal: Option<BrokerError>,
) -> Result<Vec<Stored>, BrokerError> {
    let errors = || results.iter().filter_map(|it| it.as_ref().err());
    let Some(error) = errors().min_by_key(|it| it.reason.is_retryable()) else {
        return results.into_iter().collect();
    };
    let refusal = refusal.filter(|_| error.reason == Reason::InvalidBatch);
    let error = refusal.as_ref().unwrap_or(error);
    if errors().filter(|it| is_refusal(it)).count() == results.len() {
        return Err(error.clone());
    }
    let advice = match error.reason.is_retryable() {
        true => "repeat the same request to store the others",
        false => "a new producer would store them again",
    };
    let message = format!("{}; some records may be stored: {advice}", error.message);
    Err(BrokerError::indefinite(error.reason, message))
}
