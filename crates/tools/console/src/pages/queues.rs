//! Work queues.

use std::slice;

use maud::{Markup, html};
use quipu_client::monitor::{Coverage, Figure, GroupKind, QueueConsumer};
use tokio::{join, try_join};

use super::{
    blockers::Blockers,
    chart::{Subject, charts},
    format, groups,
    layout::{self, Page},
    links,
    table::{self, Empty, number, text},
};
use crate::{
    topic_path::TopicPath,
    views::{self, GroupRow, QueueView},
    visit::Visit,
};

pub(super) async fn list(visit: Visit) -> Page {
    let (owners, report) = try_join!(visit.owners(), visit.report("", ""))?;
    let mut listing = views::queues(&visit, &report, &owners)?;
    let blockers = Blockers(views::queue_blockers(&visit, &report).await);
    blockers.hold_back(&mut listing.items);
    let columns = [
        text("Queue").by("name"),
        text("Topic"),
        number("Oldest").by("lag_seconds"),
        number("Waiting").by("lag"),
        number("In flight").by("in_flight"),
        number("Delayed").by("delayed"),
        number("Finished").by("consumed_per_second"),
        number("Dead letters").by("dead_letters"),
        number("Unsent").by("unsent_dead_letters"),
        number("Lost").by("lost"),
    ];
    let row = |queue: &GroupRow| {
        html! {
            td { (groups::queue_link(queue)) }
            td {
                @if queue.volatile { span.muted { "volatile" } }
                @else { a href=(links::topic(&queue.topic)) { (format::name(&queue.topic)) } }
                @if let Some(label) = owners.label(&queue.topic) { " " span.muted { (label) } }
            }
            td.number { (format::figure(queue.lag_seconds, format::seconds)) }
            td.number { (format::figure(queue.lag, format::count)) }
            td.number { (format::figure(queue.in_flight, format::count)) }
            td.number { (format::figure(queue.delayed, format::count)) }
            td.number { (format::figure(queue.consumed_per_second, format::rate)) }
            td.number { @if !queue.volatile { a href=(links::dead_letters(&queue.topic, &queue.group)) { (format::figure(queue.dead_letters, format::count)) } } }
            (groups::trouble(queue.unsent_dead_letters))
            (groups::trouble(queue.lost))
        }
    };
    let empty = Empty {
        noun: "queues",
        hint: layout::commands("quipu queue create jobs"),
    };
    let content = html! {
        (layout::live("blockers", html! { (blockers) }))
        (table::list(&visit, &listing, &columns, row, empty))
    };
    layout::page(&visit, "/queues", "Queues", content)
}

pub(super) async fn page(
    visit: Visit,
    TopicPath((topic, group)): TopicPath<(String, String)>,
) -> Page {
    let group = links::group_in_query(&visit.params).unwrap_or(group);
    let subject = Subject {
        node: None,
        topic: &topic,
        group: &group,
        kind: Some(GroupKind::Queue),
    };
    let monitor = visit.client().monitor();
    let (view, receiving, charts) = join!(
        views::queue(&visit, &topic, &group),
        monitor.queue_consumers(&topic, &group),
        charts(&visit, subject, &groups::SERIES)
    );
    let QueueView {
        row: mut queue,
        settings,
        mut report,
    } = view?;
    report
        .statistics
        .groups
        .retain(|it| it.queue && it.group == group);
    let blockers = Blockers::find(&visit, &report.statistics.groups).await;
    blockers.hold_back(slice::from_mut(&mut queue));
    let missing = &report.statistics.missing_nodes;
    let consumers = consumers(
        &visit,
        receiving,
        Coverage::Whole.partial_if(!missing.is_empty()),
    );
    let content = html! {
        p.controls {
            a.button href=(links::dead_letters(&topic, &group)) { "Show dead letters" }
            a.button href=(links::topic(&topic)) { "Topic " (topic) }
        }
        (layout::live("progress", html! {
            (layout::missing_nodes(missing))
            @if report.coverage_of_topic(&topic) != Coverage::Whole {
                p.notice.bad { "A partition of this queue has no leader that responds. " a href="/" { "The overview" } " names the cause." }
            }
            (blockers)
            (layout::figures(&[
                ("Oldest", format::figure(queue.lag_seconds, format::seconds)),
                ("Waiting", format::figure(queue.lag, format::count)),
                ("In flight", format::figure(queue.in_flight, format::count)),
                ("Delayed", format::figure(queue.delayed, format::count)),
                ("Sent", format::figure(queue.produced_per_second, format::rate)),
                ("Finished", format::figure(queue.consumed_per_second, format::rate)),
                ("Dead letters", format::figure(queue.dead_letters, format::count)),
                ("Unsent dead letters", format::figure(queue.unsent_dead_letters, format::count)),
                ("Lost", format::figure(queue.lost, format::count)),
            ]))
            (charts)
            (consumers)
        }))
        h2 { "Settings" }
        @match settings {
            Figure::Known(settings) | Figure::Partial(settings) => (table::table("Settings", &[text("Setting"), text("Value")], html! {
                @for (name, value) in &settings { tr { td { code { (name) } } td.value { code { (value) } } } }
            })),
            Figure::Unknown => p.muted { "The settings are unknown until all partitions have a leader." },
            Figure::Hidden => p.muted { "The settings are hidden. They need the right DescribeConfigs on the group." },
        }
        (layout::change_form(&visit, &[("action", "purge-queue"), ("topic", &topic), ("group", &group)], html! {
            button.danger { "Purge the queue…" }
        }))
    };
    layout::page(&visit, "/queues", &format!("Queue {group}"), content)
}

fn consumers(
    visit: &Visit,
    consumers: quipu_client::Result<Vec<QueueConsumer>>,
    coverage: Coverage,
) -> Markup {
    let columns = [
        text("Client"),
        text("User"),
        text("Address"),
        number("Received"),
    ];
    html! {
        h2 { "Consumers" }
        @match consumers {
            Err(error) => p.muted { "The consumers are not available: " (error) },
            Ok(all) if all.is_empty() => p.muted { (layout::nothing(coverage, "clients that have asked for messages in the last minute")) },
            Ok(all) => (table::paged(&visit.params, "Consumers", &columns, all.iter().map(|it| html! {
                td.key { @if it.client_id.is_empty() { span.muted { "empty" } } @else { (it.client_id) } }
                td { (it.user) }
                td { (it.address) }
                td.number { (format::rate(it.messages_per_second)) }
            }).collect())),
        }
    }
}
