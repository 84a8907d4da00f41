//! The addresses of the pages.

use maud::{Markup, html};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use quipu_client::SchemaVersion;

use crate::params::Params;

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

fn segment(name: &str) -> PercentEncode<'_> {
    utf8_percent_encode(name, RESERVED)
}

pub(super) fn topic(topic: &str) -> String {
    format!("/topics/{}", segment(topic))
}

pub(super) fn records(name: &str) -> String {
    format!("{}/records", topic(name))
}

pub(super) fn record(topic: &str, partition: u32, offset: u64) -> String {
    format!("{}/{partition}/{offset}", records(topic))
}

pub(super) fn download(name: &str, partition: u32, offset: u64) -> String {
    format!(
        "/api/v1{}/partitions/{partition}/records/{offset}/value",
        topic(name)
    )
}

pub(super) fn promotion(mirror: &str) -> String {
    format!("/mirrors/{}/promotion", segment(mirror))
}

/// Browsers resolve the segments `.` and `..` even if they are encoded, so the query has such a
/// name.
fn ending_in_group(start: &str, group: &str) -> String {
    match group {
        "." | ".." => format!("{start}/-?group={group}"),
        _ => format!("{start}/{}", segment(group)),
    }
}

/// Returns the name that replaces the last segment of a group's address.
pub(super) fn group_in_query(params: &Params) -> Option<String> {
    params.get("group").map(str::to_owned)
}

pub(super) fn group(group: &str) -> String {
    ending_in_group("/groups", group)
}

pub(super) fn queue(topic: &str, group: &str) -> String {
    ending_in_group(&format!("/queues/{}", segment(topic)), group)
}

pub(super) fn dead_letters(topic: &str, group: &str) -> String {
    ending_in_group(&format!("/dead-letters/{}", segment(topic)), group)
}

pub(super) fn subject(subject: &str, version: Option<u32>) -> String {
    let version = version.map(|it| it.to_string()).unwrap_or_default();
    let query = Params::default().link_with(&[("subject", subject), ("version", &version)]);
    format!("/schemas{query}")
}

pub(super) fn schema(it: &SchemaVersion) -> Markup {
    html! {
        a href=(subject(&it.subject, Some(it.version))) { "version " (it.version) " of " (it.subject) }
        " (" (it.schema.format) ", schema id " (it.id) ")"
    }
}
