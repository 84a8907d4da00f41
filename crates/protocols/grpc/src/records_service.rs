//! The service `quipu.v1.Records`.

use std::{sync::Arc, time::Duration};

use futures::{FutureExt, TryFutureExt, future::BoxFuture};
use quipu_broker::{
    BrokerError, Reason,
    api::{
        Fetch, GroupId, KeyAppend, KeyCondition, KeyRange, KeyRead, PartitionRead, ReadFrom,
        Resource, Session, TopicKey, Traffic, decode_record,
    },
};
use quipu_model::{
    Baseline, Cursor, Offset, PartitionId, TimestampMs, acl::Operation, batch::Record,
};
use quipu_proto::v1::{
    AppendRequest, AppendResponse, AppendToKeyRequest, AppendToKeyResponse, AppendToKeysRequest,
    AppendedRecord, CloseConsumerRequest, CloseConsumerResponse, OpenConsumerRequest,
    OpenConsumerResponse, OpenProducerRequest, OpenProducerResponse, PlainRecord, PollRequest,
    PollResponse, ReadKeyRequest, ReadKeyResponse, ReadKeysRequest, ReadRequest, ReadResponse,
    append_to_key_request::Condition, key_result::Outcome, read_request::Start,
    records_server::Records,
};
use tonic::{Request, Response, Status};

use crate::{
    bundle::{self, Results},
    convert::{self, invalid_request_error},
    decoded::{Decoding, stored_records},
    polls::{self, Polls},
    produce,
    session::accept,
    throttle::ResponseMemory,
    tokens,
};

/// The maximum number of records that one call appends.
const MAX_RECORDS: usize = 10_000;

/// Serves plain records.
#[derive(Clone, Debug)]
pub(crate) struct RecordsService {
    pub(crate) polls: Arc<Polls>,
}

impl Records for RecordsService {
    type ReadKeysStream = Results;
    type AppendToKeysStream = Results;

    async fn open_producer(
        &self,
        request: Request<OpenProducerRequest>,
    ) -> Result<Response<OpenProducerResponse>, Status> {
        let (session, request) = accept(request)?;
        let token = session.plain().open_producer(&request.topic).await?;
        let producer = tokens::encode_producer(&token);
        Ok(Response::new(OpenProducerResponse { producer }))
    }

    async fn append(
        &self,
        request: Request<AppendRequest>,
    ) -> Result<Response<AppendResponse>, Status> {
        let (session, request) = accept(request)?;
        let token = tokens::decode_producer(&request.producer)?;
        // An earlier attempt can have had the right.
        let checked = session.check(Operation::Write, Resource::Topic(token.topic.as_str()));
        checked.map_err(|it| BrokerError::indefinite(it.reason, it.message))?;
        let records = records_to_append(request.records, session.now())?;
        let (next, places) = session.plain().append(&token, records).await?;
        let places = places.into_iter().map(|it| AppendedRecord {
            partition: it.partition.get(),
            offset: it.offset.get(),
            duplicate: it.is_duplicate,
        });
        let throttle = session.records().throttle_time(Traffic::Produce);
        Ok(Response::new(AppendResponse {
            producer: tokens::encode_producer(&next),
            records: places.collect(),
            throttle_time_ms: convert::throttle_ms(throttle),
        }))
    }

    async fn read(&self, request: Request<ReadRequest>) -> Result<Response<ReadResponse>, Status> {
        let (session, request) = accept(request)?;
        session.check(Operation::Read, Resource::Topic(&request.topic))?;
        let (records, partition) = (session.records(), PartitionId::new(request.partition));
        let max_bytes = convert::max_bytes(request.max_bytes).min(Fetch::MAX_BYTES);
        let start = ReadStart::of(&request)?;
        let read = PartitionRead {
            from: start.from,
            baseline: Some(start.cursor.baseline),
            isolation: convert::isolation(request.isolation)?,
            max_bytes: max_bytes.min(records.max_fetch_bytes()),
            max_wait: Duration::from_millis(request.max_wait_ms.into()),
        };
        let topic = (request.topic.as_str(), start.cursor.topic_id);
        let read = session.plain().read(topic, partition, read).await;
        let (topic, read) = read.map_err(|error| with_advice(error, &request))?;
        let decoding = Decoding {
            batches: read.batches,
            offsets: read.offsets,
            max_bytes,
            max_records: usize::MAX,
        };
        let decoded = decoding.run(records).await?;
        let held = ResponseMemory::from(records.take_response_memory(decoded.bytes)?);
        let next = Cursor {
            offset: decoded.next,
            topic_id: Some(topic.id),
            baseline: read.baseline,
            ..start.cursor
        };
        let not_before = next.not_before.map(TimestampMs::get);
        let stored = stored_records(partition, decoded.records);
        let mut response = Response::new(ReadResponse {
            records: stored
                .filter(|it| not_before.is_none_or(|time| it.timestamp_ms() >= time))
                .collect(),
            cursor: next.to_string(),
            next_offset: decoded.next.get(),
            end_offset: read.end.get(),
            topic_id: topic.id.to_string(),
            partitions: topic.assignments.len() as u32,
            throttle_time_ms: convert::throttle_ms(records.charge_fetch(decoded.bytes)),
        });
        response.extensions_mut().insert(held);
        Ok(response)
    }

