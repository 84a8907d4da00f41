//! The routes for consumer groups, queues and dead letters.

use axum::{extract::Path, response::Response};
use bytes::Bytes;
use quipu_client::QueueName;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{parse_body, reply};
use crate::{
    blockers,
    dead_letters::{self, LetterId},
    error::{Error, Result},
    offsets,
    records::{Bookmark, Cursor},
    topic_path::TopicPath,
    views,
    visit::Visit,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SetOffsets {
    topic: String,
    to: Option<String>,
    cursor: Option<String>,
    topic_id: Option<String>,
}

pub(super) async fn list(visit: Visit) -> Result<Response> {
    reply(views::groups(&visit, &visit.owners().await?).await?)
}

pub(super) async fn queues(visit: Visit) -> Result<Response> {
    reply(views::queues(&visit, &visit.owners().await?).await?)
}

pub(super) async fn describe(visit: Visit, Path(group): Path<String>) -> Result<Response> {
    let described = visit.admin().describe_group(&group).await?;
    let report = visit.report("", &group).await?;
    let statistics = &report.statistics;
    let details = report.groups.iter().map(|it| it.details);
    let blockers = blockers::find(&visit, &statistics.groups).await;
    let offsets = statistics.groups.iter().flat_map(|progress| {
        progress.partitions.iter().map(|partition| {
            json!({
                "topic": progress.topic,
                "partition": partition.partition,
                "offset": partition.committed_offset,
                "lag": partition.lag,
                "lag_seconds": partition.lag_seconds,
            })
        })
    });
    let members = described.members.iter();
    let members = members.map(|member| json!({ "id": member.id, "client_id": member.client_id }));
    reply(json!({
        "group": group,
        "state": described.group.as_ref().map(|group| &group.state),
        "members": members.collect::<Value>(),
        "offsets": offsets.collect::<Value>(),
        "blocking_transactions": blockers,
        "missing_nodes": statistics.missing_nodes,
        "unmeasured_partitions": details.map(|it| it.unmeasured_partitions).sum::<u32>(),
        "has_hidden_topics": report.partial_groups.contains(&group),
    }))
}

pub(super) async fn delete(visit: Visit, Path(group): Path<String>) -> Result<Response> {
    visit.params.accept_only(&[])?;
    visit.admin().delete_group(&group).await?;
    reply(json!({}))
}

pub(super) async fn set_offsets(
    visit: Visit,
    Path(group): Path<String>,
    body: Bytes,
) -> Result<Response> {
    visit.params.accept_only(&["dry_run"])?;
    let is_applied = !visit.params.flag("dry_run")?;
    let SetOffsets {
        topic,
        to,
        cursor,
        topic_id,
    } = parse_body(&body)?;
    let topic = visit.client().operations().resolve_topic(&topic).await?;
    let mut targets: Bookmark = match (to, cursor) {
        (Some(to), None) => offsets::resolve(&visit, &topic, None, to.parse()?).await?,
        (None, Some(cursor)) => cursor.parse().map_err(Error::invalid)?,
        _ => {
            return Err(Error::invalid(
                "give exactly one of the fields to and cursor",
            ));
        }
    };
    if let Some(id) = topic_id.as_deref() {
        Cursor::topic_id(&visit.admin(), &topic, Some(id)).await?;
    }
    targets.identify(&visit.admin(), &topic).await?;
    targets.offsets().check(&visit.admin(), &topic).await?;
    let plan = offsets::compare(&visit, &group, &topic, &targets).await?;
    if is_applied {
        offsets::commit(&visit, &group, &topic, &targets).await?;
    }
    reply(json!({ "offsets": plan, "applied": is_applied }))
}

pub(super) async fn subscriptions(visit: Visit) -> Result<Response> {
    reply(crate::subscriptions::list(&visit).await?)
}

pub(super) async fn dead_letters(
    visit: Visit,
    TopicPath((topic, group)): TopicPath<(String, String)>,
) -> Result<Response> {
    let letters = dead_letters::list(&visit, &QueueName { topic, group }).await?;
    let items = letters.items.iter().map(|letter| {
        let mut object = letter.preview.to_json(&letters.topic, letter.partition);
        object["failure"] = json!(letter.failure.as_ref().map(|failure| json!({
            "partition": failure.partition,
            "offset": failure.offset.get(),
            "attempts": failure.attempts,
            "failed_at": failure.failed_at.get(),
            "cause": failure.cause,
        })));
        object
    });
    reply(
        json!({ "items": items.collect::<Value>(), "page": letters.page, "more": letters.has_more }),
    )
}

pub(super) async fn redrive(
    visit: Visit,
    TopicPath((topic, group)): TopicPath<(String, String)>,
) -> Result<Response> {
    let selection = selection(&visit)?;
    let summary = dead_letters::redrive(&visit, &QueueName { topic, group }, &selection).await?;
    reply(json!({ "sent": summary.sent, "skipped": summary.skipped }))
}

pub(super) async fn discard(
    visit: Visit,
    TopicPath((topic, group)): TopicPath<(String, String)>,
) -> Result<Response> {
    let selection = selection(&visit)?;
    let count = dead_letters::discard(&visit, &QueueName { topic, group }, &selection).await?;
    reply(json!({ "discarded": count }))
}

/// Returns nothing if all dead letters are selected.
fn selection(visit: &Visit) -> Result<Vec<LetterId>> {
    visit.params.accept_only(&["all", "letter"])?;
    let selection = LetterId::parse_all(visit.params.all("letter"))?;
    if selection.is_empty() != visit.params.flag("all")? {
        return Err(Error::invalid(
            "give either letter=PARTITION:OFFSET or all=true",
        ));
    }
    Ok(selection)
}
