//! Produce.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt, TryFutureExt};
use quipu_broker::{
    BrokerError, Reason,
    api::{Acks, Appended, ChargedProduce, Payload, Prepared, Produce},
};
use quipu_model::{TimestampMs, TransactionalId, acl::Operation};

use super::{
    NO_LEADER, check_topic, leader_hint_by_name,
    metadata::endpoints,
    partition, topic_name_by_id,
    transactions::{transaction_version, writable_id},
};
use crate::{
    client::Client,
    error::ErrorCode,
    pipeline::Pipeline,
    reply::Outcome,
    wire::{
        Text,
        messages::{
            produce_request::{PartitionProduceData, ProduceRequest, TopicProduceData},
            produce_response::{
                BatchIndexAndErrorMessage, LeaderIdAndEpoch, NodeEndpoint,
                PartitionProduceResponse, ProduceResponse, TopicProduceResponse,
            },
        },
    },
};

/// The first version that identifies topics by id.
const TOPIC_ID_MIN_VERSION: i16 = 13;
/// The first version with a separate error code for invalid records.
const INVALID_RECORD_MIN_VERSION: i16 = 8;
/// The first version with `TRANSACTION_ABORTABLE`.
const ABORTABLE_MIN_VERSION: i16 = 11;
/// The first version with transaction version 2, in which the broker registers the partition.
const V2_MIN_VERSION: i16 = 12;
/// The maximum size of an error message. Each partition could repeat a long transactional id.
const MAX_MESSAGE_BYTES: usize = 512;

pub(crate) async fn produce(
    client: &Arc<Client>,
    request: ProduceRequest,
    version: i16,
) -> Outcome<ProduceResponse> {
    let acks = match request.acks {
        -1 => Ok(Acks::All),
        0 => Ok(Acks::None),
        1 if client.session.operations().config().allows_leader_acks => Ok(Acks::Leader),
        // Several clients send this by default, and the protocol allows a broker to do more.
        1 => Ok(Acks::All),
        _ => Err(ErrorCode::InvalidRequiredAcks),
    };
    let id = request
        .transactional_id
        .as_deref()
        .filter(|id| !id.is_empty());
    let id = id.map(|id| writable_id(client, id)).transpose();
    let timeout = u64::try_from(request.timeout_ms).ok();
    let charged = client
        .session
        .records()
        .charge_produce(batch_bytes(&request));
    let options = ProduceOptions {
        charged,
        acks,
        transactional_id: id.as_ref().map(Option::as_ref).map_err(ErrorCode::from),
        timeout: timeout.map(Duration::from_millis),
        version,
    };
    let throttle_time_ms = client.throttle(charged.throttle);
    let mut appends = Appends::new();
    let topics: Vec<_> = request
        .topic_data
        .into_iter()
        .map(|topic| TopicAppends::start(client, topic, options, &mut appends))
        .collect();
    let mut responses = Vec::with_capacity(topics.len());
    for topic in topics {
        responses.push(topic.finish(client, version, &mut appends).await);
    }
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
    let endpoints = endpoints(&client.session.cluster().describe()).into_iter();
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
    transactional_id: Result<Option<&'a TransactionalId>, ErrorCode>,
    timeout: Option<Duration>,
    version: i16,
}

type Appends = Pipeline<Result<Appended, AppendError>>;

/// The batches of a request for one topic, on their way.
struct TopicAppends {
    name: Text,
    /// Its partitions have only their indexes.
    response: TopicProduceResponse,
}

impl TopicAppends {
    fn start(
        client: &Client,
        topic: TopicProduceData,
        options: ProduceOptions<'_>,
        appends: &mut Appends,
    ) -> Self {
        let name = options
            .transactional_id
            .and_then(|_| match options.version {
                TOPIC_ID_MIN_VERSION.. => {
                    topic_name_by_id(&client.session, Operation::Write, &topic.topic_id)
                }
                _ => Ok(topic.name.clone()),
            });
        let mut partition_responses = Vec::with_capacity(topic.partition_data.len());
        for data in topic.partition_data {
            partition_responses.push(PartitionProduceResponse {
                index: data.index,
                ..PartitionProduceResponse::default()
            });
            let name = name.as_ref().map_err(|code| AppendError::from(*code));
            match name.and_then(|name| prepare(client, name, data, options)) {
                Ok(batch) => appends.start(batch.append().map_err(AppendError::from).boxed()),
                Err(error) => appends.push_result(Err(error)),
            }
        }
        Self {
            name: name.unwrap_or_default(),
            response: TopicProduceResponse {
                partition_responses,
                name: topic.name,
                topic_id: topic.topic_id,
            },
        }
    }

