//! The read-only routes of RabbitMQ's management API that tools use. Each route for a list also
//! exists without a vhost.

use std::sync::Arc;

use axum::{
    Router,
    extract::Path,
    response::{IntoResponse, Response},
    routing::get,
};
use http::StatusCode;
use quipu_client::{
    monitor::Statistics,
    operations::{AmqpBinding, AmqpExchange, AmqpQueue, AmqpTopology},
};
use regex::Regex;
use serde_json::{Value, json};

use super::reply;
use crate::{
    error::{Error, Result},
    visit::{Console, Visit},
};

/// As in RabbitMQ.
const DEFAULT_PAGE_SIZE: usize = 100;
/// The version against which `tests/amqp` compares. Clients choose their features by it.
const RABBITMQ_VERSION: &str = "4.2.5";

type Named = Path<(String, String)>;

pub(crate) fn routes() -> Router<Arc<Console>> {
    Router::new()
        .route("/api/overview", get(overview))
        .route("/api/vhosts", get(vhosts))
        .route("/api/queues", get(queues))
        .route("/api/queues/{vhost}", get(queues))
        .route("/api/queues/{vhost}/{name}", get(queue))
        .route("/api/queues/{vhost}/{name}/bindings", get(queue_bindings))
        .route("/api/exchanges", get(exchanges))
        .route("/api/exchanges/{vhost}", get(exchanges))
        .route("/api/exchanges/{vhost}/{name}", get(exchange))
        .route("/api/bindings", get(bindings))
        .route("/api/bindings/{vhost}", get(bindings))
        .route("/api/health/checks/alarms", get(health))
}

/// An empty name selects all vhosts or all queues.
async fn topology(visit: &Visit, vhost: &str, queue: &str) -> Result<AmqpTopology> {
    Ok(visit
        .client()
        .operations()
        .amqp_topology(vhost, queue)
        .await?)
}

async fn topology_of(visit: &Visit, vhost: Option<Path<String>>) -> Result<AmqpTopology> {
    topology(visit, vhost.as_ref().map_or("", |it| &it.0), "").await
}

fn missing(kind: &str, vhost: &str, name: &str) -> Error {
    Error::not_found(format_args!("no {kind} {name:?} in vhost {vhost:?}"))
}

async fn overview(visit: Visit) -> Result<Response> {
    let all = topology(&visit, "", "").await?;
    let counts = all.queues.iter().map(counts).collect::<Result<Vec<_>>>()?;
    let (waiting, locked) = counts
        .iter()
        .fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
    reply(json!({
        "product_name": "Quipu",
        "product_version": env!("CARGO_PKG_VERSION"),
        "rabbitmq_version": RABBITMQ_VERSION,
        "management_version": RABBITMQ_VERSION,
        "cluster_name": "quipu",
        "queue_totals": {
            "messages": waiting + locked,
            "messages_ready": waiting,
            "messages_unacknowledged": locked,
        },
        "object_totals": {
            "queues": all.queues.len(),
            "exchanges": all.exchanges.len(),
            "consumers": all.queues.iter().filter_map(|it| it.consumers).sum::<u32>(),
        },
    }))
}

/// Fails while `quipu cluster status` does.
async fn health(visit: Visit) -> Result<Response> {
    let problems = visit.admin().check_health().await?.problems;
    let Some(first) = problems.first() else {
        return reply(json!({"status": "ok"}));
    };
    let body = reply(json!({"status": "failed", "reason": first.message}))?;
    Ok((StatusCode::SERVICE_UNAVAILABLE, body).into_response())
}

async fn vhosts(visit: Visit) -> Result<Response> {
    let all = topology(&visit, "", "").await?.vhosts;
    list(&visit, all, |it| it, |it| Ok(json!({"name": it})))
}

async fn queues(visit: Visit, vhost: Option<Path<String>>) -> Result<Response> {
    let all = topology_of(&visit, vhost).await?.queues;
    let statistics = visit.statistics("", "").await?;
    list(
        &visit,
        all,
        |it| &it.name,
        |it| describe_queue(it, &statistics),
    )
}

async fn queue(visit: Visit, Path((vhost, name)): Named) -> Result<Response> {
    let queue = topology(&visit, &vhost, &name).await?.queues.pop();
    let queue = queue.ok_or_else(|| missing("queue", &vhost, &name))?;
    let statistics = visit.statistics(&queue.topic, "").await?;
    reply(describe_queue(&queue, &statistics)?)
}

async fn exchanges(visit: Visit, vhost: Option<Path<String>>) -> Result<Response> {
    let all = topology_of(&visit, vhost).await?.exchanges;
    list(&visit, all, |it| &it.name, |it| Ok(describe_exchange(it)))
}

