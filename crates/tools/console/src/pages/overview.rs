//! The first page: is the cluster healthy, how busy is it, and which groups are behind.

use std::time::Duration;

use maud::{Markup, html};
use quipu_client::{
    ClusterHealth,
    monitor::{Series, Statistics, Throughput},
};
use tokio::{join, time::timeout};

use super::{
    chart::{Subject, charts},
    cluster::events,
    format, groups,
    layout::{self, Page},
};
use crate::{views, visit::Visit};

/// A check waits two seconds for a follower that is behind, and longer for nodes that do not
/// respond. The page names those nodes anyway.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(3);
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
    let admin = visit.admin();
    let (health, report, charts, events) = join!(
        timeout(HEALTH_TIMEOUT, admin.check_health()),
        visit.report("", ""),
        charts(&visit, Subject::default(), &SERIES),
        events(&visit, None, MAX_EVENTS),
    );
    let report = report?;
    let (mut slowest, statistics) = (views::group_rows(&report), report.statistics);
    slowest.sort_by(|a, b| b.lag_seconds.total_cmp(&a.lag_seconds));
    let dead_letters: u64 = slowest.iter().map(|group| group.dead_letters).sum();
    slowest.truncate(MAX_GROUPS);
    let blockers = groups::blocker_notices(&visit, &statistics.groups).await;
    let content = html! {
        (layout::missing_nodes(&statistics.missing_nodes))
        @match health {
            Ok(Ok(health)) => (verdict(&health, &statistics)),
            Ok(Err(error)) => p.notice { "The health of the cluster is unknown: " (error) },
            Err(_) => p.notice { "The health check is slow. Run " code { "quipu cluster status" } " for details." },
        }
        (blockers)
        @if dead_letters > 0 {
            p.notice { a href="/dead-letters" { "Dead letters that were not sent back: " (format::count(dead_letters)) } }
        }
        (figures(&statistics))
        @if statistics.topics.is_empty() {
            h2 { "First steps" }
            (layout::commands(FIRST_COMMANDS))
        }
        @if !slowest.is_empty() {
            h2 { "Slowest groups" }
            (groups::short_table("Slowest groups", &slowest))
        }
        (charts)
        (events)
    };
    layout::page(&visit, "/", "Overview", layout::live("overview", content))
}

fn verdict(health: &ClusterHealth, statistics: &Statistics) -> Markup {
    html! {
        @if health.problems.is_empty() && statistics.missing_nodes.is_empty() {
            p.notice.good { "The cluster is healthy: every node responds, and every partition has a leader." }
        }
        @for problem in health.problems.iter().take(MAX_PROBLEMS) {
            p.notice.bad {
                @if problem.node > 0 { b { "Node " (problem.node) ": " } }
                @if !problem.topic.is_empty() { b { "Topic " (problem.topic) ": " } }
                (problem.message)
            }
        }
        @if health.problems.len() > MAX_PROBLEMS {
            p { "There are " (health.problems.len()) " problems. " code { "quipu cluster status --json" } " lists all." }
        }
    }
}

fn figures(statistics: &Statistics) -> Markup {
    let topics = || statistics.topics.iter();
    let sum = |part: fn(Throughput) -> f64| topics().filter_map(|it| it.throughput).map(part).sum();
    layout::figures(&[
        ("Topics", format::count(topics().len() as u64)),
        (
            "Stored, one replica",
            format::size(topics().map(|it| it.size_bytes).sum()),
        ),
        ("Records in", format::rate(sum(|it| it.records_in))),
        ("Bytes in", format::byte_rate(sum(|it| it.bytes_in))),
        ("Bytes out", format::byte_rate(sum(|it| it.bytes_out))),
    ])
}
