//! The list of topics, and the pages of one topic except its records.

use std::{collections::BTreeSet, slice};

use maud::{Markup, html};
use quipu_client::monitor::{Coverage, Figure, Series};
use quipu_model::{RemoteConfig, TopicConfig, TopicName, TopicNotes};
use tokio::join;

use super::{
    blockers::Blockers,
    chart::{Subject, charts},
    format, groups,
    layout::{self, Page},
    links,
    table::{self, Empty, number, text},
};
use crate::{
    config::Mode,
    setting_text::NO_LIMIT,
    topic_path::TopicPath,
    views::{self, PartitionRow, TopicRow},
    visit::Visit,
};

const SERIES: [Series; 4] = [
    Series::RecordsIn,
    Series::BytesIn,
    Series::BytesOut,
    Series::SizeBytes,
];
const MAX_GROUPS: usize = 100;

pub(super) async fn list(visit: Visit) -> Page {
    let owners = visit.owners().await?;
    let listing = views::topics(&visit, &owners).await?;
    let columns = [
        text("Topic").by("name"),
        number("Partitions").by("partitions"),
        number("Records").by("records"),
        number("On disk").by("size_bytes"),
        number("Records in").by("records_per_second"),
        number("Groups").by("groups"),
        number("Lag").by("lag"),
        number("Lag in time").by("lag_seconds"),
    ];
    let row = |topic: &TopicRow| {
        html! {
            td {
                a href=(links::topic(&topic.name)) { (format::name(&topic.name)) }
                @if let Some(label) = owners.label(&topic.name) { " " span.muted { (label) } }
                @if !topic.team.is_empty() { " " span.badge title=(topic.purpose) { (topic.team) } }
            }
            td.number { (topic.partitions) }
            td.number { (format::figure(topic.records, format::count)) }
            td.number { (format::figure(topic.size_bytes, format::size)) }
            td.number { (format::figure(topic.records_per_second, format::rate)) }
            td.number { (format::figure(topic.groups, format::count)) }
            td.number { (format::figure(topic.lag, format::count)) }
            td.number { (format::figure(topic.lag_seconds, format::seconds)) }
        }
    };
    let empty = Empty {
        noun: "topics",
        hint: layout::commands("quipu topic create orders --partitions 6"),
    };
    let content = html! {
        (layout::action(&visit, "Create a topic", &[("action", "create-topic")], html! {
            label { "Topic name" input name="topic" required; }
            label { "Partitions" input name="partitions" type="number" min="1" max="10000" value="1"; }
        }))
        (table::list(&visit, &listing, &columns, row, empty))
    };
    layout::page(&visit, "/topics", "Topics", content)
}

/// No client may read the topic in which another topic keeps its scheduled records.
fn is_readable(topic: &str) -> bool {
    !topic.starts_with(TopicName::SCHEDULE_PREFIX)
}

/// Frames one page of a topic. `tab` is the end of its address.
pub(super) fn with_tabs(visit: &Visit, topic: &str, tab: &str, content: Markup) -> Page {
    let tabs = [
        ("", "Summary"),
        ("/records", "Records"),
        ("/partitions", "Partitions"),
        ("/schedules", "Schedules"),
        ("/settings", "Settings"),
    ];
    let tabs = tabs
        .into_iter()
        .filter(|(end, _)| *end != "/records" || is_readable(topic));
    let content = html! {
        nav.tabs aria-label="Topic" {
            @for (end, name) in tabs {
                a href={ (links::topic(topic)) (end) } aria-current=[(end == tab).then_some("page")] { (name) }
            }
        }
        (content)
    };
    layout::page(visit, "/topics", &format!("Topic {topic}"), content)
}

pub(super) async fn summary(visit: Visit, TopicPath(topic): TopicPath<String>) -> Page {
    let subject = Subject {
        topic: &topic,
        ..Subject::default()
    };
    let (view, charts) = join!(
        views::topic(&visit, &topic),
        charts(&visit, subject, &SERIES)
    );
    let view = view?;
    let owners = visit.owners().await?;
    let row = views::topic_rows(slice::from_ref(&view.topic), &view.report).pop();
    let row = row.unwrap_or_default();
    let is_tiered = RemoteConfig::is_enabled(&view.topic.config);
    let mut readers = view.groups;
    readers.sort_by(|a, b| {
        b.lag_seconds
            .lower_bound()
            .total_cmp(&a.lag_seconds.lower_bound())
    });
    readers.truncate(MAX_GROUPS);
    let (warnings, blockers) = join!(
        visit.warnings(&topic),
        Blockers::find(&visit, &view.report.statistics.groups)
    );
    blockers.hold_back(&mut readers);
    let listed = view.report.coverage_of_readers(&topic);
    let content = html! {
        (layout::missing_nodes(&view.report.statistics.missing_nodes))
        (blockers)
        @for warning in &warnings { p.notice.bad { "Warning: " (warning) } }
        @if let Some(owner) = owners.get(&topic) { p { "Used by: " (owner.description) } }
        @if !row.purpose.is_empty() { p { (row.purpose) } }
        @if !row.team.is_empty() { p { "Team: " (row.team) } }
        (layout::figures(&[
            ("Records", format::figure(row.records, format::count)),
            ("On disk, one replica", format::figure(row.size_bytes, format::size)),
            ("Records in", format::figure(row.records_per_second, format::rate)),
            ("Partitions", row.partitions.to_string()),
            ("Replicas", row.replication_factor.to_string()),
        ]))
        @if is_tiered {
            p.muted { "The topic is tiered. The size omits records that are only in " a href={ "/bucket?q=" (topic) } { "the bucket" } "." }
        }
        h2 { "Groups and queues" }
        @if readers.is_empty() {
            p.muted { (layout::nothing(listed, "groups that have committed an offset in this topic")) }
        } @else {
            (groups::short_table("Groups and queues", &readers))
            @if listed != Coverage::Whole { p.muted { "The topic may have further groups, which are hidden from you or have no leader." } }
        }
        (charts)
    };
    with_tabs(&visit, &topic, "", layout::live("summary", content))
}

