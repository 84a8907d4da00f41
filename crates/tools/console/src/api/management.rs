//! The two routes of RabbitMQ's management API that KEDA and Flower read.

use axum::{extract::Path, response::Response};
use quipu_client::{monitor::Statistics, operations::AmqpQueue};
use regex::Regex;
use serde_json::{Value, json};

use super::reply;
use crate::{
    error::{Error, Result},
    visit::Visit,
};

/// As in RabbitMQ.
const DEFAULT_PAGE_SIZE: usize = 100;

pub(crate) async fn queue(
    visit: Visit,
    Path((vhost, name)): Path<(String, String)>,
) -> Result<Response> {
    let queue = visit
        .client()
        .operations()
        .amqp_topology(&vhost, &name)
        .await?
        .queues
        .pop();
    let queue = queue
        .ok_or_else(|| Error::not_found(format_args!("no queue {name:?} in vhost {vhost:?}")))?;
    reply(describe(
        &queue,
        &visit.statistics(&queue.topic, "").await?,
    )?)
}

pub(crate) async fn queues(visit: Visit, Path(vhost): Path<String>) -> Result<Response> {
    let (params, statistics) = (&visit.params, visit.statistics("", "").await?);
    let mut queues = visit
        .client()
        .operations()
        .amqp_topology(&vhost, "")
        .await?
        .queues;
    let describe_all = |queues: &[AmqpQueue]| {
        queues
            .iter()
            .map(|it| describe(it, &statistics))
            .collect::<Result<Vec<_>>>()
    };
    let Some(page) = params.parse::<usize>("page")? else {
        return reply(describe_all(&queues)?);
    };
    let (total, name) = (queues.len(), params.get("name").unwrap_or_default());
    let pattern = if params.flag("use_regex")? {
        name.to_owned()
    } else {
        regex::escape(name)
    };
    let pattern = Regex::new(&format!("(?i){pattern}"))
        .map_err(|_| Error::invalid("name is not a regular expression"))?;
    queues.retain(|it| pattern.is_match(&it.name));
    let size = params
        .parse("page_size")?
        .unwrap_or(DEFAULT_PAGE_SIZE)
        .max(1);
    let items = describe_all(
        queues
            .chunks(size)
            .nth(page.saturating_sub(1))
            .unwrap_or_default(),
    )?;
    reply(json!({
        "filtered_count": queues.len(),
        "item_count": items.len(),
        "items": items,
        "page": page,
        "page_count": queues.len().div_ceil(size),
        "page_size": size,
        "total_count": total,
    }))
}

/// A queue without counts is an error, because an autoscaler would take it for an empty one.
fn describe(queue: &AmqpQueue, statistics: &Statistics) -> Result<Value> {
    let unavailable = || {
        Error::unavailable(format_args!(
            "queue {:?} does not answer: retry shortly",
            queue.name
        ))
    };
    let (waiting, locked) = queue.waiting.zip(queue.locked).ok_or_else(unavailable)?;
    let topic = statistics.topics.iter().find(|it| it.topic == queue.topic);
    let group = statistics
        .groups
        .iter()
        .find(|it| it.queue && it.topic == queue.topic && it.group == queue.topic);
    Ok(json!({
        "name": queue.name,
        "vhost": queue.vhost,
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