async fn exchange(visit: Visit, Path((vhost, name)): Named) -> Result<Response> {
    let wanted = if name == "amq.default" { "" } else { &name };
    let all = topology(&visit, &vhost, &name).await?.exchanges;
    let found = all.iter().find(|it| it.name == wanted);
    reply(describe_exchange(
        found.ok_or_else(|| missing("exchange", &vhost, &name))?,
    ))
}

async fn bindings(visit: Visit, vhost: Option<Path<String>>) -> Result<Response> {
    let all = all_bindings(topology_of(&visit, vhost).await?);
    reply(all.iter().map(describe_binding).collect::<Value>())
}

async fn queue_bindings(visit: Visit, Path((vhost, name)): Named) -> Result<Response> {
    let found = topology(&visit, &vhost, &name).await?;
    if found.queues.is_empty() {
        return Err(missing("queue", &vhost, &name));
    }
    let mut all = all_bindings(found);
    all.retain(|it| !it.is_to_exchange && it.destination == name);
    reply(all.iter().map(describe_binding).collect::<Value>())
}

/// Adds the bindings of the default exchange.
fn all_bindings(topology: AmqpTopology) -> Vec<AmqpBinding> {
    let implicit = topology.queues.into_iter().map(|it| AmqpBinding {
        vhost: it.vhost,
        routing_key: it.name.clone(),
        destination: it.name,
        ..AmqpBinding::default()
    });
    implicit.chain(topology.bindings).collect()
}

/// Replies with all items, or with one page of those whose names match.
fn list<T>(
    visit: &Visit,
    mut all: Vec<T>,
    name_of: impl Fn(&T) -> &String,
    describe: impl Fn(&T) -> Result<Value>,
) -> Result<Response> {
    let params = &visit.params;
    let describe_all = |items: &[T]| items.iter().map(&describe).collect::<Result<Vec<_>>>();
    let Some(page) = params.parse::<usize>("page")? else {
        return reply(describe_all(&all)?);
    };
    let (total, name) = (all.len(), params.get("name").unwrap_or_default());
    let pattern = if params.flag("use_regex")? {
        name.to_owned()
    } else {
        regex::escape(name)
    };
    let pattern = Regex::new(&format!("(?i){pattern}"))
        .map_err(|_| Error::invalid("name is not a regular expression"))?;
    all.retain(|it| pattern.is_match(name_of(it)));
    let size = params
        .parse("page_size")?
        .unwrap_or(DEFAULT_PAGE_SIZE)
        .max(1);
    let items = describe_all(
        all.chunks(size)
            .nth(page.saturating_sub(1))
            .unwrap_or_default(),
    )?;
    reply(json!({
        "filtered_count": all.len(),
        "item_count": items.len(),
        "items": items,
        "page": page,
        "page_count": all.len().div_ceil(size),
        "page_size": size,
        "total_count": total,
    }))
}

fn arguments(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|_| json!({}))
}

/// A queue without counts is an error, because an autoscaler would take it for an empty one.
fn counts(queue: &AmqpQueue) -> Result<(u64, u64)> {
    queue.waiting.zip(queue.locked).ok_or_else(|| {
        Error::unavailable(format_args!(
            "queue {:?} does not answer: retry shortly",
            queue.name
        ))
    })
}

fn describe_queue(queue: &AmqpQueue, statistics: &Statistics) -> Result<Value> {
    let ((waiting, locked), arguments) = (counts(queue)?, arguments(&queue.arguments));
    let topic = statistics.topics.iter().find(|it| it.topic == queue.topic);
    let group = statistics
        .groups
        .iter()
        .find(|it| it.queue && it.topic == queue.topic && it.group == queue.topic);
    Ok(json!({
        "name": queue.name,
        "vhost": queue.vhost,
        "type": arguments["x-queue-type"].as_str().unwrap_or("classic"),
        "durable": !queue.topic.is_empty(),
        "auto_delete": queue.auto_delete,
        "exclusive": queue.exclusive,
        "arguments": arguments,
        "state": "running",
        "messages": waiting + locked,
        "messages_ready": waiting,
        "messages_unacknowledged": locked,
        "consumers": queue.consumers,
        "message_stats": {
            "publish_details": {"rate": topic.and_then(|it| it.throughput).unwrap_or_default().records_in},
            "deliver_get_details": {"rate": group.map_or(0.0, |it| it.consumed_per_second)},
        },
    }))
}

fn describe_exchange(exchange: &AmqpExchange) -> Value {
    json!({
        "name": exchange.name,
        "vhost": exchange.vhost,
        "type": exchange.r#type,
        "durable": true,
        "auto_delete": exchange.auto_delete,
        "internal": exchange.internal,
        "arguments": arguments(&exchange.arguments),
    })
}

fn describe_binding(binding: &AmqpBinding) -> Value {
    json!({
        "source": binding.source,
        "vhost": binding.vhost,
        "destination": binding.destination,
        "destination_type": if binding.is_to_exchange { "exchange" } else { "queue" },
        "routing_key": binding.routing_key,
        "arguments": arguments(&binding.arguments),
    })
}
