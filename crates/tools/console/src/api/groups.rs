//! The routes for consumer groups, queues and dead letters.

use axum::{extract::Path, response::Response};
use bytes::Bytes;
use quipu_client::{Change, ErrorReason, QueueName};
use quipu_notation::blockers;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{parse_body, plans, reply};
use crate::{
    dead_letters::{self, LetterId, Selection},
    error::{Error, Result},
    offsets,
    records::{Bookmark, Cursor},
    topic_path::TopicPath,
    views,
    visit::Visit,
};

const MAX_BLOCKERS: usize = 10;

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
    let report = visit.report("", "").await?;
    let mut listing = views::queues(&visit, &report, &visit.owners().await?)?;
    let blockers = views::queue_blockers(&visit, &report)
        .await
        .unwrap_or_default();
    listing
        .items
        .iter_mut()
        .for_each(|it| it.hold_back(&blockers));
    reply(listing)
}

pub(super) async fn describe(visit: Visit, Path(group): Path<String>) -> Result<Response> {
    let described = visit.admin().describe_group(&group).await?;
    let report = visit.report("", &group).await?;
    let statistics = &report.statistics;
    let details = report.groups.iter().map(|it| it.details);
    let mut blockers = blockers::find(visit.client(), &statistics.groups).await;
    if let Some(blockers) = &mut blockers {
        blockers.truncate(MAX_BLOCKERS);
    }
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
    if let Some(plan) = plans::dry_run(&visit, &Change::delete_group(&group)).await? {
        return Ok(plan);
    }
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
    let moves = offsets::compare(&visit, &group, &topic, &targets).await?;
    if is_applied {
        let offsets = offsets::of(&topic, &targets);
        visit.admin().alter_group_offsets(&group, &offsets).await?;
        return reply(json!({ "offsets": moves, "applied": true }));
    }
    let change = Change::reset_offsets(&group, &offsets::of(&topic, &targets));
    let plan = match visit.client().plans().prepare(&change).await {
        // The offsets help to decide whether to stop the group.
        Err(error) if error.is(ErrorReason::GroupNotEmpty) => Value::Null,
        plan => plans::to_json(&plan?),
    };
    reply(json!({ "offsets": moves, "applied": false, "plan": plan }))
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
    let (queue, selection) = (QueueName { topic, group }, selection(&visit)?);
    if visit.params.flag("dry_run")? {
        return letter_plan(&visit, &queue, &selection).await;
    }
    let summary = dead_letters::redrive(&visit, &queue, &selection).await?;
    reply(json!({ "sent": summary.sent, "skipped": summary.skipped }))
}

pub(super) async fn discard(
    visit: Visit,
    TopicPath((topic, group)): TopicPath<(String, String)>,
) -> Result<Response> {
    let (queue, selection) = (QueueName { topic, group }, selection(&visit)?);
    if visit.params.flag("dry_run")? {
        return letter_plan(&visit, &queue, &selection).await;
    }
    let count = dead_letters::discard(&visit, &queue, &selection).await?;
    reply(json!({ "discarded": count }))
}

async fn letter_plan(visit: &Visit, queue: &QueueName, selection: &Selection) -> Result<Response> {
    let Selection::All = selection else {
        return Err(Error::invalid("dry_run needs all=true"));
    };
    reply(json!({ "plan": plans::to_json(&dead_letters::plan(visit, queue).await?) }))
}

fn selection(visit: &Visit) -> Result<Selection> {
    let params = &visit.params;
    params.accept_only(&["all", "letter", "plan", "dry_run"])?;
    let letters = LetterId::parse_all(params.all("letter"))?;
    match (
        letters.is_empty(),
        params.flag("all")?,
        params.parse("plan")?,
    ) {
        (false, false, None) => Ok(Selection::Letters(letters)),
        (true, true, None) => Ok(Selection::All),
        (true, _, Some(plan)) => Ok(Selection::Planned(Box::new(plan))),
        _ => Err(Error::invalid(
            "give either letter=PARTITION:OFFSET or all=true",
        )),
    }
}
