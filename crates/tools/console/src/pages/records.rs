//! The newest records of a topic, with search and tail.
//!
//! The page shows one step of a search. `records.js` requests the following steps, and moves their
//! rows into the first page.

use axum::response::{IntoResponse, Response};
use http::StatusCode;
use maud::{Markup, html};
use tokio::join;

use super::{
    format, layout, links,
    table::{number, table, text},
    topics::with_tabs,
};
use crate::{
    error::Result,
    params::Params,
    record_form::RecordForm,
    records::{self, Encoded, Fit, Found, Part, SearchStep},
    topic_path::TopicPath,
    visit::Visit,
};

pub(super) async fn page(visit: Visit, TopicPath(topic): TopicPath<String>) -> Result<Response> {
    // A page must also appear beside an open transaction, and while the quorum is lost.
    let config = quipu_client::ConsumerConfig {
        awaits_transactions: false,
        allow_stale: true,
        ..records::consumer_config(&visit.params)?
    };
    // The visitor needs the form to correct a condition, or to choose a partition that is up.
    let (step, schema) = join!(
        records::search(&visit, &topic, config),
        records::topic_schema(&visit, &topic, Part::Value)
    );
    let has_schema = matches!(schema, Ok(Encoded::With(_)));
    let mut status = StatusCode::OK;
    let results = match step {
        Ok(step) => results(&visit.params, &topic, &step, has_schema),
        Err(error) if error.status == StatusCode::BAD_REQUEST => {
            let message = error
                .message
                .replace("use skip_deleted=true", "choose \"Skip deleted records\"");
            html! { p.notice.bad role="alert" { (message) } }
        }
        Err(error) if error.status == StatusCode::SERVICE_UNAVAILABLE => {
            status = error.status;
            html! { p.notice.bad role="alert" { (error.message) } }
        }
        Err(error) => return Err(error),
    };
    let empty = RecordForm {
        value: Some(String::new()),
        ..RecordForm::default()
    };
    let content = html! {
        (layout::action(&visit, "Produce a record", &[("action", "produce"), ("topic", &topic)], record_fields(&empty, has_schema)))
        (layout::action(&visit, "Delete records", &[("action", "delete-records"), ("topic", &topic)], html! {
            label { "Up to: latest for all, @time such as @-7d, or an offset" input name="before" required; }
            label { "Only in partition" input name="partition" type="number" min="0" placeholder="all"; }
        }))
        (conditions(&visit.params))
        (results)
    };
    Ok((status, with_tabs(&visit, &topic, "/records", content)?).into_response())
}

/// A text area drops a line break at its start, so each one gets an extra one.
pub(super) fn record_fields(form: &RecordForm, has_schema: bool) -> Markup {
    html! {
        label { "Record key" input name="key" value=(form.key); }
        label { "To partition" input name="partition" type="number" min="0" placeholder="by key" value=[form.partition]; }
        label.wide {
            "Record value" @if has_schema { ", as JSON for its schema" }
            textarea name="value" rows="4" { "\n" (form.value.as_deref().unwrap_or_default()) }
        }
        label.wide { "Record headers, one name: value on each line" textarea name="headers" rows="2" { "\n" (form.headers) } }
        label.check { input type="checkbox" name="tombstone" value="true" checked[form.value.is_none()]; "Tombstone, without a value" }
        label.check { input type="checkbox" name="as_typed" value="true"; "Store as typed, without a schema" }
    }
}

fn conditions(params: &Params) -> Markup {
    let scopes = [
        ("", "anywhere"),
        ("key", "key"),
        ("value", "value"),
        ("headers", "headers"),
    ];
    html! {
        form.controls role="search" {
            label { "Contains" input type="search" name="text" value=[params.get("text")]; }
            label {
                "In"
                select name="in" {
                    @for (value, name) in scopes {
                        option value=(value) selected[params.get("in") == Some(value)] { (name) }
                    }
                }
            }
            label.check { input type="checkbox" name="regex" value="true" checked[params.get("regex") == Some("true")]; "Regex" }
            @let conditions = Vec::from_iter(params.all("where")).join(" and ");
            label { "Where" input name="where" size="32" placeholder="key=ada and amount>=100" value=(conditions); }
            @for field in params.all("field") { label { "JSON field" input name="field" value=(field); } }
            label { "Partition" input name="partition" type="number" min="0" placeholder="all" value=[params.get("partition")]; }
            label { "From offset or @time" input name="from" placeholder="empty: newest first" value=[params.get("from")]; }
            label { "Before offset or @time" input name="before" placeholder="@-1h" value=[params.get("before")]; }
            label.check { input type="checkbox" name="skip_deleted" value="true" checked[params.get("skip_deleted") == Some("true")]; "Skip deleted records" }
            button.primary { "Search" }
        }
    }
}

