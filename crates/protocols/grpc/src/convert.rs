//! Converts between gRPC messages and the types of the broker.

use std::{collections::HashMap, time::Duration};

use quipu_broker::{
    BrokerError, Reason,
    api::{
        Appended, ClusterHealth, Fetched, Listener, NodeDescription, NodeLoad, OffsetQuery,
        PartitionDescription, PlannedMove, RangeBound, Resource, Session, Topic,
        TransactionVersion, TransactionalProducer, encode_baseline, encode_gaps,
    },
};
use quipu_model::{
    Isolation, Offset, ProducerEpoch, ProducerId, ProducerIdentity, TimestampMs, TopicId,
    TransactionalId, acl::Operation,
};
use quipu_proto::v1;

/// The maximum size of a fetch response if the client does not set one.
const DEFAULT_MAX_BYTES: usize = 1 << 20;

pub(crate) fn invalid_request_error(message: impl Into<String>) -> BrokerError {
    BrokerError::new(Reason::InvalidRequest, message)
}

/// Converts milliseconds of a request, in which 0 means unset.
pub(crate) fn milliseconds(value: u32) -> Option<Duration> {
    (value > 0).then(|| Duration::from_millis(value.into()))
}

/// Converts a number of bytes of a request, in which 0 means the default.
pub(crate) fn max_bytes(value: u32) -> usize {
    match value {
        0 => DEFAULT_MAX_BYTES,
        bytes => bytes as usize,
    }
}

pub(crate) fn isolation(value: i32) -> Result<Isolation, BrokerError> {
    match v1::Isolation::try_from(value) {
        Ok(v1::Isolation::ReadCommitted) => Ok(Isolation::ReadCommitted),
        Ok(v1::Isolation::ReadUncommitted) => Ok(Isolation::ReadUncommitted),
        Err(_) => Err(invalid_request_error(format!(
            "isolation {value} is unknown: use READ_COMMITTED or READ_UNCOMMITTED"
        ))),
    }
}

pub(crate) fn producer_identity(id: i64, epoch: i32) -> Result<ProducerIdentity, BrokerError> {
    match (id, i16::try_from(epoch)) {
        (0.., Ok(epoch @ 0..)) => Ok(ProducerIdentity {
            id: ProducerId::new(id),
            epoch: ProducerEpoch::new(epoch),
        }),
        _ => Err(invalid_request_error(format!(
            "producer {id} with epoch {epoch} is invalid: use the values that the broker returned"
        ))),
    }
}

pub(crate) fn transactional_producer(
    producer: &v1::TransactionalProducer,
) -> Result<TransactionalProducer, BrokerError> {
    Ok(TransactionalProducer {
        id: TransactionalId::new(&producer.transactional_id)?,
        identity: producer_identity(producer.producer_id, producer.producer_epoch)?,
        version: TransactionVersion::V2,
    })
}

/// Converts a throttle time to milliseconds. Throttle times are at most 30 s, so the result fits
/// into a `u32`.
pub(crate) fn throttle_ms(wait: Duration) -> u32 {
    wait.as_millis() as u32
}

/// Creates the response to a produce request.
pub(crate) fn produce_response(
    correlation_id: u64,
    throttle: Duration,
    result: Result<Appended, BrokerError>,
) -> v1::ProduceResponse {
    match result {
        Ok(appended) => v1::ProduceResponse {
            correlation_id,
            error: None,
            base_offset: appended.base_offset.map(|offset| offset.get()),
            duplicate: appended.duplicate,
            throttle_time_ms: throttle_ms(throttle),
        },
        Err(error) => v1::ProduceResponse {
            correlation_id,
            error: Some(error.into()),
            base_offset: None,
            duplicate: false,
            throttle_time_ms: throttle_ms(throttle),
        },
    }
}

/// Creates the response to a fetch request.
pub(crate) fn fetch_response(fetched: Fetched, throttle: Duration) -> v1::FetchResponse {
    v1::FetchResponse {
        error: None,
        batches: fetched.batches,
        high_watermark: fetched.high_watermark.get(),
        log_start_offset: fetched.log_start.get(),
        next_offset: Some(fetched.next_offset.get()),
        last_stable_offset: Some(fetched.last_stable_offset.get()),
        throttle_time_ms: throttle_ms(throttle),
        baseline: fetched.baseline.map(encode_baseline),
        gaps: encode_gaps(&fetched.gaps, fetched.log_start),
    }
}

pub(crate) fn list_offsets_response(bound: RangeBound) -> v1::ListOffsetsResponse {
    v1::ListOffsetsResponse {
        offset: bound.listed.offset.get(),
        timestamp_ms: bound.listed.timestamp.map(|timestamp| timestamp.get()),
        baseline: Some(encode_baseline(bound.baseline)),
        gaps: encode_gaps(&bound.gaps, Offset::ZERO),
        unfinished: bound.is_unfinished,
        last_append_ms: bound.last_append.map(TimestampMs::get),
    }
}

