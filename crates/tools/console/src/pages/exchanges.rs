//! The exchanges, bindings, queues and consumers of AMQP.

use maud::{Markup, html};
use quipu_client::{
    monitor::Coverage,
    operations::{AmqpBinding, AmqpConsumer, AmqpExchange, AmqpQueue, AmqpTopology},
};

use super::{
    format,
    layout::{self, Page},
    links,
    table::{self, number, text},
};
use crate::visit::Visit;

const VIEWS: [(&str, &str); 5] = [
    ("exchanges", "Exchanges"),
    ("bindings", "Bindings"),
    ("queues", "Queues"),
    ("consumers", "Consumers"),
    ("policies", "Policies"),
];

pub(super) async fn page(visit: Visit) -> Page {
    let view = visit.params.get("view").unwrap_or(VIEWS[0].0);
    let content = match visit.client().operations().amqp_topology("", "").await {
        Ok(topology) => list(&topology, view, &visit),
        Err(error) => html! { p.notice { "The AMQP topology is not available: " (error) } },
    };
    let content = html! {
        nav.tabs aria-label="Lists" {
            @for (name, title) in VIEWS {
                a href={ "/amqp?view=" (name) } aria-current=[(name == view).then_some("page")] { (title) }
            }
        }
        (layout::live("amqp", content))
        (layout::rights_note(&visit))
    };
    layout::page(&visit, "/amqp", "AMQP", content)
}

fn cells(texts: &[&str]) -> Markup {
    html! { @for it in texts { td.key { (format::printable(it.as_bytes())) } } }
}

fn count(number: Option<u64>) -> Markup {
    html! { td.number { (number.map_or_else(|| "unavailable".to_owned(), format::count)) } }
}

fn list(topology: &AmqpTopology, view: &str, visit: &Visit) -> Markup {
    let (columns, rows): (&[_], Vec<_>) = match view {
        "bindings" => (
            &[
                text("Vhost"),
                text("Source"),
                text("Routing key"),
                text("Destination"),
                text("Kind"),
                text("Arguments"),
            ],
            topology.bindings.iter().map(binding).collect(),
        ),
        "queues" => (
            &[
                text("Vhost"),
                text("Name"),
                text("Stored in"),
                number("Waiting"),
                number("Locked"),
                number("Consumers"),
                text("Arguments"),
            ],
            topology.queues.iter().map(queue).collect(),
        ),
        "policies" => (
            &[
                text("Vhost"),
                text("Name"),
                text("Pattern"),
                text("Applies to"),
                text("Arguments"),
            ],
            topology
                .policies
                .iter()
                .map(|it| {
                    cells(&[
                        &it.vhost,
                        &it.name,
                        &it.pattern,
                        &it.applies_to,
                        &it.arguments,
                    ])
                })
                .collect(),
        ),
        "consumers" => (
            &[
                text("Vhost"),
                text("Queue"),
                text("Tag"),
                text("Client"),
                text("State"),
                number("Node"),
                number("Prefetch"),
            ],
            topology.consumers.iter().map(consumer).collect(),
        ),
        _ => (
            &[text("Vhost"), text("Name"), text("Type"), text("Arguments")],
            topology.exchanges.iter().map(exchange).collect(),
        ),
    };
    html! {
        @if rows.is_empty() {
            p.empty { (layout::nothing(Coverage::Whole.hidden_if(visit.user.is_some()), "entries in this list")) " AMQP clients declare them, and " code { "quipu amqp import" } " reads those of RabbitMQ." }
        } @else {
            (table::paged(&visit.params, "List", columns, rows))
        }
    }
}

fn exchange(it: &AmqpExchange) -> Markup {
    let name = if it.name.is_empty() {
        "(default)"
    } else {
        &it.name
    };
    cells(&[&it.vhost, name, &it.r#type, &it.arguments])
}

fn binding(it: &AmqpBinding) -> Markup {
    let kind = if it.is_to_exchange {
        "exchange"
    } else {
        "queue"
    };
    cells(&[
        &it.vhost,
        &it.source,
        &it.routing_key,
        &it.destination,
        kind,
        &it.arguments,
    ])
}

fn queue(it: &AmqpQueue) -> Markup {
    html! {
        (cells(&[&it.vhost, &it.name]))
        td.key { @if it.topic.is_empty() { "memory of node " (it.node) } @else { a href=(links::topic(&it.topic)) { (format::name(&it.topic)) } } }
        (count(it.waiting))
        (count(it.locked))
        (count(it.consumers.map(u64::from)))
        (cells(&[&it.arguments]))
    }
}

fn consumer(it: &AmqpConsumer) -> Markup {
    html! {
        (cells(&[&it.vhost, &it.queue, &it.tag, &it.client, if it.is_active { "active" } else { "waiting" }]))
        (count(Some(it.node)))
        (count(Some(it.prefetch.into())))
    }
}
