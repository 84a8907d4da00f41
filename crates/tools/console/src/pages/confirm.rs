//! Shows a change with its command, and applies it after the visitor has confirmed it.

use axum::{
    extract::rejection::BytesRejection,
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use http::StatusCode;
use maud::{Markup, html};
use quipu_client::{DeleteBefore, Outcome, Plan};

use super::{
    format, layout, links,
    table::{number, table},
};
use crate::{
    change::Change,
    dead_letters,
    error::{Error, Result},
    feasibility,
    listing::PAGE_ROWS,
    offsets,
    params::Params,
    record_form::NewRecord,
    records::{Encoded, Part},
    visit::Visit,
};

/// A form has up to three bytes for each one of a record, and topics take 1 MiB by default.
pub(super) const MAX_FORM_BYTES: usize = 4 << 20;
/// Browsers need seconds to lay out a megabyte of text.
const MAX_COMMAND_BYTES: usize = 64 << 10;

/// The part of the page below its title.
struct Answer {
    status: StatusCode,
    content: Markup,
}

pub(super) async fn page(visit: Visit, body: Result<Bytes, BytesRejection>) -> Result<Response> {
    let form = Params::decode(&body.map_err(|rejection| {
        let advice =
            "a form can have 4 MiB when it is encoded. Use quipu produce for a larger record";
        Error::new(
            rejection.status(),
            format_args!("the form did not arrive whole: {advice}"),
        )
    })?);
    let change = Change::from_form(&visit, &form)
        .await
        .map_err(Error::definite)?;
    let (title, back) = describe(&change);
    let Answer { status, content } = match form.get("confirm") {
        None => Answer {
            status: StatusCode::OK,
            content: review(&visit, &change, &form, &back, false)
                .await
                .map_err(Error::definite)?,
        },
        Some(_) => apply(&visit, &change, &form, &back).await?,
    };
    Ok((status, layout::page(&visit, "", &title, content)?).into_response())
}

/// Makes a confirmed change. After a refusal, the page still has all that was typed.
async fn apply(visit: &Visit, change: &Change, form: &Params, back: &str) -> Result<Answer> {
    let plan: Option<Plan> = form.parse("plan")?;
    let name = name_to_type(change, plan.as_ref());
    if let Some(name) = name.filter(|it| Some(it.as_str()) != form.get("confirm")) {
        let content = html! {
            p.notice.bad role="alert" { "Nothing was changed, because the name was mistyped. Type " b { (name) } "." }
            (review(visit, change, form, back, false).await?)
        };
        let status = StatusCode::BAD_REQUEST;
        return Ok(Answer { status, content });
    }
    let (status, content) = match change.apply(visit, form).await {
        Ok(result) => (
            StatusCode::OK,
            html! {
                p.notice.good role="status" { (result) }
                (command(change))
                p.controls { a #continue .button.primary href=(back) { "Continue" } }
            },
        ),
        Err(error) if error.needs_plan => (
            StatusCode::OK,
            html! {
                p.notice.bad role="alert" { "Nothing was changed, because the change now loses more than its review has shown." }
                (review(visit, change, form, back, true).await?)
            },
        ),
        Err(error) if error.status == StatusCode::UNAUTHORIZED => return Err(error),
        Err(error) => (error.status, failure(visit, change, form, back, &error)),
    };
    Ok(Answer { status, content })
}

fn failure(visit: &Visit, change: &Change, form: &Params, back: &str, error: &Error) -> Markup {
    html! {
        p.notice.bad role="alert" { (error.message) }
        @if error.outcome == Outcome::Indefinite {
            p { "The change may have taken effect despite this error. Check before you repeat it." }
        }
        (command(change))
        (layout::change_form(visit, &Vec::from_iter(form.fields()), html! {
            @if error.status == StatusCode::SERVICE_UNAVAILABLE { button.primary { "Try again" } }
            a #cancel .button href=(back) { "Back" }
        }))
    }
}

fn command(change: &Change) -> Markup {
    let command = change.command();
    html! {
        @if command.len() <= MAX_COMMAND_BYTES {
            h2 { "The same change on the command line" }
            (layout::commands(&command))
        }
    }
}

fn name_to_type(change: &Change, plan: Option<&Plan>) -> Option<String> {
    let has_loss = plan.is_some_and(|it| !it.losses().is_empty());
    change.name_to_confirm().filter(|_| has_loss)
}

/// Shows the change, and the form that confirms it. The form carries the plan, so the confirmation
/// does no more than was shown.
async fn review(
    visit: &Visit,
    change: &Change,
    form: &Params,
    back: &str,
    is_repeated: bool,
) -> Result<Markup> {
    feasibility::check(visit, change).await?;
    let plan = change.plan(visit, is_repeated).await?;
    if matches!(change, Change::Redrive(..) | Change::Discard(..))
        && plan.as_ref().and_then(Plan::records) == Some(0)
    {
        return Err(Error::not_found(dead_letters::NO_LETTERS));
    }
    let producer = match change {
        Change::Produce { .. } | Change::CopyRecord { .. } => {
            Some(visit.client().new_producer_id().await?)
        }
        _ => None,
    };
    let fields = form
        .fields()
        .filter(|it| !["plan", "producer", "confirm"].contains(&it.0));
    Ok(html! {
        @if let Some(plan) = plan.as_ref().filter(|_| !matches!(change, Change::Redrive(..))) { (losses(plan)) }
        (preview(visit, change, plan.as_ref()).await?)
        (command(change))
        (layout::change_form(visit, &fields.collect::<Vec<_>>(), html! {
            @if let Some(plan) = &plan { input type="hidden" name="plan" value=(plan.token()); }
            @if let Some(id) = producer { input type="hidden" name="producer" value=(id); }
            @if let Some(name) = name_to_type(change, plan.as_ref()) {
                label { span { "This cannot be undone. Type " b { (name) } " to confirm" } input name="confirm" required autocomplete="off"; }
                button.danger { "Apply" }
            } @else {
                button.primary name="confirm" value="true" { "Apply" }
            }
            a #cancel .button href=(back) { "Cancel" }
        }))
    })
}

fn losses(plan: &Plan) -> Markup {
    html! {
        @for detail in plan.details() { p { "This changes " (detail) "." } }
        @for loss in plan.losses() { p.notice.bad { "Loss: " (loss) "." } }
        @if plan.losses().is_empty() { p.notice { "At present, this change loses nothing." } }
    }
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
        Change::CancelDrain(node) => (format!("Keep node {node} in the cluster"), "/nodes".into()),
        Change::FinishDrain(node) => (
            format!("Remove node {node} from the cluster"),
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

async fn preview(visit: &Visit, change: &Change, plan: Option<&Plan>) -> Result<Markup> {
    Ok(html! {
        @match change {
            Change::ResetOffsets { group, topic, partition, to } => (reset_preview(visit, group, (topic, *partition), to).await?),
            Change::Produce { new, .. } => (record_preview(new)),
            Change::RegisterSchema { .. } => p.notice { "The schema is valid, and compatible with the subject." },
            Change::AlterTopic { name, .. } if name.starts_with("retention.") => p {
                "Retention runs every 30 seconds, and deletes only whole closed segments. A segment closes when it "
                "has " code { "segment.bytes" } ", or when its first record is older than " code { "segment.ms" }
                " or " code { "retention.ms" } ". Some older records can therefore stay for a while."
            },
            Change::DeleteRecords { first_kept: DeleteBefore::Time(_), .. } => p {
                "Each partition keeps everything from its first record of this time or later. Older records after that one stay too."
            },
            Change::FinishDrain(_) => p { "The node has no replicas left. After its removal, it cannot return with this id." },
            Change::CancelDrain(_) => p { "The node stays, and receives its share of the replicas again." },
            Change::AbortTransaction { started_at, .. } => p {
                "The transaction has been open since " (format::time(*started_at)) ". Its records are discarded. "
                "Most Kafka clients then fail, and their application must create a new producer."
            },
            Change::Redrive(..) => {
                @if let Some(count) = plan.and_then(Plan::records) { (layout::figures(&[("Dead letters", format::count(count))])) }
                p { "Only this queue gets the messages again. The other readers of the topic do not." }
            }
            Change::DrainNode(_) => p {
                "The node receives no replicas again. Once it is empty, finish the drain on its page. The command below does both."
            },
            Change::Discard(..) => p {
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

async fn reset_preview(
    visit: &Visit,
    group: &str,
    (topic, partition): (&str, Option<u32>),
    to: &str,
) -> Result<Markup> {
    let targets = offsets::resolve(visit, topic, partition, to.parse()?).await?;
    let changes = offsets::compare(visit, group, topic, &targets).await?;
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
        (table("New offsets", &[number("Partition"), number("Current offset"), number("New offset")], rows))
    })
}
