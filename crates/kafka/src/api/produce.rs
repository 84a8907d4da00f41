//! Produce and InitProducerId.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use quipu_broker::{
    BrokerError, Reason,
    api::{Acks, Appended, ChargedProduce, Payload, Produce},
};
use quipu_model::{TimestampMs, acl::Operation};

use super::{check_topic, metadata::endpoints, partition, topic_name_by_id, transactions};
use crate::{
    client::Client,
    error::ErrorCode,
    reply::Outcome,
    wire::{
        Text,
        messages::{
            init_producer_id_request::InitProducerIdRequest,
            init_producer_id_response::InitProducerIdResponse,
            produce_request::{PartitionProduceData, ProduceRequest, TopicProduceData},
            produce_response::{
                LeaderIdAndEpoch, NodeEndpoint, PartitionProduceResponse, ProduceResponse,
                TopicProduceResponse,
            },
        },
    },
};

/// The first version that identifies topics by id.
const TOPIC_ID_MIN_VERSION: i16 = 13;
/// The first version with a separate error code for invalid records.
const INVALID_RECORD_MIN_VERSION: i16 = 8;

pub(crate) async fn produce(
    client: &Arc<Client>,
    request: ProduceRequest,
    version: i16,
) -> Outcome<ProduceResponse> {
    let acks = match request.acks {
        -1 => Ok(Acks::All),
        0 => Ok(Acks::None),
        1 => Ok(Acks::Leader),
        _ => Err(ErrorCode::InvalidRequiredAcks),
    };
    let acks = match request.transactional_id {
        Some(_) => Err(ErrorCode::TransactionalIdAuthorizationFailed),
        None => acks,
    };
    let timeout = u64::try_from(request.timeout_ms).ok();
    let charged = client.session.charge_produce(batch_bytes(&request));
    let options = ProduceOptions {
        charged,
        acks,
        timeout: timeout.map(Duration::from_millis),
        version,
    };
    let throttle_time_ms = client.throttle(charged.throttle);
    let topics = request.topic_data.into_iter();
    let responses = join_all(topics.map(|topic| produce_to_topic(client, topic, options))).await;
    if request.acks == 0 {
        let failed = responses.iter().any(|topic| {
            topic
                .partition_responses
                .iter()
                .any(|partition| partition.error_code != 0)
        });
        // With `acks=0`, a closed connection is the only signal that makes the client look for
        // another leader.
        return if failed {
            Outcome::Close
        } else {
            Outcome::NoResponse
        };
    }
    let moved = |topic: &TopicProduceResponse| {
        let mut partitions = topic.partition_responses.iter();
        partitions.any(|partition| partition.current_leader.leader_id >= 0)
    };
    let node_endpoints = if responses.iter().any(moved) {
        node_endpoints(client)
    } else {
        Vec::new()
    };
    Outcome::Response(ProduceResponse {
        responses,
        node_endpoints,
        throttle_time_ms,
    })
}

/// Returns the total size of all batches in bytes.
fn batch_bytes(request: &ProduceRequest) -> usize {
    let topics = request.topic_data.iter();
    let batches = topics.flat_map(|topic| &topic.partition_data);
    let sizes = batches.map(|data| data.records.as_ref().map_or(0, Bytes::len));
    sizes.sum()
}

fn node_endpoints(client: &Arc<Client>) -> Vec<NodeEndpoint> {
    let endpoints = endpoints(&client.session.cluster()).into_iter();
    endpoints
        .map(|endpoint| NodeEndpoint {
            node_id: endpoint.id,
            host: endpoint.host,
            port: endpoint.port,
            rack: endpoint.rack,
        })
        .collect()
}

/// The options that apply to all batches of a request.
#[derive(Clone, Copy)]
struct ProduceOptions<'a> {
    charged: ChargedProduce<'a>,
    acks: Result<Acks, ErrorCode>,
    timeout: Option<Duration>,
    version: i16,
}

