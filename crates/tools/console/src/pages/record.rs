//! One record.

use maud::{Markup, html};
use quipu_client::{FailureMetadata, RecordHeader, StartOffset};
use quipu_model::headers;

use super::{
    format,
    layout::{self, Page},
    links,
    records::record_fields,
    table::{table, text},
};
use crate::{
    config::Mode,
    params::Params,
    record_form::RecordForm,
    records::{self, Encoded, Fit, Part, Written},
    topic_path::TopicPath,
    visit::Visit,
};

/// Browsers need seconds to lay out a megabyte of text.
const MAX_VALUE_BYTES: usize = 64 << 10;
const MAX_FIELD_CHARS: usize = 1024;
const MAX_HEADERS: usize = 100;

pub(super) async fn page(
    visit: Visit,
    TopicPath((topic, partition, requested)): TopicPath<(String, u32, u64)>,
) -> Page {
    let mut record = records::record_at(&visit, &topic, partition, requested).await?;
    let (stored, mut decoding) = (record.value.clone(), records::Decoding::new(&visit, &topic));
    let key_schema = decoding.schema_of(&record, Part::Key).await;
    let value_schema = decoding.schema_of(&record, Part::Value).await;
    let fit = decoding.apply(&mut record).await;
    let expected = records::topic_schema(&visit, &topic, Part::Value)
        .await
        .ok();
    let has_schema = matches!(expected, Some(Encoded::With(_)));
    let schemas = [(Part::Key, &key_schema), (Part::Value, &value_schema)];
    let is_foreign = visit.console.config.has_own_schemas(&topic);
    // The form cannot encode with a schema that the cluster does not have.
    let can_encode = !is_foreign || (fit == Fit::Plain && key_schema.is_none());
    let mut edited = record.clone();
    let decoded = record.value.as_deref().filter(|_| value_schema.is_some());
    if let Some(quoted) = decoded.and_then(quipu_decode::quote_special_numbers) {
        edited.value = Some(quoted.into());
    }
    let form = RecordForm::of(&edited, partition).filter(|_| can_encode);
    let is_exact = match (&value_schema, &stored, &edited.value) {
        (Some(schema), Some(stored), Some(json)) if form.is_some() && visit.allows(Mode::Full) => {
            records::encodes_to(&visit, &topic, schema, json, stored).await
        }
        _ => true,
    };
    let previous = records::search_before(&visit, &topic, partition, record.offset).await?;
    let admin = visit.admin().allowing_stale_offsets();
    let end = admin
        .resolve_offset(&topic, partition, StartOffset::Latest)
        .await?;
    let offset = record.offset.get();
    let link = |offset| links::record(&topic, partition, offset);
    let (partition_text, offset_text) = (partition.to_string(), offset.to_string());
    let copy = [
        ("action", "copy"),
        ("topic", &topic),
        ("partition", &partition_text),
        ("offset", &offset_text),
    ];
    let content = html! {
        p.controls {
            a.button href=(links::records(&topic)) { "All records" }
            @if let Some(previous) = previous { a.button href=(link(previous.get())) { "Previous" } }
            @if offset + 1 < end.get() { a.button href=(link(offset + 1)) { "Next" } }
        }
        @if offset != requested { p.notice { "Offset " (requested) " has no record. This is the next one." } }
        @match &fit {
            Fit::Broken(reason) => p.notice.bad { "The record is shown as it is stored: " (reason) },
            Fit::Hidden => p.notice { "The record is shown as it is stored, because you may not read the schema that it seems to name." },
            Fit::Plain if has_schema && stored.is_some() => p.notice.bad {
                "The value names no known schema, although the topic has one. Consumers that expect a schema fail on it."
            },
            _ if stored != record.value => p.muted { "The value is decoded with its registered schema. The size, the hex and the download are those of the stored bytes." },
            _ => {}
        }
        @if let Some(failure) = FailureMetadata::parse(&record.headers) { (failure_trail(&failure)) }
        dl.fields {
            dt { "Time" } dd { (format::time(record.timestamp.get())) }
            dt { "Key" } dd { (format::payload(record.key.as_deref(), MAX_FIELD_CHARS)) }
            @for (part, written) in schemas {
                @if let Some(written) = written { dt { "Schema of the " (part.name()) } dd { (schema(&visit, written, is_foreign).await) } }
            }
            (trace(visit.console.config.trace_url.as_deref(), &record.headers))
        }
        @match stored.as_deref() {
            Some(bytes) if !bytes.is_empty() => (value(&visit.params, bytes, record.value.as_deref().unwrap_or(bytes), &links::download(&topic, partition, offset))),
            other => { h2 { "Value" } p { (format::payload(other, 0)) } },
        }
        (header_table(&record.headers))
        @if let Some(form) = &form {
            (layout::action(&visit, "Edit and send again", &[("action", "produce"), ("topic", &topic)], html! {
                @if let Some(written) = &key_schema {
                    input type="hidden" name="key_schema_id" value=(written.id);
                    input type="hidden" name="key_message" value=(written.message);
                }
                @if let Some(written) = &value_schema { (schema_choice(written, expected.as_ref())) }
                @if !is_exact {
                    p.notice { "This JSON does not give the stored bytes again. For example, it does not tell the number types of a union apart. A copy keeps the bytes." }
                }
                (record_fields(form, has_schema || value_schema.is_some()))
            }))
        } @else if visit.allows(Mode::Full) {
            p.muted { "The record cannot be edited here, because it has more than 256 KiB, or bytes that a form would change." }
        }
        (layout::action(&visit, "Copy to a topic", &copy, html! {
            label { "Target topic" input name="to" required; }
        }))
    };
    let title = format!("{topic}, partition {partition}, offset {offset}");
    layout::page(&visit, "/topics", &title, content)
}

