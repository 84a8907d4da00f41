//! Converts between gRPC messages and the types of the broker.

use std::{collections::HashMap, time::Duration};

use quipu_broker::{
    BrokerError, Reason,
    api::{
        Acks, Appended, ClusterHealth, Fetched, ListedOffset, NodeDescription, NodeLoad,
        OffsetQuery, PartitionDescription, Payload, PlannedMove, Produce, Quota, Resource, Session,
        Topic,
    },
};
use quipu_model::{
    PartitionId, RecordBatch, TimestampMs,
    acl::Operation,
    batch::{BatchBuilder, Compression},
};
use quipu_proto::v1;

/// The maximum size of a fetch response if the client does not set one.
const DEFAULT_MAX_BYTES: usize = 1 << 20;

pub(crate) fn invalid_request_error(message: impl Into<String>) -> BrokerError {
    BrokerError::new(Reason::InvalidRequest, message)
}

/// Converts milliseconds of a request, in which 0 means unset.
fn milliseconds(value: u32) -> Option<Duration> {
    (value > 0).then(|| Duration::from_millis(value.into()))
}

/// Converts a number of bytes of a request, in which 0 means the default.
pub(crate) fn max_bytes(value: u32) -> usize {
    match value {
        0 => DEFAULT_MAX_BYTES,
        bytes => bytes as usize,
    }
}

fn acks(value: i32) -> Result<Acks, BrokerError> {
    match v1::Acks::try_from(value) {
        Ok(v1::Acks::Unspecified | v1::Acks::All) => Ok(Acks::All),
        Ok(v1::Acks::Leader) => Ok(Acks::Leader),
        Ok(v1::Acks::None) => Ok(Acks::None),
        Err(_) => Err(invalid_request_error(format!(
            "acks {value} is unknown: use ACKS_ALL, ACKS_LEADER or ACKS_NONE"
        ))),
    }
}

/// Converts a produce request. Plain records are encoded into a batch.
pub(crate) fn produce<'a>(
    topic: &'a str,
    request: ProduceFields,
    now: TimestampMs,
) -> Result<Produce<'a>, BrokerError> {
    let payload = match request.payload {
        Some(v1::produce_request::Payload::Batch(bytes)) => Payload::Encoded(bytes),
        Some(v1::produce_request::Payload::Records(records)) => {
            Payload::Built(build_batch(&records.records, now)?)
        }
        None => {
            return Err(invalid_request_error(
                "the request contains neither a batch nor records",
            ));
        }
    };
    Ok(Produce {
        topic,
        partition: PartitionId::new(request.partition),
        acks: acks(request.acks)?,
        timeout: milliseconds(request.timeout_ms),
        payload,
    })
}

/// A produce request without its topic, because the core only borrows the topic.
pub(crate) struct ProduceFields {
    partition: u32,
    acks: i32,
    timeout_ms: u32,
    payload: Option<v1::produce_request::Payload>,
}

/// Splits a request into its correlation id, its topic and the remaining fields.
pub(crate) fn split_produce_request(request: v1::ProduceRequest) -> (u64, String, ProduceFields) {
    let fields = ProduceFields {
        partition: request.partition,
        acks: request.acks,
        timeout_ms: request.timeout_ms,
        payload: request.payload,
    };
    (request.correlation_id, request.topic, fields)
}

fn build_batch(records: &[v1::PlainRecord], now: TimestampMs) -> Result<RecordBatch, BrokerError> {
    let mut builder = BatchBuilder::new(Compression::None);
    for record in records {
        let headers: Vec<_> = record
            .headers
            .iter()
            .map(|header| (header.key.as_str(), header.value.as_deref()))
            .collect();
        let timestamp = record.timestamp_ms.map_or(now, TimestampMs::new);
        if timestamp < TimestampMs::NONE {
            return Err(invalid_request_error(format!(
                "timestamp_ms {timestamp} is out of range: use milliseconds since the Unix epoch, or omit it"
            )));
        }
        builder.append(
            timestamp,
            record.key.as_deref(),
            record.value.as_deref(),
            &headers,
        );
    }
    Ok(builder.build()?)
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
        throttle_time_ms: throttle_ms(throttle),
    }
}

