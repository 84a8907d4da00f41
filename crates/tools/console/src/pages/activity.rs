//! The healing, the balance and the moves of the cluster.

use maud::{Markup, html};
use quipu_client::{
    Result,
    operations::{Activity, MoveProgress, Resilience},
};

use super::{
    format,
    table::{self, number, text},
};
use crate::listing::PAGE_ROWS;

pub(super) fn activity(activity: Result<Activity>, resilience: Result<Resilience>) -> Markup {
    html! {
        @if let Ok(resilience) = resilience {
            h2 { "The cluster survives " (resilience.survives) }
            @for reason in resilience.reasons { p { "Why not more: " (reason) } }
        }
        h2 { "Healing and moves" }
        @match activity {
            Err(error) => p.muted { "The activity is not available: " (error) },
            Ok(activity) if activity == Activity::default() => p.muted { "Nothing moves or waits." },
            Ok(Activity { moves, notes, maintenance }) => {
                @for node in maintenance { p { "Node " (node) " is in maintenance." } }
                @for note in notes { p { (note) } }
                @if !moves.is_empty() { (move_table(&moves)) }
            }
        }
    }
}

fn move_table(moves: &[MoveProgress]) -> Markup {
    let columns = [
        text("Topic"),
        number("Partition"),
        text("From"),
        text("To"),
        number("Copied"),
    ];
    let nodes = |ids: &[u64]| {
        ids.iter()
            .map(u64::to_string)
            .collect::<Vec<_>>()
            .join(", ")
    };
    let rows = html! {
        @for it in moves.iter().take(PAGE_ROWS) {
            tr {
                td.key { (it.topic) }
                td.number { (it.partition) }
                td { (nodes(&it.leaving)) }
                td { (nodes(&it.joining)) }
                td.number { (format::size(it.copied_bytes)) " of " (format::size(it.total_bytes)) }
            }
        }
    };
    html! {
        (table::table("Moving partitions", &columns, rows))
        @if moves.len() > PAGE_ROWS { p.muted { "… and " (moves.len() - PAGE_ROWS) " more" } }
    }
}