/// An edited value keeps its schema, unless the visitor chooses the topic's latest one.
fn schema_choice(written: &Written, latest: Option<&Encoded>) -> Markup {
    html! {
        input type="hidden" name="message" value=(written.message);
        @match latest {
            Some(Encoded::With(latest)) if latest.id != written.id => label {
                "Schema of the new value"
                select name="schema_id" {
                    option value=(written.id) { "that of this record" }
                    option value=(latest.id) { "the latest: version " (latest.version) " of " (latest.subject) }
                }
            },
            _ => input type="hidden" name="schema_id" value=(written.id);
        }
    }
}

async fn schema(visit: &Visit, written: &Written, is_foreign: bool) -> Markup {
    let version = match is_foreign {
        true => None,
        false => visit
            .client()
            .schemas()
            .by_id(written.id)
            .await
            .ok()
            .flatten(),
    };
    html! {
        @match &version {
            Some(version) => (links::schema(version)),
            None => { "schema id " (written.id) }
        }
        @if !written.message.is_empty() { ", message " code { (written.message) } }
    }
}

fn value(params: &Params, stored: &[u8], decoded: &[u8], download: &str) -> Markup {
    let start = |bytes: &[u8]| bytes.len().min(MAX_VALUE_BYTES);
    let shown = &decoded[..start(decoded)];
    let json = format::indent_json_start(decoded, MAX_VALUE_BYTES);
    let view = match params.get("view") {
        Some(view @ ("text" | "hex")) => view,
        _ if json.is_some() => "json",
        _ if str::from_utf8(decoded).is_ok() => "text",
        _ => "hex",
    };
    let whole = if view == "hex" { stored } else { decoded };
    let views = [("json", "JSON"), ("text", "Text"), ("hex", "Hex")];
    html! {
        div.heading {
            h2 { "Value " span.muted { (format::size(stored.len() as u64)) } }
            p.tabs {
                @for (name, title) in &views[usize::from(json.is_none())..] {
                    a href=(params.link_with(&[("view", name)])) aria-current=[(*name == view).then_some("true")] { (title) }
                }
                a href=(download) { "Download" }
            }
        }
        @if whole.len() > MAX_VALUE_BYTES { p.notice { "This is the first 64 KiB. The download has the whole value." } }
        pre #value .hex[view == "hex"] tabindex="0" {
            @match (view, &json) {
                ("hex", _) => (format::hex_dump(&stored[..start(stored)])),
                ("json", Some(json)) => (format::printable(json.as_bytes())),
                _ => (format::printable(shown)),
            }
        }
    }
}

fn failure_trail(failure: &FailureMetadata) -> Markup {
    html! {
        p.notice {
            "This is a dead letter. Group "
            a href=(links::dead_letters(&failure.topic, &failure.group)) { (failure.group) }
            " failed to process "
            a href=(links::record(&failure.topic, failure.partition, failure.offset.get())) { "a record of " (failure.topic) }
            " (attempts: " (failure.attempts) "). Cause: "
            (format::payload(Some(failure.cause.as_bytes()), MAX_FIELD_CHARS))
        }
    }
}

/// `traceparent` has the form `00-TRACE-SPAN-FLAGS` (<https://www.w3.org/TR/trace-context/>).
fn trace(url: Option<&str>, all: &[RecordHeader]) -> Markup {
    let parent = headers::text(all, "traceparent").or_else(|| headers::text(all, "ce_traceparent"));
    let id = parent.and_then(|parent| parent.split('-').nth(1));
    let id = id.filter(|id| id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit()));
    html! {
        @if let Some(id) = id {
            dt { "Trace" }
            dd {
                @match url {
                    Some(url) => a href=(url.replace("{id}", id)) { code { (id) } },
                    None => code { (id) },
                }
            }
        }
    }
}

fn header_table(all: &[RecordHeader]) -> Markup {
    let rows = html! {
        @for header in all.iter().take(MAX_HEADERS) {
            tr {
                td.key { (format::payload(Some(&header.key), MAX_FIELD_CHARS)) }
                td.value { (format::payload(header.value.as_deref(), MAX_FIELD_CHARS)) }
            }
        }
    };
    html! {
        @if !all.is_empty() {
            h2 { "Headers" }
            (table("Headers", &[text("Name"), text("Value")], rows))
        }
        @if all.len() > MAX_HEADERS { p.muted { "These are the first " (MAX_HEADERS) " of " (all.len()) " headers." } }
    }
}
