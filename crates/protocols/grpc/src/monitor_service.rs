//! The gRPC service `quipu.v1.Monitor`.

use quipu_broker::api::{
    ClientStatistics, GroupStatistics, HistoryQuery, HistoryRange, NodeUsage, ProgressKind,
    Selection, Series, Session, Throughput, TopicStatistics,
};
use quipu_proto::v1::{self, monitor_server::Monitor};
use tonic::{Request, Response, Status};

use crate::{
    convert::invalid_request_error,
    session::{accept, filtered},
};

const MAX_SERIES: usize = 16;

/// Serves the statistics, the history and the events of this node.
#[derive(Clone, Debug)]
pub(crate) struct MonitorService;

impl Monitor for MonitorService {
    async fn read_statistics(
        &self,
        request: Request<v1::ReadStatisticsRequest>,
    ) -> Result<Response<v1::NodeStatistics>, Status> {
        let (session, request) = accept(request)?;
        let selection = selection(&request.topic, &request.group);
        let statistics = session.monitor().statistics(selection).await;
        let is_whole = request.topic.is_empty() && request.group.is_empty();
        let group_details = statistics.groups.iter().filter_map(details).collect();
        // A client that ignores the details must not see an unknown lag as 0.
        let mut known = statistics.groups;
        known.retain(|it| !it.is_unknown);
        let gaps = session.monitor().gaps();
        let response = v1::NodeStatistics {
            gaps: gaps.gaps,
            leaders: gaps.leaders.iter().map(|it| it.get()).collect(),
            failing_subscriptions: session.monitor().failing_subscriptions(),
            node_id: session.node().get(),
            usage: statistics.usage.map(usage),
            topics: statistics.topics.into_iter().map(topic).collect(),
            group_details,
            group_kinds: known.iter().map(|it| kind(it.kind).into()).collect(),
            groups: known.into_iter().map(group).collect(),
            partial_groups: statistics
                .partial_groups
                .iter()
                .map(ToString::to_string)
                .collect(),
            partial_topics: statistics
                .partial_topics
                .iter()
                .map(ToString::to_string)
                .collect(),
            clients: statistics.clients.into_iter().map(client).collect(),
            keyspace: session.monitor().keyspace().filter(|_| is_whole),
        };
        filtered(&session, response)
    }

    async fn read_history(
        &self,
        request: Request<v1::ReadHistoryRequest>,
    ) -> Result<Response<v1::ReadHistoryResponse>, Status> {
        let (session, request) = accept(request)?;
        filtered(&session, history(&session, &request, None)?)
    }

    async fn read_group_history(
        &self,
        request: Request<v1::ReadGroupHistoryRequest>,
    ) -> Result<Response<v1::ReadHistoryResponse>, Status> {
        let (session, request) = accept(request)?;
        let kind = match request.kind.try_into().map_err(|_| unknown("kind"))? {
            v1::ProgressKind::Unspecified => None,
            v1::ProgressKind::Consumers => Some(ProgressKind::Consumers),
            v1::ProgressKind::Queue => Some(ProgressKind::Queue),
            v1::ProgressKind::Stream => Some(ProgressKind::Stream),
        };
        let query = request.query.unwrap_or_default();
        filtered(&session, history(&session, &query, kind)?)
    }

    async fn read_queue_consumers(
        &self,
        request: Request<v1::ReadQueueConsumersRequest>,
    ) -> Result<Response<v1::ReadQueueConsumersResponse>, Status> {
        let (session, request) = accept(request)?;
        let consumers = session
            .monitor()
            .queue_consumers(&request.topic, &request.group)
            .into_iter();
        let consumers = consumers.map(|(consumer, messages_per_second)| v1::QueueConsumer {
            client_id: consumer.client_id.to_string(),
            user: consumer
                .user
                .map(|it| it.name().to_owned())
                .unwrap_or_default(),
            address: consumer.address.to_string(),
            messages_per_second,
        });
        filtered(
            &session,
            v1::ReadQueueConsumersResponse {
                consumers: consumers.collect(),
            },
        )
    }

    async fn read_events(
        &self,
        request: Request<v1::ReadEventsRequest>,
    ) -> Result<Response<v1::ReadEventsResponse>, Status> {
        let (session, _) = accept(request)?;
        let events = session
            .monitor()
            .events()
            .into_iter()
            .map(|event| v1::NodeEvent {
                node_id: session.node().get(),
                time_ms: event.time.get(),
                error: event.is_error,
                message: event.message,
            });
        let events = events.collect();
        filtered(&session, v1::ReadEventsResponse { events })
    }
}

fn selection<'a>(topic: &'a str, group: &'a str) -> Selection<'a> {
    let [topic, group] = [topic, group].map(|name| Some(name).filter(|name| !name.is_empty()));
    Selection { topic, group }
}

fn unknown(field: &str) -> Status {
    invalid_request_error(format!(
        "the request has an unknown {field}: see monitor.proto"
    ))
    .into()
}