pub(crate) fn list_offsets_response(listed: ListedOffset) -> v1::ListOffsetsResponse {
    v1::ListOffsetsResponse {
        offset: listed.offset.get(),
        timestamp_ms: listed.timestamp.map(|timestamp| timestamp.get()),
    }
}

/// Converts the position in a `ListOffsets` request.
pub(crate) fn offset_query(
    at: Option<v1::list_offsets_request::At>,
) -> Result<OffsetQuery, BrokerError> {
    use v1::list_offsets_request::At;
    match at {
        Some(At::Earliest(_)) => Ok(OffsetQuery::Earliest),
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

pub(crate) fn partition_description(description: PartitionDescription) -> v1::PartitionDescription {
    v1::PartitionDescription {
        partition: description.partition.get(),
        leader: description.leader.map(v1::Node::from),
        leader_epoch: description.leader_epoch.get(),
        replicas: description.replicas.iter().map(|id| id.get()).collect(),
        log_start_offset: description.log_start.get(),
        high_watermark: description.high_watermark.get(),
        size_bytes: description.size_bytes,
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

pub(crate) fn quota(quota: Quota) -> v1::Quota {
    v1::Quota {
        user: quota.user.map(Into::into),
        client_id: quota.client_id,
        produce_bytes_per_second: quota.produce_bytes_per_second,
        fetch_bytes_per_second: quota.fetch_bytes_per_second,
    }
}

#[cfg(test)]
mod tests {
    use quipu_broker::{BrokerError, Reason, api::Payload};
    use quipu_model::TimestampMs;
    use quipu_proto::v1;

    use super::{produce, split_produce_request};

    fn request(records: Vec<v1::PlainRecord>) -> v1::ProduceRequest {
        v1::ProduceRequest {
            topic: "t".to_owned(),
            payload: Some(v1::produce_request::Payload::Records(v1::PlainRecords {
                records,
            })),
            ..v1::ProduceRequest::default()
        }
    }

    fn convert(request: v1::ProduceRequest) -> Result<Payload, BrokerError> {
        let (_, topic, fields) = split_produce_request(request);
        produce(&topic, fields, TimestampMs::new(77)).map(|produce| produce.payload)
    }

    #[test]
    fn plain_records_become_a_valid_batch() {
        let header = v1::Header {
            key: "h".to_owned(),
            value: None,
        };
        let record = v1::PlainRecord {
            key: Some(b"k".as_slice().into()),
            value: None,
            headers: vec![header.clone(), header],
            timestamp_ms: None,
        };
        let dated = v1::PlainRecord {
            timestamp_ms: Some(5),
            ..record.clone()
        };
        let Payload::Built(batch) = convert(request(vec![record, dated])).unwrap() else {
            panic!("the records should be in a new batch");
        };
        batch.validate_records().unwrap();
        let records: Vec<_> = batch.records().unwrap().map(Result::unwrap).collect();
        assert_eq!(records[0].timestamp, TimestampMs::new(77));
        assert_eq!(records[1].timestamp, TimestampMs::new(5));
        assert_eq!(records[0].key.as_deref(), Some(b"k".as_slice()));
        assert_eq!(records[0].value, None);
        assert_eq!(records[0].headers.len(), 2);
    }

    #[test]
    fn incomplete_requests_are_rejected() {
        let no_payload = v1::ProduceRequest::default();
        assert_eq!(
            convert(no_payload).unwrap_err().reason,
            Reason::InvalidRequest
        );
        let no_records = request(Vec::new());
        assert_eq!(
            convert(no_records).unwrap_err().reason,
            Reason::InvalidBatch
        );
        let unknown_acks = v1::ProduceRequest {
            acks: 9,
            ..request(vec![v1::PlainRecord::default()])
        };
        assert_eq!(
            convert(unknown_acks).unwrap_err().reason,
            Reason::InvalidRequest
        );
    }
}
