//! Consumer groups.

use axum::extract::Path;
use maud::{Markup, html};
use quipu_client::{
    ErrorReason, MemberDescription,
    monitor::{GroupKind, GroupStatistics, PartitionLag, Series},
};
use tokio::join;

use super::{
    chart::{Subject, charts},
    format,
    layout::{self, Page},
    links,
    table::{self, number, text},
};
use crate::{
    blockers,
    config::Mode,
    views::{self, GroupRow},
    visit::Visit,
};

pub(super) const SERIES: [Series; 2] = [Series::LagSeconds, Series::Lag];
/// The alert in `deploy/prometheus-rules.yaml` has the same threshold.
const RETENTION_WARNING: f64 = 0.8;

pub(super) async fn list(visit: Visit) -> Page {
    let owners = visit.owners().await?;
    let listing = views::groups(&visit, &owners).await?;
    let columns = [
        text("Group").by("name"),
        text("Topic"),
        number("Lag in time").by("lag_seconds"),
        number("Lag").by("lag"),
        text("Trend"),
        number("Consumed").by("consumed_per_second"),
        number("Retention used").by("retention_ratio"),
        number("Lost").by("lost"),
        number("Members").by("members"),
    ];
    let row = |group: &GroupRow| html! { (cells(group, owners.label(&group.topic))) td.number { (group.members.unwrap_or(0)) } };
    let empty = html! { p { "There are no consumer groups yet." } (layout::commands("quipu consume orders --group billing")) };
    let content = table::list(&visit.params, &listing, &columns, row, empty);
    layout::page(&visit, "/groups", "Consumer groups", content)
}

pub(super) fn short_table(label: &str, groups: &[GroupRow]) -> Markup {
    let columns = [
        text("Group"),
        text("Topic"),
        number("Lag in time"),
        number("Lag"),
        text("Trend"),
        number("Consumed"),
        number("Retention used"),
        number("Lost"),
    ];
    table::table(
        label,
        &columns,
        html! { @for group in groups { tr { (cells(group, None)) } } },
    )
}

fn cells(row: &GroupRow, owner: Option<&str>) -> Markup {
    html! {
        td {
            @if row.kind == GroupKind::Queue {
                (queue_link(row)) " " span.badge { "queue" }
            } @else {
                a href=(links::group(&row.group)) { (row.group) }
            }
        }
        td {
            @if !row.topic.is_empty() && !row.volatile { a href=(links::topic(&row.topic)) { (format::name(&row.topic)) } }
            @if let Some(owner) = owner { " " span.muted { (owner) } }
        }
        td.number { (age(row.lag_seconds, row.unmeasured_partitions > 0)) }
        td.number { (lag(row.lag, row.unmeasured_partitions > 0)) }
        td.nowrap {
            @match row.produced_per_second - row.consumed_per_second {
                _ if row.unmeasured_partitions > 0 || row.topic.is_empty() => "unknown",
                _ if row.lag == 0 => span.good { "caught up" },
                _ if row.consumed_per_second == 0.0 => span.bad { "not consuming" },
                growth if growth > 0.05 * row.produced_per_second => span.bad { "↑ falling behind" },
                growth if growth < -0.05 * row.produced_per_second => span.good { "↓ catching up" },
                _ => "steady",
            }
        }
        td.number { (format::rate(row.consumed_per_second)) }
        td.number {
            @if row.retention_ratio > RETENTION_WARNING { b.bad { "at risk: " } }
            (format::percent(row.retention_ratio))
        }
        (trouble(row.lost))
    }
}

pub(super) fn lag(records: u64, is_partial: bool) -> String {
    at_least(format::count(records), records == 0, is_partial)
}

pub(super) fn age(seconds: f64, is_partial: bool) -> String {
    at_least(format::seconds(seconds), seconds == 0.0, is_partial)
}

fn at_least(figure: String, is_zero: bool, is_partial: bool) -> String {
    match (is_partial, is_zero) {
        (false, _) => figure,
        (true, true) => "unknown".to_owned(),
        (true, false) => format!("at least {figure}"),
    }
}

/// Names the transactions that hold back these groups.
pub(super) async fn blocker_notices(visit: &Visit, groups: &[GroupStatistics]) -> Markup {
    let Some(blockers) = blockers::find(visit, groups).await else {
        return html! { p.muted { "It is unknown whether a transaction holds back consumers." } };
    };
    html! {
        @for it in blockers {
            p.notice.bad {
                a href="/transactions" {
                    @if let Some(id) = &it.transactional_id { "Transaction " (id) }
                    @else { "A transaction of producer " (it.producer_id) }
                }
                @if let Some(time) = it.started_at { " has been open since " (format::time(time)) } @else { " is open" }
                ". Consumers of committed records stop at offset " (it.offset) " in partition " (it.partition)
                " of " a href=(links::topic(&it.topic)) { (it.topic) } "."
            }
        }
    }
}

/// A volatile queue has no page of its own.
pub(super) fn queue_link(row: &GroupRow) -> Markup {
    html! {
        @if row.volatile { a href="/amqp" { (row.group) } }
        @else { a href=(links::queue(&row.topic, &row.group)) { (format::name(&row.group)) } }
    }
}

/// Returns the cell for a count that should be 0.
pub(super) fn trouble(count: u64) -> Markup {
    html! { td.number { @if count > 0 { b.bad { (format::count(count)) } } @else { "0" } } }
}