async fn produce_to_topic(
    client: &Arc<Client>,
    topic: TopicProduceData,
    options: ProduceOptions<'_>,
) -> TopicProduceResponse {
    let name = match options.version {
        TOPIC_ID_MIN_VERSION.. => {
            topic_name_by_id(&client.session, Operation::Write, &topic.topic_id)
        }
        _ => Ok(topic.name.clone()),
    };
    let partitions = topic.partition_data.into_iter();
    let appends = partitions.map(|data| {
        let name = name.clone();
        async move {
            let index = data.index;
            let appended = match name {
                Ok(name) => append(client, &name, data, options).await,
                Err(error) => Err(AppendError::from(error)),
            };
            response(client, index, appended, options.version)
        }
    });
    TopicProduceResponse {
        partition_responses: join_all(appends).await,
        name: topic.name,
        topic_id: topic.topic_id,
    }
}

/// The reason why a batch was rejected.
struct AppendError {
    code: ErrorCode,
    error: Option<BrokerError>,
}

impl From<ErrorCode> for AppendError {
    fn from(code: ErrorCode) -> Self {
        Self { code, error: None }
    }
}

impl From<BrokerError> for AppendError {
    fn from(error: BrokerError) -> Self {
        Self {
            code: ErrorCode::from(&error),
            error: Some(error),
        }
    }
}

async fn append(
    client: &Client,
    topic: &str,
    data: PartitionProduceData,
    options: ProduceOptions<'_>,
) -> Result<Appended, AppendError> {
    // An invalid request does not reach the session, which authorizes the others.
    if data.index < 0 || matches!(options.acks, Err(ErrorCode::InvalidRequiredAcks)) {
        check_topic(&client.session, Operation::Write, topic)?;
    }
    let acks = options.acks?;
    let partition = partition(data.index)?;
    let records = data.records.unwrap_or_default();
    // The connection already holds memory for the whole request.
    let prepared = options.charged.prepare(Produce {
        topic,
        partition,
        acks,
        timeout: options.timeout,
        payload: Payload::Reserved(records),
    })?;
    Ok(prepared.append().await?)
}

fn response(
    client: &Arc<Client>,
    index: i32,
    appended: Result<Appended, AppendError>,
    version: i16,
) -> PartitionProduceResponse {
    let done = PartitionProduceResponse {
        index,
        base_offset: -1,
        log_append_time_ms: -1,
        log_start_offset: -1,
        ..PartitionProduceResponse::default()
    };
    match appended {
        Ok(appended) => PartitionProduceResponse {
            base_offset: appended
                .base_offset
                .map_or(-1, |offset| offset.get() as i64),
            log_append_time_ms: appended.append_time.map_or(-1, TimestampMs::get),
            log_start_offset: appended.log_start.get() as i64,
            ..done
        },
        Err(AppendError { code, error }) => {
            let invalid = error
                .as_ref()
                .is_some_and(|error| error.reason == Reason::InvalidBatch);
            let code = match code {
                ErrorCode::CorruptMessage if invalid && version >= INVALID_RECORD_MIN_VERSION => {
                    ErrorCode::InvalidRecord
                }
                code => code,
            };
            tracing::debug!(peer = %client.peer, partition = index, error_code = ?code, ?error, "a batch was rejected");
            let leader = error.as_ref().and_then(|error| error.leader.as_ref());
            PartitionProduceResponse {
                error_code: code.code(),
                current_leader: leader.map_or_else(LeaderIdAndEpoch::default, |leader| {
                    LeaderIdAndEpoch {
                        leader_id: super::broker_id(leader.id),
                        ..LeaderIdAndEpoch::default()
                    }
                }),
                error_message: error.map(|error| Text::from(error.message)),
                ..done
            }
        }
    }
}

pub(crate) async fn init_producer_id(
    client: &Arc<Client>,
    request: InitProducerIdRequest,
    _version: i16,
) -> InitProducerIdResponse {
    let error_response = |error: ErrorCode| InitProducerIdResponse {
        error_code: error.code(),
        producer_id: -1,
        producer_epoch: -1,
        ..InitProducerIdResponse::default()
    };
    if let Some(id) = &request.transactional_id {
        return error_response(transactions::refuse(client, id));
    }
    match client.session.next_producer_id().await {
        Ok(id) => InitProducerIdResponse {
            producer_id: id.get(),
            producer_epoch: 0,
            ..InitProducerIdResponse::default()
        },
        Err(error) if error.reason == Reason::ClusterForbidden => error_response((&error).into()),
        Err(error) => {
            tracing::info!(%error, "no producer id could be assigned");
            error_response(ErrorCode::CoordinatorNotAvailable)
        }
    }
}