fn history(
    session: &Session,
    request: &v1::ReadHistoryRequest,
    kind: Option<ProgressKind>,
) -> Result<v1::ReadHistoryResponse, Status> {
    if request.series.len() > MAX_SERIES {
        let message = format!("the request has too many series: use at most {MAX_SERIES}");
        return Err(invalid_request_error(message).into());
    }
    let all: Option<Vec<_>> = request.series.iter().copied().map(series).collect();
    let history = session.monitor().statistics_history(HistoryQuery {
        series: &all.ok_or_else(|| unknown("series"))?,
        range: match request.range.try_into().map_err(|_| unknown("range"))? {
            v1::HistoryRange::Hour => HistoryRange::Hour,
            v1::HistoryRange::Day => HistoryRange::Day,
        },
        selection: selection(&request.topic, &request.group),
        kind,
    });
    let columns = history.columns.into_iter();
    Ok(v1::ReadHistoryResponse {
        start_ms: history.start.get(),
        interval_ms: history.interval_ms,
        columns: columns.map(|values| v1::HistoryColumn { values }).collect(),
        incomplete: history.is_incomplete,
    })
}

fn series(number: i32) -> Option<Series> {
    Some(match number.try_into().ok()? {
        v1::Series::Unspecified => return None,
        v1::Series::RecordsIn => Series::RecordsIn,
        v1::Series::BytesIn => Series::BytesIn,
        v1::Series::BytesOut => Series::BytesOut,
        v1::Series::SizeBytes => Series::SizeBytes,
        v1::Series::Lag => Series::Lag,
        v1::Series::LagSeconds => Series::LagSeconds,
        v1::Series::ProduceP99Seconds => Series::ProduceP99Seconds,
        v1::Series::SyncP99Seconds => Series::SyncP99Seconds,
        v1::Series::ProcessorCores => Series::ProcessorCores,
        v1::Series::MemoryBytes => Series::MemoryBytes,
        v1::Series::DiskFreeBytes => Series::DiskFreeBytes,
    })
}

fn throughput(rates: Throughput) -> v1::Throughput {
    v1::Throughput {
        records_in: rates.records_in,
        bytes_in: rates.bytes_in,
        bytes_out: rates.bytes_out,
    }
}

fn usage(usage: NodeUsage) -> v1::NodeUsage {
    v1::NodeUsage {
        version: usage.version.to_owned(),
        started_at_ms: usage.started_at.get(),
        throughput: Some(throughput(usage.throughput)),
        disk_free_bytes: usage.disk_free_bytes,
        disk_bytes: usage.disk_bytes,
        memory_bytes: usage.memory_bytes,
        processor_cores: usage.processor_cores,
        produce_p99_seconds: usage.produce_p99_seconds,
        sync_p99_seconds: usage.sync_p99_seconds,
    }
}

fn topic(topic: TopicStatistics) -> v1::TopicStatistics {
    let partitions = topic.partitions.iter().map(|it| v1::PartitionStatistics {
        partition: it.partition.get(),
        log_start_offset: it.log_start.get(),
        high_watermark: it.high_watermark.get(),
        size_bytes: it.size_bytes,
        records_per_second: it.records_per_second,
    });
    v1::TopicStatistics {
        topic: topic.topic.to_string(),
        throughput: Some(throughput(topic.throughput)),
        size_bytes: topic.size_bytes,
        records: topic.records,
        partitions: partitions.collect(),
    }
}

fn group(group: GroupStatistics) -> v1::GroupStatistics {
    let partitions = group.partitions.iter().map(|it| v1::PartitionLag {
        partition: it.partition.get(),
        committed_offset: it.committed.get(),
        high_watermark: it.high_watermark.get(),
        lag: it.lag,
        lag_seconds: it.lag_seconds,
    });
    v1::GroupStatistics {
        group: group.group.to_string(),
        topic: group.topic.to_string(),
        queue: group.kind == ProgressKind::Queue,
        kind: kind(group.kind).into(),
        lag: group.lag,
        lag_seconds: group.lag_seconds,
        retention_ratio: group.retention_ratio,
        consumed_per_second: group.consumed_per_second,
        in_flight: group.in_flight,
        delayed: group.delayed,
        dead_letters: group.dead_letters,
        partitions: partitions.collect(),
    }
}

fn details(group: &GroupStatistics) -> Option<v1::GroupDetails> {
    let has_any = group.lost > 0
        || group.unsent_dead_letters > 0
        || group.is_volatile
        || group.unmeasured_partitions > 0;
    has_any.then(|| v1::GroupDetails {
        group: group.group.to_string(),
        topic: group.topic.to_string(),
        lost: group.lost,
        unsent_dead_letters: group.unsent_dead_letters,
        volatile: group.is_volatile,
        unmeasured_partitions: group.unmeasured_partitions,
        kind: kind(group.kind).into(),
    })
}

fn kind(kind: ProgressKind) -> v1::ProgressKind {
    match kind {
        ProgressKind::Consumers => v1::ProgressKind::Consumers,
        ProgressKind::Queue => v1::ProgressKind::Queue,
        ProgressKind::Stream => v1::ProgressKind::Stream,
    }
}

fn client(client: ClientStatistics) -> v1::ClientStatistics {
    v1::ClientStatistics {
        client_id: client.client_id.to_string(),
        user: client
            .user
            .map(|it| it.name().to_owned())
            .unwrap_or_default(),
        throughput: Some(throughput(client.throughput)),
    }
}