    async fn read_key(
        &self,
        request: Request<ReadKeyRequest>,
    ) -> Result<Response<ReadKeyResponse>, Status> {
        let (session, request) = accept(request)?;
        let memory = ResponseMemory::default();
        let mut response = Response::new(read_key(&session, &memory, request).await?);
        response.extensions_mut().insert(memory);
        Ok(response)
    }

    async fn append_to_key(
        &self,
        request: Request<AppendToKeyRequest>,
    ) -> Result<Response<AppendToKeyResponse>, Status> {
        let (session, request) = accept(request)?;
        Ok(Response::new(append_to_key(&session, request).await?))
    }

    async fn read_keys(
        &self,
        request: Request<ReadKeysRequest>,
    ) -> Result<Response<Results>, Status> {
        let (session, ReadKeysRequest { calls }) = accept(request)?;
        Ok(bundle::begin(session, calls, |bundle, call| {
            let reading = read_key(&bundle.session, &bundle.memory, call);
            reading.map_ok(Outcome::Read).boxed()
        })?)
    }

    async fn append_to_keys(
        &self,
        request: Request<AppendToKeysRequest>,
    ) -> Result<Response<Results>, Status> {
        let (session, AppendToKeysRequest { calls }) = accept(request)?;
        Ok(bundle::begin(session, calls, |bundle, call| {
            let appending = append_to_key(&bundle.session, call);
            appending.map_ok(Outcome::Appended).boxed()
        })?)
    }

    async fn open_consumer(
        &self,
        request: Request<OpenConsumerRequest>,
    ) -> Result<Response<OpenConsumerResponse>, Status> {
        let (session, request) = accept(request)?;
        let group = GroupId::new(&request.group).map_err(BrokerError::from)?;
        let options = polls::consumer_options(&request)?;
        let opening = session
            .plain()
            .open_consumer(group, &request.topic, options);
        let consumer = tokens::encode_consumer(&opening.await?);
        Ok(Response::new(OpenConsumerResponse { consumer }))
    }

    async fn poll(&self, request: Request<PollRequest>) -> Result<Response<PollResponse>, Status> {
        let (session, request) = accept(request)?;
        self.polls.answer(&session, &request).await
    }

    async fn close_consumer(
        &self,
        request: Request<CloseConsumerRequest>,
    ) -> Result<Response<CloseConsumerResponse>, Status> {
        let (session, request) = accept(request)?;
        let token = tokens::decode_consumer(&request.consumer)?;
        session.plain().close_consumer(token).await?;
        Ok(Response::new(CloseConsumerResponse {}))
    }
}

fn read_key<'a>(
    session: &'a Session,
    memory: &'a ResponseMemory,
    request: ReadKeyRequest,
) -> BoxFuture<'a, Result<ReadKeyResponse, BrokerError>> {
    Box::pin(async move {
        session.check(Operation::Read, Resource::Topic(&request.topic))?;
        let records = session.records();
        let read = KeyRead {
            range: key_range(&request)?,
            partition: request.partition.map(PartitionId::new),
            max_bytes: convert::max_bytes(request.max_bytes).min(records.max_fetch_bytes()),
        };
        let key = TopicKey {
            topic: &request.topic,
            topic_id: convert::topic_id(&request.topic_id)?,
            key: request.key,
        };
        let answer = session.plain().read_key(key, read).await?;
        let read = answer.result;
        memory.add(records.take_response_memory(read.bytes)?);
        Ok(ReadKeyResponse {
            records: read.records,
            next_offset: read.next_offset.get(),
            has_more: read.has_more,
            topic_id: answer.partition.topic.to_string(),
            forwarded: answer.is_forwarded,
            throttle_time_ms: convert::throttle_ms(records.charge_fetch(read.bytes)),
        })
    })
}