pub(super) async fn page(visit: Visit, Path(group): Path<String>) -> Page {
    let admin = visit.admin();
    let (described, report) = join!(admin.describe_group(&group), visit.report("", &group));
    let report = report?;
    let statistics = &report.statistics;
    let of_kind = |kind| report.groups.iter().filter(move |it| it.kind == kind);
    let charts_of = |kind| {
        let subject = Subject {
            group: &group,
            kind: Some(kind),
            ..Subject::default()
        };
        charts(&visit, subject, &SERIES)
    };
    let described = match (described, of_kind(GroupKind::Stream).next()) {
        (Err(error), Some(stream)) if error.is(ErrorReason::UnknownGroup) => {
            let charts = charts_of(GroupKind::Stream).await;
            return stream_page(&visit, &stream.figures, stream.details.lost, charts).await;
        }
        (described, _) => described?,
    };
    // A share group has the figures of a queue.
    let first = report.groups.iter().map(|it| it.kind).min();
    let own = || of_kind(first.unwrap_or_default());
    let lost = own().map(|it| it.details.lost).sum();
    let is_partial = own().any(|it| it.details.unmeasured_partitions > 0)
        || report.partial_groups.contains(&group);
    let figures: Vec<_> = own().map(|it| it.figures.clone()).collect();
    let (blockers, charts) = join!(
        blocker_notices(&visit, &figures),
        charts_of(first.unwrap_or_default())
    );
    let topics = || figures.iter();
    let maximum = |part: fn(&GroupStatistics) -> f64| topics().map(part).fold(0.0, f64::max);
    let state = match described.group.unwrap_or_default().state.as_str() {
        "EMPTY" => "no members".to_owned(),
        state => state.to_lowercase().replace('_', " "),
    };
    let progress = html! {
        (layout::missing_nodes(&statistics.missing_nodes))
        @if report.partial_groups.contains(&group) {
            p.notice { "The figures lack topics of this group. They need the right Describe on each." }
        }
        (blockers)
        (layout::figures(&[
            ("Lag in time", age(maximum(|it| it.lag_seconds), is_partial)),
            ("Lag in records", lag(topics().map(|it| it.lag).sum(), is_partial)),
            ("Consumed", format::rate(topics().map(|it| it.consumed_per_second).sum())),
            ("Retention used", format::percent(maximum(|it| it.retention_ratio))),
            ("Lost", format::count(lost)),
            ("State", state),
        ]))
        (charts)
        h2 { "Offsets" }
        (offsets(&visit, &figures))
        h2 { "Members" }
        (members(&visit, &described.members))
    };
    let content = html! {
        (layout::live("progress", progress))
        (layout::action(&visit, "Reset offsets", &[("action", "reset-offsets"), ("group", &group)], html! {
            label { "Topic" input name="topic" list="topics" value=[topics().next().map(|it| &it.topic)] required; }
            datalist #topics { @for progress in topics() { option value=(progress.topic) {} } }
            label { "Only in partition" input name="partition" type="number" min="0" placeholder="all"; }
            label { "To: earliest, latest, an offset, -N, or @time such as @-1h" input name="to" value="earliest" required; }
        }))
        (layout::change_form(&visit, &[("action", "delete-group"), ("group", &group)], html! {
            button.danger { "Delete the group…" }
        }))
    };
    layout::page(&visit, "/groups", &format!("Group {group}"), content)
}

async fn stream_page(visit: &Visit, group: &GroupStatistics, lost: u64, charts: Markup) -> Page {
    let owners = visit.owners().await?;
    let key = owners.name(&group.topic).unwrap_or(&group.topic);
    let content = html! {
        p.controls { a.button href=(links::topic(&group.topic)) { "Redis stream " (key) } }
        (layout::live("progress", html! {
            (layout::figures(&[
                ("Lag in time", format::seconds(group.lag_seconds)),
                ("Lag in records", format::count(group.lag)),
                ("Pending", format::count(group.in_flight)),
                ("Consumed", format::rate(group.consumed_per_second)),
                ("Retention used", format::percent(group.retention_ratio)),
                ("Lost", format::count(lost)),
            ]))
            (charts)
        }))
    };
    layout::page(visit, "/groups", &format!("Group {}", group.group), content)
}

fn offsets(visit: &Visit, topics: &[GroupStatistics]) -> Markup {
    let columns = [
        text("Topic"),
        number("Partition"),
        number("Next offset"),
        number("End offset"),
        number("Lag"),
        number("Lag in time"),
    ];
    let row = |topic: &str, it: &PartitionLag| {
        html! {
            td { a href=(links::topic(topic)) { (topic) } }
            td.number { (it.partition) }
            td.number {
                @if it.lag > 0 && visit.allows(Mode::Read) {
                    a href=(links::record(topic, it.partition, it.committed_offset)) { (it.committed_offset) }
                } @else { (it.committed_offset) }
            }
            td.number { (it.high_watermark) }
            td.number { (format::count(it.lag)) }
            td.number { (format::seconds(it.lag_seconds)) }
        }
    };
    let rows = topics
        .iter()
        .flat_map(|topic| topic.partitions.iter().map(|it| row(&topic.topic, it)));
    table::paged(&visit.params, "Offsets", &columns, rows.collect())
}

fn members(visit: &Visit, members: &[MemberDescription]) -> Markup {
    if members.is_empty() {
        return html! { p.muted { "The group has no members." } };
    }
    let row = |member: &MemberDescription| {
        html! {
            td.key { code { (member.id) } }
            td { (member.client_id) }
            td.value {
                @for owned in &member.owned {
                    div { (owned.topic) ": " (owned.partitions.iter().map(u32::to_string).collect::<Vec<_>>().join(", ")) }
                }
            }
        }
    };
    let columns = [text("Member"), text("Client"), text("Partitions")];
    table::paged(
        &visit.params,
        "Members",
        &columns,
        members.iter().map(row).collect(),
    )
}
