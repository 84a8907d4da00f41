//! The parts of a bundle about the nodes and the cluster as a whole.

use std::collections::VecDeque;

use anyhow::Result;
use quipu_client::{
    Client, Offset,
    monitor::{HistoryQuery, Series, StatisticsQuery, Throughput},
};
use serde_json::{Value, json};

use super::{
    redact,
    section::{Section, fields, time},
};

const MAX_HISTORY_ENTRIES: usize = 1000;
const SERIES: [Series; 8] = [
    Series::RecordsIn,
    Series::BytesIn,
    Series::BytesOut,
    Series::ProduceP99Seconds,
    Series::SyncP99Seconds,
    Series::ProcessorCores,
    Series::MemoryBytes,
    Series::DiskFreeBytes,
];

pub(super) fn sections(client: &Client) -> Vec<Section<'_>> {
    vec![
        ("cluster", Box::pin(nodes(client))),
        ("health", Box::pin(health(client))),
        ("resilience", Box::pin(resilience(client))),
        ("activity", Box::pin(activity(client))),
        ("settings", Box::pin(settings(client))),
        ("bucket", Box::pin(bucket(client))),
        ("mirrors", Box::pin(mirrors(client))),
        ("statistics", Box::pin(statistics(client))),
        ("last_hour", Box::pin(last_hour(client))),
        ("events", Box::pin(events(client))),
        ("history", Box::pin(history(client))),
    ]
}

async fn nodes(client: &Client) -> Result<Value> {
    let cluster = client.admin().describe_cluster().await?;
    let nodes = cluster.states.iter().map(|it| {
        let mut node =
            fields!(it; id, rack, reached, draining, metadata_voter, replicas, leaders, trouble);
        let listed = cluster.nodes.iter().find(|node| node.id == it.id);
        node["address"] = json!(listed.map(|node| &node.address));
        node
    });
    let mut object = fields!(cluster; cluster_id, controller_id, version);
    object["nodes"] = nodes.collect();
    Ok(object)
}

async fn health(client: &Client) -> Result<Value> {
    let health = client.admin().check_health().await?;
    let problems = health.problems.iter().map(|it| {
        let mut problem = fields!(it; node, topic, partitions, message);
        problem["kind"] = it.kind().as_str_name().into();
        problem
    });
    let mut object = fields!(health; partitions, uneven_replicas, uneven_leaders);
    object["problems"] = problems.collect();
    Ok(object)
}

async fn resilience(client: &Client) -> Result<Value> {
    let found = client.operations().resilience().await?;
    let nodes = found.nodes.iter();
    Ok(json!({
        "survives": found.survives.to_string(),
        "reasons": found.reasons,
        "nodes": nodes.map(|it| fields!(it; node, state, must_run, lacks)).collect::<Value>(),
    }))
}

async fn activity(client: &Client) -> Result<Value> {
    let activity = client.operations().activity().await?;
    let mut object = fields!(activity; notes, maintenance);
    let moves = activity.moves.iter();
    object["moves"] = moves
        .map(|it| fields!(it; topic, partition, leaving, joining, copied_bytes, total_bytes))
        .collect();
    Ok(object)
}

async fn settings(client: &Client) -> Result<Value> {
    let all = client.operations().config().await?;
    Ok(all
        .iter()
        .map(|it| fields!(it; name, value, is_set))
        .collect())
}

async fn mirrors(client: &Client) -> Result<Value> {
    let all = client.operations().mirrors().await?;
    Ok(all.iter().map(quipu_notation::mirrors::to_json).collect())
}

async fn bucket(client: &Client) -> Result<Value> {
    let bucket = client.operations().bucket().await?;
    let mut object = fields!(bucket; url, read_only, problems, notes, restoring_partitions);
    object["newest_point"] = bucket.points.last().map(|it| time(it.time_ms)).into();
    let topics = bucket.topics.iter().filter(|_| !bucket.url.is_empty());
    object["topics"] = topics
        .map(|it| fields!(it; topic, local_bytes, bucket_bytes, objects, pending_bytes))
        .collect();
    Ok(object)
}

fn with_rates(mut object: Value, rates: Option<Throughput>) -> Value {
    let rates = rates.unwrap_or_default();
    object["per_second"] = fields!(rates; records_in, bytes_in, bytes_out);
    object
}

async fn statistics(client: &Client) -> Result<Value> {
    let query = StatisticsQuery::default();
    let all = client.monitor().statistics(&query).await?;
    let nodes = all.nodes.iter().map(|(id, it)| {
        let mut node = fields!(it; version, disk_free_bytes, disk_bytes, memory_bytes,
            processor_cores, produce_p99_seconds, sync_p99_seconds);
        (node["id"], node["started_at"]) = (json!(id), time(it.started_at_ms));
        with_rates(node, it.throughput)
    });
    let topics = all.topics.iter();
    let topics =
        topics.map(|it| with_rates(fields!(it; topic, size_bytes, records), it.throughput));
    let groups = all.groups.iter().map(|it| {
        fields!(it; group, topic, queue, lag, lag_seconds, retention_ratio, consumed_per_second,
            in_flight, delayed, dead_letters)
    });
    let clients = all.clients.iter();
    let clients = clients.map(|it| with_rates(fields!(it; client_id, user), it.throughput));
    Ok(json!({
        "missing_nodes": all.missing_nodes,
        "nodes": nodes.collect::<Value>(),
        "topics": topics.collect::<Value>(),
        "groups": groups.collect::<Value>(),
        "clients": clients.collect::<Value>(),
    }))
}

async fn last_hour(client: &Client) -> Result<Value> {
    let query = HistoryQuery {
        series: SERIES.map(i32::from).into(),
        ..HistoryQuery::default()
    };
    let history = client.monitor().history(None, &query).await?;
    let mut object = fields!(history; interval_ms, incomplete);
    object["start"] = time(history.start_ms);
    for (series, column) in SERIES.iter().zip(&history.columns) {
        // As an array, each value would take a line.
        let values: Vec<_> = column.iter().map(f32::to_string).collect();
        let name = series.as_str_name().trim_start_matches("SERIES_");
        object[name.to_lowercase()] = values.join(" ").into();
    }
    Ok(object)
}

async fn events(client: &Client) -> Result<Value> {
    let events = client.monitor().events(None).await?;
    let events = events.iter().map(|it| {
        let mut event = fields!(it; node_id, error, message);
        event["time"] = time(it.time_ms);
        event
    });
    Ok(events.collect())
}

async fn history(client: &Client) -> Result<Value> {
    let (mut newest, mut next) = (VecDeque::new(), Some(Offset::ZERO));
    while let Some(from) = next {
        let page = client.access().history(from).await?;
        newest.extend(page.entries);
        newest.drain(..newest.len().saturating_sub(MAX_HISTORY_ENTRIES));
        next = page.next_offset;
    }
    let entries = newest.iter().map(|it| {
        json!({
            "time": time(it.timestamp.get()),
            "principal": it.principal,
            "change": redact::change(&it.description),
        })
    });
    Ok(entries.collect())
}
