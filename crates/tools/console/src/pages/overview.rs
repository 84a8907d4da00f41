//! The first page: is the cluster healthy, how busy is it, and which groups are behind.

use std::time::Duration;

use maud::{Markup, html};
use quipu_client::{
    Subscriptions,
    monitor::{Coverage, Report, Series, Throughput},
};
use quipu_notation::{
    problems::{self, Problem},
    webhooks,
};
use tokio::{join, time::timeout};

use super::{
    blockers::Blockers,
    chart::{Subject, charts},
    cluster::events,
    format, groups,
    layout::{self, Page},
    links,
};
use crate::{views, visit::Visit};

/// A check waits up to five seconds for a node.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(7);
const MAX_PROBLEMS: usize = 10;
const MAX_GROUPS: usize = 5;
const MAX_EVENTS: usize = 5;
const SERIES: [Series; 4] = [
    Series::RecordsIn,
    Series::BytesIn,
    Series::BytesOut,
    Series::ProduceP99Seconds,
];
const FIRST_COMMANDS: &str = "\
quipu topic create hello --partitions 3
echo 'first knot' | quipu produce hello
quipu consume hello --group readers";

pub(super) async fn page(visit: Visit) -> Page {
    let (admin, monitor) = (visit.admin(), visit.client().monitor());
    let subscriptions = Subscriptions::new(visit.client());
    let (health, owners, report, disabled, charts, logged) = join!(
        timeout(HEALTH_TIMEOUT, admin.check_health()),
        visit.owners(),
        visit.report("", ""),
        subscriptions.list_disabled(),
        charts(&visit, Subject::default(), &SERIES),
        monitor.events(None),
    );
    let (report, owners) = (report?, owners.unwrap_or_default());
    let missing = &report.statistics.missing_nodes;
    let blockers = Blockers::find(&visit, &report.statistics.groups).await;
    let mut slowest = views::group_rows(&report);
    blockers.hold_back(&mut slowest);
    slowest.sort_by(|a, b| {
        b.lag_seconds
            .lower_bound()
            .total_cmp(&a.lag_seconds.lower_bound())
    });
    let letters = || slowest.iter().map(|it| it.dead_letters);
    let of_letters = letters().map(|it| it.coverage()).max().unwrap_or_default();
    // Whoever may not describe the cluster is likely to lack some of its topics too.
    let is_restricted = report.coverage_of_nodes() == Coverage::Hidden;
    let dead_letters = of_letters
        .hidden_if(is_restricted)
        .of(letters().map(|it| it.lower_bound()).sum::<u64>());
    slowest.truncate(MAX_GROUPS);
    let broken = webhooks::broken(&disabled.unwrap_or_default(), &report);
    let content = html! {
        @match health {
            Ok(Ok(health)) => (verdict(&problems::by_cause(&health.problems, &owners), missing)),
            Ok(Err(error)) => {
                (layout::missing_nodes(missing))
                p.notice { "The health of the cluster is " @if error.is_forbidden() { "hidden: " } @else { "unknown: " } (error) }
            },
            Err(_) => {
                (layout::missing_nodes(missing))
                p.notice { "The health of the cluster is unknown, because its check takes too long. Run " code { "quipu cluster status" } "." }
            },
        }
        (blockers)
        @for webhook in broken.iter().take(MAX_PROBLEMS) {
            p.notice.bad.sentence { (sentence(&webhook.to_string())) " " a href=(links::queue(&webhook.queue.topic, &webhook.queue.group)) { "Show its queue" } }
        }
        @if dead_letters.lower_bound() > 0 {
            p.notice { a href="/dead-letters" { "Dead letters that were not sent back: " (format::figure(dead_letters, format::count)) } }
        }
        (figures(&report, report.coverage_of_topics().hidden_if(is_restricted)))
        (layout::rights_note(&visit))
        @if report.statistics.topics.is_empty() && report.coverage_of_topics() == Coverage::Whole {
            h2 { "First steps" }
            (layout::commands(FIRST_COMMANDS))
        }
        @if !slowest.is_empty() {
            h2 { "Slowest groups" }
            (groups::short_table("Slowest groups", &slowest))
        }
        (charts)
        (events(logged, report.coverage_of_nodes(), MAX_EVENTS))
    };
    layout::page(&visit, "/", "Overview", layout::live("overview", content))
}

fn verdict(problems: &[Problem], missing: &[u64]) -> Markup {
    let is_named = |node: &u64| problems.iter().any(|it| it.silent_node == Some(*node));
    let unnamed = Vec::from_iter(missing.iter().copied().filter(|it| !is_named(it)));
    html! {
        (layout::missing_nodes(&unnamed))
        @if problems.is_empty() && missing.is_empty() {
            p.notice.good { "The cluster is healthy: every node responds, and every partition has a leader." }
        }
        @for problem in problems.iter().take(MAX_PROBLEMS) {
            div.notice.bad {
                div.sentence[problem.summary.starts_with("node ")] { b { (sentence(&problem.summary)) } }
                @for effect in &problem.effects { div.sentence { (sentence(effect)) } }
            }
        }
        @if problems.len() > MAX_PROBLEMS {
            p { "There are " (problems.len()) " problems. " code { "quipu cluster status --json" } " lists all." }
        }
    }
}

/// Shows a line of the command line, which has commands between backticks.
fn sentence(line: &str) -> Markup {
    html! {
        @for (index, part) in line.split('`').enumerate() {
            @if index % 2 == 1 { code { (part) } } @else { (part) }
        }
        "."
    }
}

fn figures(report: &Report, coverage: Coverage) -> Markup {
    let topics = || report.statistics.topics.iter();
    let sum = |part: fn(Throughput) -> f64| {
        coverage.of(topics().filter_map(|it| it.throughput).map(part).sum())
    };
    let stored = coverage.of(topics().map(|it| it.size_bytes).sum());
    layout::figures(&[
        (
            "Topics",
            format::figure(coverage.of(topics().len() as u64), format::count),
        ),
        ("Stored, one replica", format::figure(stored, format::size)),
        (
            "Records in",
            format::figure(sum(|it| it.records_in), format::rate),
        ),
        (
            "Bytes in",
            format::figure(sum(|it| it.bytes_in), format::byte_rate),
        ),
        (
            "Bytes out",
            format::figure(sum(|it| it.bytes_out), format::byte_rate),
        ),
    ])
}
