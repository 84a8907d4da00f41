//! The service `quipu.v1.Log`.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, stream};
use prost::Message;
use quipu_broker::{
    BrokerError,
    api::{
        Fetch, FetchStream, Fetched, Listener, RangeQuery, Resource, Session, Streamed,
        decode_baseline, encode_baseline,
    },
};
use quipu_model::{Offset, PartitionId, TimestampMs, acl::Operation};
use quipu_proto::v1::{
    FetchRecordsResponse, FetchRequest, FetchResponse, FetchStreamRequest, InitProducerIdRequest,
    InitProducerIdResponse, ListOffsetsRequest, ListOffsetsResponse, ProduceRequest,
    ProduceResponse, log_server::Log,
};
use quipu_transport::ConnectionPermit;
use tonic::{Request, Response, Status, Streaming};

use crate::{
    convert,
    decoded::Decoding,
    fetch_body::{self, Outgoing, Placeholder},
    handover, produce,
    produce_stream::ProduceStream,
    session::accept,
    throttle::ResponseMemory,
};

const TOPIC_ID_HEADER: &str = "quipu-topic-id";

/// Serves the log API.
#[derive(Clone, Debug)]
pub(crate) struct LogService;

impl Log for LogService {
    type ProduceStreamStream = ProduceStream;

    async fn produce_stream(
        &self,
        mut request: Request<Streaming<ProduceRequest>>,
    ) -> Result<Response<ProduceStream>, Status> {
        let body = handover::take(request.extensions_mut());
        let body = body.ok_or_else(|| Status::internal("the call has no body"))?;
        let (session, _) = accept(request)?;
        Ok(Response::new(ProduceStream::new(session, body)))
    }

    async fn produce(
        &self,
        request: Request<ProduceRequest>,
    ) -> Result<Response<ProduceResponse>, Status> {
        let (session, request) = accept(request)?;
        let correlation_id = request.correlation_id;
        session.memory().wait_for_room(request.encoded_len()).await;
        let (throttle, prepared) = produce::prepare(&session, request);
        let prepared = prepared?;
        let _share = session.memory().admit_arrived_request(prepared.size())?;
        let appended = prepared.append().await?;
        let response = convert::produce_response(correlation_id, throttle, Ok(appended));
        Ok(Response::new(response))
    }

    type FetchStreamStream = Placeholder;

    async fn fetch_stream(
        &self,
        request: Request<FetchStreamRequest>,
    ) -> Result<Response<Self::FetchStreamStream>, Status> {
        if let Some(connection) = request.extensions().get::<Arc<ConnectionPermit>>() {
            connection.note_fetch_stream();
        }
        let (session, request) = accept(request)?;
        let fetch = Fetch {
            waits_for_bucket: true,
            topic: &request.topic,
            partition: PartitionId::new(request.partition),
            offset: Offset::new(request.offset),
            isolation: convert::isolation(request.isolation)?,
            max_bytes: convert::max_bytes(request.max_bytes),
            min_bytes: 0,
            max_wait: Duration::ZERO,
            rack: &request.rack,
        };
        let mut stream = session.records().fetch_stream(
            &fetch,
            request.baseline.map(decode_baseline),
            request.end_offset.map(Offset::new),
        )?;
        if request.single_message {
            stream.limit_to_one_message();
        }
        // A header arrives even if the stream never has a message.
        let topic_id = stream.topic_id().to_string().try_into();
        let topic_id = topic_id.map_err(|_| Status::internal("the topic id is no valid header"))?;
        let mut response =
            fetch_body::respond(messages(stream, session.listener().clone()).boxed());
        response.metadata_mut().insert(TOPIC_ID_HEADER, topic_id);
        Ok(response)
    }

    async fn fetch(
        &self,
        request: Request<FetchRequest>,
    ) -> Result<Response<FetchResponse>, Status> {
        let (session, request) = accept(request)?;
        let fetched = read(&session, &request).await?;
        let bytes = fetched.batches.len();
        let memory = ResponseMemory::from(session.records().take_response_memory(bytes)?);
        let throttle = session.records().charge_fetch(bytes);
        let mut response = Response::new(convert::fetch_response(fetched, throttle));
        response.extensions_mut().insert(memory);
        Ok(response)
    }