    /// `appends` must continue with those of this topic.
    async fn finish(
        mut self,
        client: &Arc<Client>,
        version: i16,
        appends: &mut Appends,
    ) -> TopicProduceResponse {
        for partition in &mut self.response.partition_responses {
            let Some(appended) = appends.next().await else {
                unreachable!("partition {} has no append", partition.index);
            };
            *partition = response(client, &self.name, partition.index, appended, version);
        }
        self.response
    }
}

/// The reason why a batch was rejected.
struct AppendError {
    code: ErrorCode,
    error: Option<BrokerError>,
}

impl AppendError {
    /// Returns the code that clients expect in a version of the response.
    fn code_in(&self, version: i16) -> ErrorCode {
        match self.error.as_ref().map(|error| error.reason) {
            Some(Reason::InvalidBatch) if version >= INVALID_RECORD_MIN_VERSION => {
                ErrorCode::InvalidRecord
            }
            Some(Reason::NotInTransaction) if version < ABORTABLE_MIN_VERSION => {
                ErrorCode::InvalidTxnState
            }
            // Producers expect no errors of a coordinator here. After this one, all of them send
            // the batch to the same leader again.
            Some(
                Reason::NotCoordinator
                | Reason::CoordinatorLoading
                | Reason::ConcurrentTransactions
                | Reason::UpgradeRequired,
            ) => ErrorCode::NotEnoughReplicas,
            _ => self.code,
        }
    }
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

fn prepare(
    client: &Client,
    topic: &str,
    data: PartitionProduceData,
    options: ProduceOptions<'_>,
) -> Result<Prepared, AppendError> {
    // An invalid request does not reach the session, which authorizes the others.
    if data.index < 0 || options.acks.is_err() {
        check_topic(&client.session, Operation::Write, topic)?;
    }
    let acks = options.acks?;
    let partition = partition(data.index)?;
    let records = data.records.unwrap_or_default();
    // The connection already holds memory for the whole request.
    let produce = Produce {
        topic,
        partition,
        acks,
        timeout: options.timeout,
        payload: Payload::Reserved(records),
    };
    Ok(match options.transactional_id? {
        None => options.charged.prepare(produce)?,
        Some(id) => {
            let version = transaction_version(options.version, V2_MIN_VERSION);
            options
                .charged
                .prepare_transactional(produce, id, version)?
        }
    })
}

fn response(
    client: &Arc<Client>,
    topic: &str,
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
        Err(failure) => {
            let (code, error) = (failure.code_in(version), failure.error);
            tracing::debug!(peer = %client.peer, partition = index, error_code = ?code, ?error, "a batch was rejected");
            let leader = error.as_ref().and_then(|error| error.leader.as_ref());
            // An error of the coordinator can name the coordinator's node.
            let leader = leader.filter(|_| code != ErrorCode::NotEnoughReplicas);
            let (leader_id, leader_epoch) = leader.map_or(NO_LEADER, |_| {
                leader_hint_by_name(&client.session, Operation::Write, topic, index)
            });
            let error_message = error.as_ref().map(|error| {
                Text::from(&error.message[..error.message.floor_char_boundary(MAX_MESSAGE_BYTES)])
            });
            let record = error
                .as_ref()
                .and_then(|error| i32::try_from(error.record?).ok());
            let record_errors = record
                .into_iter()
                .map(|batch_index| BatchIndexAndErrorMessage {
                    batch_index,
                    batch_index_error_message: error_message.clone(),
                });
            PartitionProduceResponse {
                error_code: code.code(),
                current_leader: LeaderIdAndEpoch {
                    leader_id,
                    leader_epoch,
                },
                record_errors: record_errors.collect(),
                error_message,
                ..done
            }
        }
    }
}