pub(super) async fn partitions(visit: Visit, TopicPath(topic): TopicPath<String>) -> Page {
    let view = views::topic(&visit, &topic).await?;
    let largest = view
        .partitions
        .iter()
        .filter_map(|it| it.size_bytes)
        .max()
        .unwrap_or(0);
    let columns = [
        number("Partition"),
        text("Leader"),
        text("Replicas"),
        number("First offset"),
        number("End offset"),
        number("Records in"),
        number("Size"),
    ];
    let row = |it: &PartitionRow| {
        html! {
            td.number {
                @if visit.allows(Mode::Read) && is_readable(&topic) {
                    a href={ (links::records(&topic)) "?partition=" (it.partition) } { (it.partition) }
                } @else { (it.partition) }
            }
            td {
                @match it.leader {
                    Some(node) => a href={ "/nodes/" (node) } { "Node " (node) },
                    None if it.damage.is_some() => {}
                    None => b.bad { "none" },
                }
                @if let Some(damage) = &it.damage { " " b.bad { (damage) } }
            }
            td { (it.replicas.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")) }
            @for offset in [it.log_start_offset, it.high_watermark] {
                td.number { @if let Some(offset) = offset { (offset) } @else { "unknown" } }
            }
            td.number { (format::figure(it.records_per_second, format::rate)) }
            td.number {
                @if let Some(size) = it.size_bytes {
                    (format::size(size)) " " meter aria-hidden="true" max=(largest.max(1)) value=(size) {}
                } @else { "unknown" }
            }
        }
    };
    let rows = view.partitions.iter().map(row).collect();
    let content = html! {
        (layout::action(&visit, "Move a leader", &[("action", "transfer-leader"), ("topic", &topic)], html! {
            label { "Partition" input name="partition" type="number" min="0" required; }
            label { "To node" input name="to" type="number" min="1" required; }
        }))
        (layout::live("partitions", html! {
            (layout::missing_nodes(&view.report.statistics.missing_nodes))
            (table::paged(&visit.params, "Partitions", &columns, rows))
        }))
    };
    with_tabs(&visit, &topic, "/partitions", content)
}

pub(super) async fn settings(visit: Visit, TopicPath(topic): TopicPath<String>) -> Page {
    let described = visit.admin().describe_topic(&topic).await?;
    let warnings = visit.warnings(&topic).await;
    let Figure::Known(settings) = views::settings(described.topic.unwrap_or_default().config)
    else {
        let hidden = html! { p.notice { "The settings are hidden. They need the right DescribeConfigs on the topic." } };
        return with_tabs(
            &visit,
            &topic,
            "/settings",
            html! { (hidden) (delete_form(&visit, &topic)) },
        );
    };
    let mut names = BTreeSet::from([TopicNotes::PURPOSE, TopicNotes::TEAM]);
    names.extend(settings.keys().map(String::as_str));
    let defaults = TopicConfig::default().settings();
    let rows = html! {
        @for (name, value) in &settings {
            @let default = defaults.get(name.as_str());
            tr {
                td { code { (name) } }
                td { code { (value) } (with_unit(name, value)) @if default.is_some_and(|it| it != value) { " " span.badge { "changed" } } }
                td.muted { code { (default.map_or("", String::as_str)) } (with_unit(name, default.map_or("", String::as_str))) }
            }
        }
    };
    let content = html! {
        @for warning in &warnings { p.notice.bad { "Warning: " (warning) } }
        (layout::action(&visit, "Change a setting", &[("action", "alter-topic"), ("topic", &topic)], html! {
            label { "Setting" select name="name" { @for name in names { option { (name) } } } }
            label { "Value, such as 7d or 1GiB; empty for the default" input name="value"; }
        }))
        (table::table("Settings", &[text("Setting"), text("Value"), text("Default")], rows))
        (delete_form(&visit, &topic))
    };
    with_tabs(&visit, &topic, "/settings", content)
}

fn delete_form(visit: &Visit, topic: &str) -> Markup {
    let button = html! { button.danger { "Delete the topic…" } };
    layout::change_form(
        visit,
        &[("action", "delete-topic"), ("topic", topic)],
        button,
    )
}

/// Shows a time or a size as people say it.
fn with_unit(name: &str, value: &str) -> Markup {
    let text = match (name.rsplit('.').next(), value.parse::<i64>()) {
        (Some("ms" | "bytes" | "records"), Ok(i64::MAX)) => NO_LIMIT.to_owned(),
        (_, Ok(-1)) if name.starts_with("retention.") => NO_LIMIT.to_owned(),
        (Some("ms"), Ok(ms @ 1000..)) => format::seconds(ms as f64 / 1000.0),
        (Some("bytes"), Ok(bytes @ 1024..)) => format::size(bytes as u64),
        _ => return html! {},
    };
    html! { " " span.muted { "(" (text) ")" } }
}
