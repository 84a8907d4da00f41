//! The memory of the keyspace, and the keys that hold jobs.

use maud::{Markup, html};
use quipu_client::monitor::KeyspaceStatistics;

use super::{
    format,
    layout::{self, Page},
    table::{self, number, text},
};
use crate::visit::Visit;

/// The alert `QuipuKeyspaceNearlyFull` has the same threshold.
const WARNING_RATIO: f64 = 0.8;

pub(super) async fn page(visit: Visit) -> Page {
    let report = visit.report("", "").await?;
    let content = html! {
        (layout::missing_nodes(&report.statistics.missing_nodes))
        @if let Some(keyspace) = &report.keyspace {
            @if keyspace.max_bytes > 0 { (usage(keyspace)) } @else { p.muted { "The memory and the number of keys are hidden. They need the right Describe on the cluster." } }
            h2 { "Longest lists" }
            (lists(keyspace))
            h2 { "Retries, dead jobs and other sorted sets" }
            (sorted_sets(keyspace))
        } @else {
            p.empty { (layout::nothing(report.coverage_of_keyspace(), "keys of Redis clients")) }
        }
    };
    layout::page(
        &visit,
        "/keyspace",
        "Redis",
        layout::live("keyspace", content),
    )
}

fn usage(keyspace: &KeyspaceStatistics) -> Markup {
    let ratio = keyspace.used_bytes as f64 / keyspace.max_bytes as f64;
    let figures = [
        ("Memory", format::size(keyspace.used_bytes)),
        ("Limit", format::size(keyspace.max_bytes)),
        ("Keys", format::count(keyspace.keys)),
        ("Blocked clients", format::count(keyspace.blocked_clients)),
        ("Refused writes", format::count(keyspace.refused_writes)),
    ];
    html! {
        @if ratio > WARNING_RATIO {
            p.notice.bad {
                "The keyspace uses " (format::percent(ratio)) " of its memory, and refuses new jobs from 90 %. "
                "Add workers, shorten the expiry of results, or raise " code { "quipu.keyspace.max.bytes" } "."
            }
        }
        (layout::figures(&figures))
    }
}

fn lists(keyspace: &KeyspaceStatistics) -> Markup {
    if keyspace.longest_lists.is_empty() {
        return html! { p.empty { "There are no lists that you may see. A list ends with its last element." } };
    }
    let columns = [
        text("Key"),
        number("Database"),
        number("Length"),
        number("Oldest element"),
    ];
    let rows = html! {
        @for list in &keyspace.longest_lists {
            tr {
                td.key { (format::printable(&list.key)) }
                td.number { (list.database) }
                td.number { (format::count(list.length)) }
                td.number { (format::seconds(list.age_seconds)) }
            }
        }
    };
    table::table("Longest lists", &columns, rows)
}

fn sorted_sets(keyspace: &KeyspaceStatistics) -> Markup {
    if keyspace.largest_sorted_sets.is_empty() {
        return html! { p.empty { "There are no sorted sets that you may see." } };
    }
    let columns = [
        text("Key"),
        text("Usually holds"),
        number("Database"),
        number("Length"),
    ];
    let rows = html! {
        @for set in &keyspace.largest_sorted_sets {
            tr {
                td.key { (format::printable(&set.key)) }
                td { (usual_content(&set.key)) }
                td.number { (set.database) }
                td.number { (format::count(set.length)) }
            }
        }
    };
    table::table("Largest sorted sets", &columns, rows)
}

/// Recognizes the names of Sidekiq, BullMQ, RQ, Celery and Laravel.
fn usual_content(key: &[u8]) -> &'static str {
    let key = String::from_utf8_lossy(key);
    let kind = match key.strip_prefix("rq:") {
        Some(rest) => rest.split(':').next(),
        None => key.rsplit(':').next(),
    };
    match kind.unwrap_or_default() {
        "retry" => "retries",
        "dead" | "failed" => "dead jobs",
        "schedule" | "scheduled" | "delayed" => "delayed jobs",
        "reserved" | "wip" | "unacked_index" => "running jobs",
        "completed" | "finished" => "finished jobs",
        _ => "",
    }
}
