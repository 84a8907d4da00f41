//! The newest records of a topic, with search and tail.
//!
//! The page shows one step of a search. `records.js` requests the following steps, and moves their
//! rows into the first page.

use maud::{Markup, html};

use super::{
    format,
    layout::{self, Page},
    links,
    table::{number, table, text},
    topics::with_tabs,
};
use crate::{
    params::Params,
    records::{self, Found, SearchStep},
    topic_path::TopicPath,
    visit::Visit,
};

pub(super) async fn page(visit: Visit, TopicPath(topic): TopicPath<String>) -> Page {
    // The visitor needs the form to correct a condition.
    let results = match records::search(&visit, &topic).await {
        Ok(step) => results(&visit.params, &topic, &step),
        Err(error) if error.status == http::StatusCode::BAD_REQUEST => {
            html! { p.notice.bad role="alert" { (error.message) } }
        }
        Err(error) => return Err(error),
    };
    let content = html! {
        (layout::action(&visit, "Produce a record", &[("action", "produce"), ("topic", &topic)], html! {
            label { "Record key" input name="key"; }
            label.wide { "Record value" textarea name="value" rows="4" {} }
        }))
        (conditions(&visit.params))
        (results)
    };
    with_tabs(&visit, &topic, "/records", content)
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
            label { "JSON field" input name="field" placeholder="customer.id=7" value=[params.get("field")]; }
            label { "Partition" input name="partition" type="number" min="0" placeholder="all" value=[params.get("partition")]; }
            label { "From offset or @time" input name="from" placeholder="oldest first" value=[params.get("from")]; }
            label { "Before offset or @time" input name="before" placeholder="@-1h" value=[params.get("before")]; }
            button.primary { "Search" }
        }
    }
}

fn results(params: &Params, topic: &str, step: &SearchStep) -> Markup {
    let columns = [
        text("Time"),
        number("Partition"),
        number("Offset"),
        text("Key"),
        text("Value"),
    ];
    let rows = html! { @for found in &step.found { (row(topic, found)) } };
    let older = step
        .cursor
        .as_ref()
        .map(|it| params.link_with(&[("cursor", &it.to_string())]));
    let newer = params.link_with(&[
        ("cursor", ""),
        ("before", ""),
        ("after", &step.end.to_string()),
    ]);
    html! {
        div #results data-searched=(step.searched) data-remaining=(step.remaining) data-older=[&older] data-newer=(newer) {
            p.controls {
                button #tail type="button" hidden[true] disabled[params.get("before").or(params.get("cursor")).or(params.get("from")).is_some()] { "Follow new records" }
                button #stop type="button" hidden { "Stop" }
                span #progress .muted role="status" {
                    "Found " (step.found.len()) " in " (format::count(step.searched)) " offsets."
                }
            }
            (table("Records", &columns, rows))
            p.controls { a #older .button href=[&older] hidden[older.is_none()] { "Continue with " (if params.get("from").is_some() { "newer" } else { "older" }) " records" } }
        }
    }
}

fn row(topic: &str, Found { partition, preview }: &Found) -> Markup {
    let record = &preview.record;
    html! {
        tr {
            td.nowrap { (format::time(record.timestamp.get())) }
            td.number { (partition) }
            td.number { a href=(links::record(topic, *partition, record.offset.get())) { (record.offset) } }
            td.key { (format::payload(record.key.as_deref(), 60)) }
            td.value { (format::payload(record.value.as_deref(), 240)) }
        }
    }
}
