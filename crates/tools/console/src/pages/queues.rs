//! Work queues.

use std::collections::BTreeMap;

use maud::{Markup, html};
use tokio::join;

use super::{
    chart::{Subject, charts},
    format, groups,
    layout::{self, Page},
    links,
    table::{self, number, text},
};
use crate::{
    topic_path::TopicPath,
    views::{self, GroupRow},
    visit::Visit,
};

pub(super) async fn list(visit: Visit) -> Page {
    let owners = visit.owners().await?;
    let listing = views::queues(&visit, &owners).await?;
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
            td.number { (groups::age(queue.lag_seconds, queue.unmeasured_partitions > 0)) }
            td.number { (groups::lag(queue.lag, queue.unmeasured_partitions > 0)) }
            td.number { (format::count(queue.in_flight)) }
            td.number { (format::count(queue.delayed)) }
            td.number { (format::rate(queue.consumed_per_second)) }
            td.number { @if !queue.volatile { a href=(links::dead_letters(&queue.topic, &queue.group)) { (format::count(queue.dead_letters)) } } }
            (groups::trouble(queue.unsent_dead_letters))
            (groups::trouble(queue.lost))
        }
    };
    let empty =
        html! { p { "There are no queues yet." } (layout::commands("quipu queue create jobs")) };
    let content = table::list(&visit.params, &listing, &columns, row, empty);
    layout::page(&visit, "/queues", "Queues", content)
}

pub(super) async fn page(
    visit: Visit,
    TopicPath((topic, group)): TopicPath<(String, String)>,
) -> Page {
    let subject = Subject {
        node: None,
        topic: &topic,
        group: &group,
        kind: Some(quipu_client::monitor::GroupKind::Queue),
    };
    let (queue, consumers, charts) = join!(
        views::queue(&visit, &topic, &group),
        consumers(&visit, &topic, &group),
        charts(&visit, subject, &groups::SERIES)
    );
    let (queue, settings) = queue?;
    let settings: BTreeMap<_, _> = settings.into_iter().collect();
    let rows = html! {
        @for (name, value) in &settings { tr { td { code { (name) } } td.value { code { (value) } } } }
    };
    let content = html! {
        p.controls {
            a.button href=(links::dead_letters(&topic, &group)) { "Show dead letters" }
            a.button href=(links::topic(&topic)) { "Topic " (topic) }
        }
        (layout::live("progress", html! {
            (layout::figures(&[
                ("Oldest", groups::age(queue.lag_seconds, queue.unmeasured_partitions > 0)),
                ("Waiting", groups::lag(queue.lag, queue.unmeasured_partitions > 0)),
                ("In flight", format::count(queue.in_flight)),
                ("Delayed", format::count(queue.delayed)),
                ("Sent", format::rate(queue.produced_per_second)),
                ("Finished", format::rate(queue.consumed_per_second)),
                ("Dead letters", format::count(queue.dead_letters)),
                ("Unsent dead letters", format::count(queue.unsent_dead_letters)),
                ("Lost", format::count(queue.lost)),
            ]))
            (charts)
            (consumers)
        }))
        h2 { "Settings" }
        (table::table("Settings", &[text("Setting"), text("Value")], rows))
        (layout::change_form(&visit, &[("action", "purge-queue"), ("topic", &topic), ("group", &group)], html! {
            button.danger { "Purge the queue…" }
        }))
    };
    layout::page(&visit, "/queues", &format!("Queue {group}"), content)
}

async fn consumers(visit: &Visit, topic: &str, group: &str) -> Markup {
    let consumers = visit.client().monitor().queue_consumers(topic, group).await;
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
            Ok(all) if all.is_empty() => p.muted { "No client has asked for messages in the last minute." },
            Ok(all) => (table::paged(&visit.params, "Consumers", &columns, all.iter().map(|it| html! {
                td.key { @if it.client_id.is_empty() { span.muted { "empty" } } @else { (it.client_id) } }
                td { (it.user) }
                td { (it.address) }
                td.number { (format::rate(it.messages_per_second)) }
            }).collect())),
        }
    }
}