fn results(params: &Params, topic: &str, step: &SearchStep, has_schema: bool) -> Markup {
    let columns = [
        text("Time"),
        number("Partition"),
        number("Offset"),
        text("Key"),
        text("Value"),
    ];
    let rows = html! { @for found in &step.found { (row(topic, found, has_schema)) } };
    let older = step.cursor.as_ref().map(|it| {
        params.link_with(&[
            ("cursor", &it.to_string()),
            ("remaining", &step.remaining.to_string()),
        ])
    });
    // A search backwards reads what exists, so only the previous step knows what has gone since.
    let expected = params
        .parse::<u64>("remaining")
        .ok()
        .flatten()
        .filter(|_| params.get("from").is_none());
    let deleted =
        step.deleted + expected.map_or(0, |it| it.saturating_sub(step.searched + step.remaining));
    let newer = params.link_with(&[
        ("cursor", ""),
        ("remaining", ""),
        ("before", ""),
        ("after", &step.end.to_string()),
    ]);
    let download = |format| {
        let query = params.link_with(&[
            ("cursor", ""),
            ("remaining", ""),
            ("after", ""),
            ("format", format),
        ]);
        format!("/api/v1{}/download{query}", links::topic(topic))
    };
    html! {
        div #results data-searched=(step.searched) data-remaining=(step.remaining) data-deleted=(deleted) data-older=[&older] data-newer=(newer) {
            p.controls {
                button #tail type="button" hidden[true] disabled[params.get("before").or(params.get("cursor")).or(params.get("from")).is_some()] title="Following begins at the newest records, on the first page of a search without From and Before" { "Follow new records" }
                button #stop type="button" hidden { "Stop" }
                span #progress .muted role="status" {
                    "Found " (step.found.len()) " in " (format::count(step.searched)) " offsets."
                    @if older.is_some() { " The search is not complete." }
                    @if deleted > 0 { " Offsets deleted before they were read: " (format::count(deleted)) "." }
                }
                a.button href=(download("json")) { "Download all as JSON" }
                a.button href=(download("csv")) { "Download all as CSV" }
                a.button href=(download("xlsx")) { "Download all for a spreadsheet" }
            }
            div #doubts {
                @if step.is_unconfirmed {
                    p.notice.bad role="status" {
                        "No quorum confirms the end of this topic, so newer records may be missing. The page shows what one node has. "
                        a href="/" { "The overview" } " names the cause."
                    }
                }
                @if step.is_held_back { p.notice role="status" { "An open transaction holds back newer records." } }
            }
            @if step.found.is_empty() {
                @for hint in params.all("where").filter_map(hint) { p.notice { (hint) } }
            }
            (table("Records", &columns, rows))
            p.controls { a #older .button href=[&older] hidden[older.is_none()] { "Continue with " (if params.get("from").is_some() { "newer" } else { "older" }) " records" } }
        }
    }
}

/// Such conditions are valid, but they find nothing if they are meant as in other tools.
fn hint(conditions: &str) -> Option<&'static str> {
    let has = |parts: &[&str]| parts.iter().any(|it| conditions.contains(it));
    match conditions.contains('~') {
        true if has(&["~/"]) => {
            Some("A regular expression has no slashes around it, as in city~Lima.")
        }
        false if has(&["|"]) => {
            Some("= takes | for a character. Write alternatives as city~^(Lima|Quito)$.")
        }
        false if has(&["*", "%"]) => Some("= has no wildcards. Write a beginning as city~^Li."),
        _ if has(&["=True", "=False", "=None"]) => {
            Some("JSON writes true, false and null in lower case.")
        }
        _ if conditions.starts_with("Key") => {
            Some("Case matters: the key of a record has the name key.")
        }
        _ => None,
    }
}

fn row(topic: &str, Found { partition, preview }: &Found, has_schema: bool) -> Markup {
    let record = &preview.record;
    html! {
        tr {
            td.nowrap { (format::time(record.timestamp.get())) }
            td.number { (partition) }
            td.number { a href=(links::record(topic, *partition, record.offset.get())) { (record.offset) } }
            td.key { (format::payload(record.key.as_deref(), 60)) }
            td.value {
                @match preview.fit {
                    Fit::Broken(_) => { b.bad { "cannot be decoded" } " " }
                    Fit::Plain if has_schema && record.value.is_some() => { b.bad { "no schema" } " " }
                    _ => {}
                }
                (format::payload(record.value.as_deref(), 240))
            }
        }
    }
}
