//! Dead letters, with their causes.

use maud::{Markup, html};
use quipu_client::{
    QueueName,
    monitor::{Figure, GroupKind},
};

use super::{
    format,
    layout::{self, Page},
    links,
    table::{self, Empty, number, text},
};
use crate::{
    config::Mode,
    dead_letters::{self, Letter, Letters},
    listing::Listing,
    topic_path::TopicPath,
    views::{self, GroupRow},
    visit::Visit,
};

pub(super) async fn list(visit: Visit) -> Page {
    let report = visit.report("", "").await?;
    let mut rows = views::group_rows(&report);
    rows.retain(|row| row.kind == GroupKind::Queue && row.dead_letters != Figure::Known(0));
    let listing = Listing::new(rows, &report.statistics.missing_nodes, &visit.params)?;
    let listing = listing.covering(report.coverage_of_groups(GroupKind::Queue));
    let columns = [
        text("Group").by("name"),
        text("Topic"),
        number("Dead letters").by("dead_letters"),
    ];
    let row = |row: &GroupRow| {
        html! {
            td { a href=(links::dead_letters(&row.topic, &row.group)) { (format::name(&row.group)) } }
            td { (format::name(&row.topic)) }
            td.number { (format::figure(row.dead_letters, format::count)) }
        }
    };
    let empty = Empty {
        noun: "dead letters",
        hint: html! { p { "A message becomes one if it is rejected, expires, or fails too often." } },
    };
    let content = table::list(&visit, &listing, &columns, row, empty);
    layout::page(&visit, "/dead-letters", "Dead letters", content)
}

pub(super) async fn page(
    visit: Visit,
    TopicPath((topic, group)): TopicPath<(String, String)>,
) -> Page {
    let group = links::group_in_query(&visit.params).unwrap_or(group);
    let queue = QueueName { topic, group };
    let owners = visit.owners().await?;
    let exchange = html! {
        @if owners.role(&queue.topic) == Some("amqp-queue") {
            p { "An AMQP queue with a dead-letter exchange routes its dead letters to other queues. They are not counted or listed here. " a href="/amqp" { "Show the exchanges and their bindings" } }
        }
    };
    let title = match queue.group == queue.topic {
        true => format!("Dead letters of {}", queue.group),
        false => format!("Dead letters of {} in {}", queue.group, queue.topic),
    };
    if dead_letters::are_dropped(&visit, &queue).await? {
        let content = html! { p.empty { "This queue has no dead-letter topic, so it keeps no dead letters." } (exchange) };
        return layout::page(&visit, "/dead-letters", &title, content);
    }
    visit.console.config.require(Mode::Read)?;
    let letters = match dead_letters::list(&visit, &queue).await {
        // The count of the letters needs fewer rights than their contents, and links to this page.
        Err(error) if error.status == http::StatusCode::FORBIDDEN => {
            let content = html! { p.notice { "The dead letters are hidden: " (error.message) } };
            return layout::page(&visit, "/dead-letters", &title, content);
        }
        letters => letters?,
    };
    let filter = visit.params.get("q");
    let table = letter_table(&visit, &letters);
    let content = html! {
        (exchange)
        form.controls role="search" {
            label { "Cause or key contains" input type="search" name="q" value=[filter]; }
            @if let Some(group) = links::group_in_query(&visit.params) { input type="hidden" name="group" value=(group); }
            button { "Filter" }
        }
        @if letters.items.is_empty() {
            p.empty { "There are no such dead letters. Those that were sent back or discarded are not listed." }
        } @else if visit.allows(Mode::Full) {
            (layout::change_form(&visit, &[("topic", &queue.topic), ("group", &queue.group)], html! {
                button.primary name="action" value="redrive" { "Send back the selected…" }
                @if filter.is_none() { button name="action" value="redrive-all" { "Send back all…" } }
                button name="action" value="discard" { "Discard the selected…" }
                @if filter.is_none() { button name="action" value="discard-all" { "Discard all…" } }
                button #select-all type="button" hidden { "Select this page" }
                (table)
            }))
        } @else {
            (table)
        }
        @if letters.has_more || letters.page > 1 {
            (table::page_links(&visit.params, letters.page, letters.has_more, ""))
        }
    };
    layout::page(&visit, "/dead-letters", &title, content)
}

fn letter_table(visit: &Visit, letters: &Letters) -> Markup {
    let columns = [
        text("Dead letter"),
        text("Failed at"),
        text("Cause"),
        number("Attempts"),
        text("Key"),
        text("Value"),
    ];
    let row = |Letter {
                   partition,
                   preview,
                   failure,
               }: &Letter| {
        let (record, failure) = (&preview.record, failure.as_ref());
        let id = format!("{partition}:{}", record.offset);
        html! {
            td.nowrap {
                @if visit.allows(Mode::Full) { input type="checkbox" name="letter" value=(id) aria-label={ "Select " (id) }; " " }
                a href=(links::record(&letters.topic, *partition, record.offset.get())) { (id) }
            }
            td.nowrap { (format::time(failure.map_or(record.timestamp, |it| it.failed_at).get())) }
            td.value { (format::payload(failure.map(|it| it.cause.as_bytes()), 240)) }
            td.number { (failure.map_or(0, |it| it.attempts)) }
            td.key { (format::payload(record.key.as_deref(), 60)) }
            td.value { (format::payload(record.value.as_deref(), 120)) }
        }
    };
    table::table(
        "Dead letters of the group",
        &columns,
        html! { @for letter in &letters.items { tr { (row(letter)) } } },
    )
}