fn append_to_key(
    session: &Session,
    request: AppendToKeyRequest,
) -> BoxFuture<'_, Result<AppendToKeyResponse, BrokerError>> {
    Box::pin(async move {
        let allowed = session.plain().check_append_to_key(&request.topic);
        allowed.map_err(|error| KeyAppend::outcome_of(request.first_attempt, error))?;
        let append = KeyAppend {
            condition: key_condition(request.condition)?,
            records: records_to_append(request.records, session.now())?,
            id: request.append_id,
            is_first_attempt: request.first_attempt,
        };
        let key = TopicKey {
            topic: &request.topic,
            topic_id: convert::topic_id(&request.topic_id)?,
            key: request.key,
        };
        let answer = session.plain().append_to_key(key, append).await?;
        let throttle = session.records().throttle_time(Traffic::Produce);
        Ok(AppendToKeyResponse {
            partition: answer.partition.partition.get(),
            offset: answer.result.offset.get(),
            next_offset: answer.result.next_offset.get(),
            duplicate: answer.result.is_duplicate,
            topic_id: answer.partition.topic.to_string(),
            forwarded: answer.is_forwarded,
            throttle_time_ms: convert::throttle_ms(throttle),
        })
    })
}

fn records_to_append(
    records: Vec<PlainRecord>,
    now: TimestampMs,
) -> Result<Vec<Record>, BrokerError> {
    let count = records.len();
    if !(1..=MAX_RECORDS).contains(&count) {
        return Err(invalid_request_error(format!(
            "the request has {count} records: send 1 to {MAX_RECORDS} in one call"
        )));
    }
    let convert = |record| {
        Ok(Record {
            timestamp: produce::timestamp(&record, now)?,
            ..decode_record(record, Offset::ZERO)
        })
    };
    records.into_iter().map(convert).collect()
}

fn key_range(request: &ReadKeyRequest) -> Result<KeyRange, BrokerError> {
    let from = Offset::new(request.from_offset);
    match (request.last, request.skip_deleted) {
        (true, _) if from > Offset::ZERO => Err(invalid_request_error(
            "the request has both last and from_offset: set one of them",
        )),
        (true, _) => Ok(KeyRange::Last),
        (false, true) => Ok(KeyRange::Retained(from)),
        (false, false) => Ok(KeyRange::From(from)),
    }
}

fn key_condition(condition: Option<Condition>) -> Result<KeyCondition, BrokerError> {
    match condition {
        Some(Condition::UnchangedSince(it)) => Ok(KeyCondition::UnchangedSince(Offset::new(it))),
        Some(Condition::NoRecord(true)) => Ok(KeyCondition::NoRecord),
        Some(Condition::NoRecord(false)) | None => Err(invalid_request_error(
            "the request has no condition: set unchanged_since or no_record, or call Append",
        )),
    }
}

/// The start of a `Read`.
struct ReadStart {
    from: ReadFrom,
    /// All that the client knows about its position. The offset counts only in `from`.
    cursor: Cursor,
}

impl ReadStart {
    fn of(request: &ReadRequest) -> Result<Self, BrokerError> {
        let new = Cursor::with_baseline(Offset::ZERO, Baseline::ANY);
        let mut cursor = match &request.start {
            Some(Start::Offset(offset)) => Cursor::at(Offset::new(*offset)),
            Some(Start::Cursor(text)) => text
                .parse()
                .map_err(|error| invalid_request_error(format!("the start is invalid: {error}")))?,
            Some(Start::TimestampMs(time)) => Cursor {
                not_before: Some(TimestampMs::new(*time)),
                ..new
            },
            Some(Start::Latest(_)) | None => new,
        };
        cursor.topic_id = cursor.topic_id.or(convert::topic_id(&request.topic_id)?);
        if request.skip_deleted {
            cursor.baseline = Baseline::ANY;
        }
        let from = match (&request.start, request.skip_deleted) {
            (Some(Start::Latest(_)), _) => ReadFrom::Latest,
            (Some(Start::TimestampMs(time)), true) => ReadFrom::Time(TimestampMs::new(*time)),
            (Some(Start::TimestampMs(time)), false) => ReadFrom::WholeTime(TimestampMs::new(*time)),
            (None, _) | (_, true) => ReadFrom::NotBefore(cursor.offset),
            (Some(Start::Offset(_) | Start::Cursor(_)), false) => ReadFrom::Offset(cursor.offset),
        };
        Ok(Self { from, cursor })
    }
}

/// Adds the way to continue to the error of a `Read` that has missed records.
fn with_advice(mut error: BrokerError, request: &ReadRequest) -> BrokerError {
    if error.reason == Reason::OffsetOutOfRange && !request.skip_deleted {
        if matches!(request.start, Some(Start::Offset(_))) {
            error.message += "; pass the cursor of each response instead of its next_offset";
        }
        error.message += "; to pass over what is lost, set skip_deleted";
    }
    error
}
