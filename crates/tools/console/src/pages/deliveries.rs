//! The deliveries that the brokers make by themselves: push subscriptions and schedules.

use maud::html;
use quipu_client::{Scheduler, monitor::Figure};
use quipu_notation::webhooks::Delivery;

use super::{
    format,
    layout::{self, Page},
    links,
    table::{self, Empty, number, text},
    topics::with_tabs,
};
use crate::{
    subscriptions::{self, SubscriptionRow},
    topic_path::TopicPath,
    visit::Visit,
};

pub(super) async fn subscriptions(visit: Visit) -> Page {
    let listing = subscriptions::list(&visit).await?;
    let columns = [
        text("Queue").by("name"),
        text("Topic"),
        text("Endpoint"),
        text("State"),
        number("Waiting").by("lag"),
        number("Delayed or retrying"),
        number("Finished"),
        number("Dead letters").by("dead_letters"),
    ];
    let row = |it: &SubscriptionRow| {
        html! {
            td { a href=(links::queue(&it.topic, &it.group)) { (it.group) } }
            td { a href=(links::topic(&it.topic)) { (it.topic) } }
            td.value { code { (it.origin) } }
            td.key {
                @match &it.delivery {
                    Figure::Known(Delivery::Active) => span.good { "active" },
                    Figure::Known(Delivery::Disabled) => span.bad { "disabled by status 410" },
                    Figure::Known(Delivery::Failing { failures, cause }) => {
                        b.bad { "failing" } " " span.muted { "(" (format::count(*failures)) " in a row: " (cause) ")" }
                    },
                    _ => "unknown",
                }
            }
            td.number { (format::figure(it.lag, format::count)) }
            td.number { (format::figure(it.delayed, format::count)) }
            td.number { (format::figure(it.consumed_per_second, format::rate)) }
            td.number { a href=(links::dead_letters(&it.topic, &it.group)) { (format::figure(it.dead_letters, format::count)) } }
        }
    };
    let empty = Empty {
        noun: "push subscriptions",
        hint: layout::commands("quipu push --help"),
    };
    let content = table::list(&visit, &listing, &columns, row, empty);
    layout::page(&visit, "/subscriptions", "Push subscriptions", content)
}

pub(super) async fn schedules(visit: Visit, TopicPath(topic): TopicPath<String>) -> Page {
    let schedules = Scheduler::new(visit.client()).list(&topic).await?;
    let rows = schedules
        .iter()
        .map(|it| html! { td.key { (it.name) } td { code { (it.expression) } } });
    let content = html! {
        @if schedules.is_empty() {
            div.empty { p { "The topic has no periodic schedules." } (layout::commands("quipu schedule --help")) }
        } @else {
            (table::paged(&visit.params, "Schedules", &[text("Name"), text("Times in UTC")], rows.collect()))
        }
        p { "This command lists the one-time schedules:" }
        (layout::commands(&format!("quipu schedule list {topic} --once")))
    };
    with_tabs(&visit, &topic, "/schedules", content)
}