/// Converts the position in a `ListOffsets` request.
pub(crate) fn offset_query(
    at: Option<v1::list_offsets_request::At>,
    allow_stale: bool,
) -> Result<OffsetQuery, BrokerError> {
    use v1::list_offsets_request::At;
    match at {
        Some(At::Earliest(_)) => Ok(OffsetQuery::Earliest),
        Some(At::Latest(_)) if allow_stale => Ok(OffsetQuery::ReadEnd(None)),
        Some(At::TimestampMs(timestamp)) if allow_stale => {
            Ok(OffsetQuery::ReadEnd(Some(TimestampMs::new(timestamp))))
        }
        Some(At::Latest(_)) => Ok(OffsetQuery::Latest),
        Some(At::TimestampMs(timestamp)) => Ok(OffsetQuery::At(TimestampMs::new(timestamp))),
        None => Err(invalid_request_error(
            "the request has no position: specify earliest, latest or timestamp_ms",
        )),
    }
}

/// Converts a topic. Its settings are omitted unless the client may describe them.
pub(crate) fn topic(session: &Session, topic: &Topic) -> v1::Topic {
    let mut config = HashMap::new();
    if session.may(
        Operation::DescribeConfigs,
        Resource::Topic(topic.name.as_str()),
    ) {
        config.clone_from(&topic.settings);
        // The effective values come last, so that they replace the text that the client gave.
        let in_force = topic.config.settings().into_iter();
        config.extend(in_force.map(|(name, value)| (name.to_owned(), value)));
    }
    v1::Topic {
        name: topic.name.to_string(),
        id: topic.id.to_string(),
        partitions: topic.assignments.len() as u32,
        replication_factor: topic.replication_factor() as u32,
        config,
        internal: topic.name.is_internal(),
    }
}

pub(crate) fn topic_id(text: &str) -> Result<Option<TopicId>, BrokerError> {
    match TopicId::parse(text) {
        None if !text.is_empty() => Err(invalid_request_error(
            "topic_id is not a UUID: pass the one from an earlier response, or omit it",
        )),
        id => Ok(id),
    }
}

pub(crate) fn partition_description(
    listener: &Listener,
    description: PartitionDescription,
) -> v1::PartitionDescription {
    v1::PartitionDescription {
        partition: description.partition.get(),
        leader: description
            .leader
            .and_then(|it| listener.grpc_address(it))
            .map(v1::Node::from),
        leader_epoch: description.leader_epoch.get(),
        replicas: description.replicas.iter().map(|id| id.get()).collect(),
        log_start_offset: description.extent.map_or(0, |it| it.log_start.get()),
        high_watermark: description.extent.map_or(0, |it| it.high_watermark.get()),
        size_bytes: description.extent.map_or(0, |it| it.size_bytes),
        damage: description.problem.unwrap_or_default(),
        leaving: description.leaving.iter().map(|id| id.get()).collect(),
        joining: description.joining.iter().map(|id| id.get()).collect(),
        lagging: description.lagging.iter().map(|id| id.get()).collect(),
    }
}

/// `problem` is the most severe problem of the node.
pub(crate) fn node_state(
    node: &NodeDescription,
    load: NodeLoad,
    problem: Option<String>,
) -> v1::NodeState {
    v1::NodeState {
        id: node.address.id.get(),
        rack: node.rack.clone(),
        reached: node.reached,
        draining: node.draining,
        metadata_voter: node.voter,
        replicas: load.replicas,
        leaders: load.leaders,
        trouble: problem.unwrap_or_default(),
    }
}

pub(crate) fn health_response(health: ClusterHealth) -> v1::CheckHealthResponse {
    v1::CheckHealthResponse {
        cluster_id: health
            .cluster_id
            .map_or_else(String::new, |id| id.to_string()),
        metadata_leader: health.metadata_leader.map_or(0, |node| node.get()),
        nodes: health.nodes,
        partitions: health.partitions,
        problems: health.problems.into_iter().map(Into::into).collect(),
        uneven_replicas: health.uneven_replicas,
        uneven_leaders: health.uneven_leaders,
    }
}

pub(crate) fn planned_move(planned: &PlannedMove) -> v1::PlannedMove {
    v1::PlannedMove {
        topic: planned.topic.to_string(),
        partition: planned.partition.get(),
        from: planned.from.iter().map(|node| node.get()).collect(),
        to: planned.to.iter().map(|node| node.get()).collect(),
    }
}