    async fn fetch_records(
        &self,
        request: Request<FetchRequest>,
    ) -> Result<Response<FetchRecordsResponse>, Status> {
        let (session, request) = accept(request)?;
        let fetched = read(&session, &request).await?;
        let decoding = Decoding {
            batches: fetched.batches,
            offsets: Offset::new(request.offset)..fetched.next_offset,
            max_bytes: convert::max_bytes(request.max_bytes).min(Fetch::MAX_BYTES),
            max_records: usize::MAX,
        };
        let decoded = decoding.run(session.records()).await?;
        let held = ResponseMemory::from(session.records().take_response_memory(decoded.bytes)?);
        let throttle = session.records().charge_fetch(decoded.bytes);
        let mut response = Response::new(FetchRecordsResponse {
            records: decoded.records,
            next_offset: decoded.next.get(),
            high_watermark: fetched.high_watermark.get(),
            last_stable_offset: fetched.last_stable_offset.get(),
            log_start_offset: fetched.log_start.get(),
            throttle_time_ms: convert::throttle_ms(throttle),
            baseline: fetched.baseline.map(encode_baseline),
        });
        response.extensions_mut().insert(held);
        Ok(response)
    }

    async fn list_offsets(
        &self,
        request: Request<ListOffsetsRequest>,
    ) -> Result<Response<ListOffsetsResponse>, Status> {
        let (session, request) = accept(request)?;
        session.check(Operation::Describe, Resource::Topic(&request.topic))?;
        let isolation = convert::isolation(request.isolation)?;
        let query = RangeQuery {
            query: convert::offset_query(request.at, request.allow_stale)?,
            refuses_deleted: request.refuse_deleted,
            before: request.before_timestamp_ms.map(TimestampMs::new),
        };
        let partition = PartitionId::new(request.partition);
        let listed = session
            .records()
            .range_bound(&request.topic, partition, query, isolation)
            .await?;
        Ok(Response::new(convert::list_offsets_response(listed)))
    }

    async fn init_producer_id(
        &self,
        request: Request<InitProducerIdRequest>,
    ) -> Result<Response<InitProducerIdResponse>, Status> {
        let (session, _) = accept(request)?;
        let id = session.records().next_producer_id().await?;
        Ok(Response::new(InitProducerIdResponse {
            producer_id: id.get(),
            producer_epoch: 0,
        }))
    }
}

/// Fetches batches for a client, up to the size that its quota allows.
async fn read(session: &Session, request: &FetchRequest) -> Result<Fetched, BrokerError> {
    let fetch = Fetch {
        waits_for_bucket: true,
        topic: &request.topic,
        partition: PartitionId::new(request.partition),
        offset: Offset::new(request.offset),
        isolation: convert::isolation(request.isolation)?,
        max_bytes: convert::max_bytes(request.max_bytes).min(session.records().max_fetch_bytes()),
        min_bytes: request.min_bytes as usize,
        max_wait: Duration::from_millis(request.max_wait_ms.into()),
        rack: &request.rack,
    };
    Ok(session
        .records()
        .fetch_checked(
            fetch,
            convert::topic_id(&request.topic_id)?,
            request.baseline.map(decode_baseline),
        )
        .await?
        .or_redirect()?
        .into_visible())
}

/// Returns the messages of a fetch stream. Each is read only when the connection has capacity for
/// it. If the stream ends early, the last message contains the error.
fn messages(
    stream: FetchStream,
    listener: Listener,
) -> impl futures::Stream<Item = Outgoing> + Send + 'static {
    stream::unfold(Some((stream, listener)), |state| async {
        let (mut stream, listener) = state?;
        match stream.next().await {
            Ok(Some(Streamed {
                fetched,
                throttle,
                memory,
            })) => {
                let message = convert::fetch_response(fetched, throttle);
                Some((Outgoing { message, memory }, Some((stream, listener))))
            }
            Ok(None) => None,
            Err(error) => Some((error_response(listener.redirect(error)).into(), None)),
        }
    })
}

fn error_response(error: BrokerError) -> FetchResponse {
    FetchResponse {
        error: Some(error.into()),
        ..FetchResponse::default()
    }
}
