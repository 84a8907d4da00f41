//! Consumer groups.

use axum::extract::Path;
use maud::{Markup, html};
use quipu_client::{
    ErrorReason, MemberDescription,
    monitor::{
        Coverage, Figure, GroupKind, GroupReport, GroupStatistics, PartitionLag, Report, Series,
    },
};
use tokio::join;

use super::{
    blockers::Blockers,
    chart::{Subject, charts},
    format,
    layout::{self, Page},
    links,
    table::{self, Empty, number, text},
};
use crate::{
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
    let row = |group: &GroupRow| html! { (cells(group, owners.label(&group.topic))) td.number { @if let Some(members) = group.members { (members) } } };
    let empty = Empty {
        noun: "consumer groups",
        hint: layout::commands("quipu consume orders --group billing"),
    };
    let content = table::list(&visit, &listing, &columns, row, empty);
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
        td.number { (format::figure(row.lag_seconds, format::seconds)) }
        td.number { (format::figure(row.lag, format::count)) }
        td.nowrap { (trend(row)) }
        td.number { (format::figure(row.consumed_per_second, format::rate)) }
        td.number {
            @if row.retention_ratio.lower_bound() > RETENTION_WARNING { b.bad { "at risk: " } }
            (format::figure(row.retention_ratio, format::percent))
        }
        (trouble(row.lost))
    }
}

fn trend(row: &GroupRow) -> Markup {
    use Figure::Known;
    html! {
        @match (row.lag, row.produced_per_second, row.consumed_per_second) {
            (Known(0), ..) => span.good { "caught up" },
            (Known(_), _, Known(0.0)) => span.bad { "not consuming" },
            (Known(_), Known(produced), Known(consumed)) => @match produced - consumed {
                growth if growth > 0.05 * produced => span.bad { "↑ falling behind" },
                growth if growth < -0.05 * produced => span.good { "↓ catching up" },
                _ => "steady",
            },
            _ => "unknown",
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
pub(super) fn trouble(count: Figure<u64>) -> Markup {
    let text = format::figure(count, format::count);
    html! { td.number { @if count.lower_bound() > 0 { b.bad { (text) } } @else { (text) } } }
}

pub(super) async fn page(visit: Visit, Path(group): Path<String>) -> Page {
    let (admin, group) = (
        visit.admin(),
        links::group_in_query(&visit.params).unwrap_or(group),
    );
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
            return stream_page(&visit, &report, stream, charts).await;
        }
        (described, _) => described?,
    };
    // A share group has the figures of a queue.
    let first = report.groups.iter().map(|it| it.kind).min();
    let own = || of_kind(first.unwrap_or_default());
    let lost = own().map(|it| it.details.lost).sum();
    let coverage = own().map(|it| report.coverage_of_group(it)).max();
    // A group without figures has not committed yet, or is not measured yet.
    let coverage = coverage.unwrap_or(Coverage::Partial);
    let coverage = coverage.hidden_if(report.partial_groups.contains(&group));
    let figures: Vec<_> = own().map(|it| it.figures.clone()).collect();
    let (blockers, charts) = join!(
        Blockers::find(&visit, &figures),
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
            ("Lag in time", format::figure(coverage.of(maximum(|it| it.lag_seconds)), format::seconds)),
            ("Lag in records", format::figure(coverage.of(topics().map(|it| it.lag).sum()), format::count)),
            ("Consumed", format::figure(coverage.of(topics().map(|it| it.consumed_per_second).sum()), format::rate)),
            ("Retention used", format::figure(coverage.of(maximum(|it| it.retention_ratio)), format::percent)),
            ("Lost", format::figure(coverage.of(lost), format::count)),
            ("State", state),
        ]))
        (charts)
        h2 { "Offsets" }
        @let unmeasured: u32 = own().map(|it| it.details.unmeasured_partitions).sum();
        @if unmeasured > 0 { p.notice { "Partitions that this table may lack, because their leaders have not answered: " (unmeasured) } }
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

async fn stream_page(visit: &Visit, report: &Report, stream: &GroupReport, charts: Markup) -> Page {
    let (group, coverage) = (&stream.figures, report.coverage_of_group(stream));
    let owners = visit.owners().await?;
    let key = owners.name(&group.topic).unwrap_or(&group.topic);
    let content = html! {
        p.controls { a.button href=(links::topic(&group.topic)) { "Redis stream " (key) } }
        (layout::live("progress", html! {
            (layout::figures(&[
                ("Lag in time", format::figure(coverage.of(group.lag_seconds), format::seconds)),
                ("Lag in records", format::figure(coverage.of(group.lag), format::count)),
                ("Pending", format::figure(coverage.of(group.in_flight), format::count)),
                ("Consumed", format::figure(coverage.of(group.consumed_per_second), format::rate)),
                ("Retention used", format::figure(coverage.of(group.retention_ratio), format::percent)),
                ("Lost", format::figure(coverage.of(stream.details.lost), format::count)),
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
