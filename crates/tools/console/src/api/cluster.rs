//! The routes about the cluster as a whole.

use axum::{extract::Path, response::Response};
use quipu_client::{
    monitor::{GroupKind, HistoryQuery, HistoryRange, Series},
    operations::mirrors::ReviewPromotionRequest,
};
use quipu_notation::mirrors;
use serde_json::{Map, Value, json};

use super::reply;
use crate::{
    bucket::BucketView,
    error::{Error, Result},
    views,
    visit::Visit,
};

pub(super) async fn health(visit: Visit) -> Result<Response> {
    let health = visit.admin().check_health().await?;
    let problems = health.problems.iter().map(|problem| {
        json!({
            "kind": problem.kind().as_str_name(),
            "node": (problem.node > 0).then_some(problem.node),
            "topic": (!problem.topic.is_empty()).then_some(&problem.topic),
            "partitions": problem.partitions,
            "message": problem.message,
            "waits_for": problem.waits_for,
        })
    });
    reply(json!({
        "cluster_id": health.cluster_id,
        "nodes": health.nodes,
        "partitions": health.partitions,
        "problems": problems.collect::<Value>(),
    }))
}

pub(super) async fn nodes(visit: Visit) -> Result<Response> {
    let statistics = visit.statistics("", "").await?;
    let nodes = views::nodes(&visit, &statistics).await?;
    let nodes = nodes.iter().map(|node| {
        let mut object = json!(node);
        if let Some(usage) = &node.usage {
            object["version"] = json!(usage.version);
            object["disk_free_bytes"] = json!(usage.disk_free_bytes);
            object["memory_bytes"] = json!(usage.memory_bytes);
            object["processor_cores"] = json!(usage.processor_cores);
        }
        object
    });
    reply(json!({ "items": nodes.collect::<Value>() }))
}

pub(super) async fn mirrors(visit: Visit) -> Result<Response> {
    let all = visit.client().operations().mirrors().await?;
    reply(json!({"items": all.iter().map(mirrors::to_json).collect::<Value>()}))
}

pub(super) async fn promotion(visit: Visit, Path(name): Path<String>) -> Result<Response> {
    let request = ReviewPromotionRequest {
        name,
        topics: Vec::new(),
    };
    let review = visit
        .client()
        .operations()
        .review_promotion(&request)
        .await?;
    reply(mirrors::review_json(&review))
}

pub(super) async fn bucket(visit: Visit) -> Result<Response> {
    let status = visit.client().operations().bucket().await?;
    reply(BucketView::new(status, &visit.params)?)
}

pub(super) async fn events(visit: Visit) -> Result<Response> {
    let node = visit.params.parse("node")?;
    let events = visit.client().monitor().events(node).await?;
    let events = events.iter().map(|event| {
        json!({
            "node": event.node_id,
            "timestamp": event.time_ms,
            "level": if event.error { "error" } else { "warning" },
            "message": event.message,
        })
    });
    reply(json!({ "items": events.collect::<Value>() }))
}

pub(super) async fn history(visit: Visit) -> Result<Response> {
    let params = &visit.params;
    let names: String = params.require("series")?;
    let series = names.split(',').map(|name| {
        let series = Series::from_str_name(&format!("SERIES_{}", name.to_uppercase()));
        let unknown =
            || format!("series {name:?} is unknown: use a name such as records_in or lag");
        series
            .map(i32::from)
            .ok_or_else(|| Error::invalid(unknown()))
    });
    let range = match params.get("range") {
        None | Some("1h") => HistoryRange::Hour,
        Some("24h") => HistoryRange::Day,
        Some(_) => return Err(Error::invalid("range is invalid: use 1h or 24h")),
    };
    let query = HistoryQuery {
        series: series.collect::<Result<_>>()?,
        range: range.into(),
        topic: params.parse("topic")?.unwrap_or_default(),
        group: params.parse("group")?.unwrap_or_default(),
    };
    let monitor = visit.client().monitor();
    let kind = match params.get("kind") {
        None => None,
        Some("consumers") => Some(GroupKind::Consumers),
        Some("queue") => Some(GroupKind::Queue),
        Some("stream") => Some(GroupKind::Stream),
        Some(_) => {
            return Err(Error::invalid(
                "kind is invalid: use consumers, queue or stream",
            ));
        }
    };
    let history = match (params.parse("node")?, kind) {
        (node, None) => monitor.history(node, &query).await?,
        (None, Some(kind)) => monitor.group_history(kind, &query).await?,
        (Some(_), Some(_)) => return Err(Error::invalid("give only one of node and kind")),
    };
    let columns = names.split(',').zip(history.columns);
    let columns = columns.map(|(name, values)| (name.to_owned(), json!(values)));
    reply(json!({
        "start": history.start_ms,
        "interval_ms": history.interval_ms,
        "incomplete": history.incomplete,
        "series": columns.collect::<Map<_, _>>(),
    }))
}

pub(super) async fn clients(visit: Visit) -> Result<Response> {
    reply(views::clients(&visit).await?)
}

pub(super) async fn transactions(visit: Visit) -> Result<Response> {
    reply(views::transactions(&visit).await?)
}

pub(super) async fn principals(visit: Visit) -> Result<Response> {
    let insecure = || Error::not_found("the cluster has no users: start it with certificates");
    reply(views::principals(&visit).await?.ok_or_else(insecure)?)
}
