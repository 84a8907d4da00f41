//! Shows a change with its command, and applies it after the visitor has confirmed it.

use bytes::Bytes;
use maud::{Markup, html};
use quipu_client::Schema;

use super::{
    format,
    layout::{self, Page},
    links,
    table::{number, table},
};
use crate::{
    change::Change,
    error::{Error, Result},
    listing::PAGE_ROWS,
    offsets,
    params::Params,
    record_form::NewRecord,
    records::{Encoded, Part},
    visit::Visit,
};

pub(super) async fn page(visit: Visit, body: Bytes) -> Page {
    let form = Params::decode(&body);
    let change = Change::from_form(&visit, &form).await?;
    let (title, back) = describe(&change);
    let command = html! { h2 { "The same change on the command line" } (layout::commands(&change.command())) };
    let topic_id = id_of_topic(&visit, &change).await;
    let content = match (form.get("confirm"), change.name_to_confirm()) {
        (None, name) => html! {
            (preview(&visit, &change).await?)
            (command)
            (layout::change_form(&visit, &form.fields().collect::<Vec<_>>(), html! {
                @if let Some(id) = &topic_id { input type="hidden" name="topic_id" value=(id); }
                @if let Some(name) = name {
                    label { span { "This cannot be undone. Type " b { (name) } " to confirm" } input name="confirm" required autocomplete="off"; }
                    button.danger { "Apply" }
                } @else {
                    button.primary name="confirm" value="true" { "Apply" }
                }
                a.button href=(back) { "Cancel" }
            }))
        },
        (Some(typed), Some(name)) if typed != name => {
            return Err(Error::invalid(format_args!(
                "nothing was changed: go back and type {name:?}"
            )));
        }
        _ if form.get("topic_id").is_some() && form.get("topic_id") != topic_id.as_deref() => {
            return Err(Error::not_found(
                "nothing was changed: the topic was deleted or created again meanwhile, or cannot be read. Open its page again",
            ));
        }
        (Some(_), _) => html! {
            p.notice.good role="status" { (change.apply(&visit).await?) }
            (command)
            p.controls { a #continue .button.primary href=(back) { "Continue" } }
        },
    };
    layout::page(&visit, "", &title, content)
}

/// Requests name a topic, so a confirmation would reach its successor too. A volatile queue has no
/// topic.
async fn id_of_topic(visit: &Visit, change: &Change) -> Option<String> {
    let described = visit.admin().describe_topic(change.topic_at_risk()?).await;
    Some(described.ok()?.topic?.id)
}

/// Returns a title, and the address of the page that shows the effect.
fn describe(change: &Change) -> (String, String) {
    match change {
        Change::CreateTopic(topic) => (format!("Create topic {}", topic.name), "/topics".into()),
        Change::AlterTopic { topic, name, .. } => (
            format!("Change {name} of {topic}"),
            links::topic(topic) + "/settings",
        ),
        Change::DeleteTopic { topic } => (
            format!("Delete topic {topic} and all its records"),
            "/topics".into(),
        ),
        Change::TransferLeader {
            topic,
            partition,
            to,
        } => (
            format!("Make node {to} the leader of {topic}, partition {partition}"),
            links::topic(topic) + "/partitions",
        ),
        Change::Produce { topic, .. } => (
            format!("Produce a record to {topic}"),
            links::records(topic),
        ),
        Change::DeleteRecords { topic, .. } => {
            (format!("Delete records of {topic}"), links::records(topic))
        }
        Change::RegisterSchema { subject, .. } => (
            format!("Register a schema in {subject}"),
            links::subject(subject, None),
        ),
        Change::CopyRecord { to, .. } => (format!("Copy a record to {to}"), links::records(to)),
        Change::ResetOffsets { group, topic, .. } => (
            format!("Reset the offsets of {group} in {topic}"),
            links::group(group),
        ),
        Change::DeleteGroup { group } => (
            format!("Delete group {group} and its offsets"),
            "/groups".into(),
        ),
        Change::PurgeQueue(queue) => (
            format!("Drop all messages of queue {}", queue.group),
            links::queue(&queue.topic, &queue.group),
        ),
        Change::Redrive(queue, selection) => (
            match selection.len() {
                0 => format!("Send all dead letters back to {}", queue.group),
                1 => format!("Send 1 dead letter back to {}", queue.group),
                count => format!("Send {count} dead letters back to {}", queue.group),
            },
            links::dead_letters(&queue.topic, &queue.group),
        ),
        Change::Discard(queue, selection) => (
            match selection.len() {
                0 => format!("Discard all dead letters of {}", queue.group),
                1 => format!("Discard 1 dead letter of {}", queue.group),
                count => format!("Discard {count} dead letters of {}", queue.group),
            },
            links::dead_letters(&queue.topic, &queue.group),
        ),
        Change::AbortTransaction { id, .. } => (
            format!("Abort the transaction of {id}"),
            "/transactions".into(),
        ),
        Change::DrainNode(node) => (
            format!("Move all replicas away from node {node}"),
            "/nodes".into(),
        ),
        Change::Maintenance { node, is_starting } => {
            let verb = if *is_starting { "Start" } else { "End" };
            (
                format!("{verb} the maintenance of node {node}"),
                "/nodes".into(),
            )
        }
    }
}

async fn preview(visit: &Visit, change: &Change) -> Result<Markup> {
    Ok(html! {
        @match change {
            Change::ResetOffsets { group, topic, partition, to } => (reset_preview(visit, group, (topic, *partition), to).await?),
            Change::Produce { new, .. } => (record_preview(new)),
            Change::RegisterSchema { subject, schema } => (schema_preview(visit, subject, schema).await?),
            Change::DeleteRecords { topic, deletion, .. } => {
                @let (deleted, kept) = deletion.count(&visit.admin(), topic).await?;
                (layout::figures(&[("Records to delete", format::count(deleted)), ("Records to keep", format::count(kept))]))
                p { "The position is looked up again when you apply the change." }
            }
            Change::AbortTransaction { started_at, .. } => p {
                "The transaction has been open since " (format::time(*started_at)) ". Its records are discarded. "
                "Most Kafka clients then fail, and their application must create a new producer."
            },
            Change::Redrive(queue, _) => p {
                "The messages are appended to " (queue.topic) " again. Other queues of the topic skip them, "
                "but consumer groups read them."
            },
            Change::DrainNode(_) => p {
                "The node receives no replicas again. The command below also removes it from the cluster once it is empty."
            },
            Change::Discard(..) => p {
                "The dead letters are no longer counted, listed or sent back. "
                "The dead-letter topic keeps their records until its retention ends."
            },
            _ => {}
        }
    })
}

fn record_preview(new: &NewRecord) -> Markup {
    html! {
        @for (part, encoded) in &new.parts {
            @match encoded {
                Encoded::With(it) => p { "The " (part.name()) " is encoded with " (links::schema(it)) "." },
                Encoded::NoSchema if *part == Part::Value => p { "The topic has no schema, so the value is stored as typed." },
                Encoded::NoSchema => {}
                Encoded::Unknown(reason) => p.notice {
                    "The " (part.name()) " is stored as typed, because " (reason) ". If it should have a schema, consumers fail on it."
                },
            }
        }
        @if new.record.value.is_none() {
            p { "The record is a tombstone. It deletes its key in a compacted topic." }
        } @else if new.parts.is_empty() {
            p.notice { "The record is stored as typed. Consumers that expect a schema fail on it." }
        }
    }
}

async fn schema_preview(visit: &Visit, subject: &str, schema: &Schema) -> Result<Markup> {
    let problems = visit.client().schemas().check(subject, schema).await?;
    Ok(html! {
        @if problems.is_empty() { p.notice { "The schema is valid, and compatible with the subject." } }
        @for problem in &problems { p.notice.bad { "The subject refuses the schema: " (problem) } }
    })
}

async fn reset_preview(
    visit: &Visit,
    group: &str,
    (topic, partition): (&str, Option<u32>),
    to: &str,
) -> Result<Markup> {
    let targets = offsets::resolve(visit, topic, partition, to.parse()?).await?;
    let changes = offsets::compare(visit, group, topic, &targets).await?;
    let moves = || changes.iter().filter_map(|it| Some((it.from?, it.to)));
    let repeated = moves().map(|(from, to)| from.saturating_sub(to)).sum();
    let skipped = moves().map(|(from, to)| to.saturating_sub(from)).sum();
    let rows = html! {
        @for it in changes.iter().take(PAGE_ROWS) {
            tr {
                td.number { (it.partition) }
                td.number { (it.from.map_or_else(|| "–".to_owned(), |from| from.to_string())) }
                td.number { (it.to) }
            }
        }
    };
    Ok(html! {
        p { "The group must have no members. The new offsets are looked up again when you apply the change." }
        (layout::figures(&[("Records read again", format::count(repeated)), ("Records skipped", format::count(skipped))]))
        (table("New offsets", &[number("Partition"), number("Current offset"), number("New offset")], rows))
    })
}
