//! The deliveries that the brokers make by themselves: push subscriptions and schedules.

use maud::html;
use quipu_client::Scheduler;

use super::{
    format,
    layout::{self, Page},
    links,
    table::{self, number, text},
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
            td { @if it.disabled { span.bad { "disabled by status 410" } } @else { span.good { "active" } } }
            td.number { (format::count(it.lag)) }
            td.number { (format::count(it.delayed)) }
            td.number { (format::rate(it.consumed_per_second)) }
            td.number { a href=(links::dead_letters(&it.topic, &it.group)) { (format::count(it.dead_letters)) } }
        }
    };
    let empty = html! { p { "There are no push subscriptions yet." } (layout::commands("quipu push --help")) };
    let content = table::list(&visit.params, &listing, &columns, row, empty);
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
