//! Nodes, clients, transactions and users.

use axum::extract::Path;
use maud::{Markup, html};
use quipu_client::{Quota, monitor::Series, operations::UsageQuotas};
use tokio::join;

use super::{
    activity::activity,
    chart::{Subject, charts},
    format,
    layout::{self, Page},
    table::{self, number, text},
};
use crate::{
    error::Error,
    listing::PAGE_ROWS,
    views::{self, ClientRow, NodeRow, PrincipalRow, TransactionRow},
    visit::Visit,
};

const NODE_SERIES: [Series; 6] = [
    Series::BytesIn,
    Series::ProduceP99Seconds,
    Series::SyncP99Seconds,
    Series::ProcessorCores,
    Series::MemoryBytes,
    Series::DiskFreeBytes,
];

pub(super) async fn nodes(visit: Visit) -> Page {
    let (statistics, activity, events) = join!(
        visit.statistics("", ""),
        activity(&visit),
        events(&visit, None, PAGE_ROWS)
    );
    let nodes = views::nodes(&visit, &statistics?).await?;
    let content = html! { (node_table(&nodes)) (activity) (events) };
    layout::page(&visit, "/nodes", "Nodes", layout::live("nodes", content))
}

pub(super) async fn node(visit: Visit, Path(id): Path<u64>) -> Page {
    let subject = Subject {
        node: Some(id),
        ..Subject::default()
    };
    let (statistics, charts, events) = join!(
        visit.statistics("", ""),
        charts(&visit, subject, &NODE_SERIES),
        events(&visit, Some(id), PAGE_ROWS),
    );
    let mut nodes = views::nodes(&visit, &statistics?).await?;
    nodes.retain(|node| node.id == id);
    if nodes.is_empty() {
        return Err(Error::not_found(format_args!(
            "the cluster has no node {id}"
        )));
    }
    let action = |action, label| {
        layout::change_form(
            &visit,
            &[("action", action), ("node", &id.to_string())],
            html! { button { (label) } },
        )
    };
    let content = html! {
        (node_table(&nodes))
        div.controls {
            (action("start-maintenance", "Start maintenance…"))
            (action("end-maintenance", "End maintenance…"))
            (action("drain-node", "Drain…"))
        }
        (charts)
        (events)
    };
    layout::page(
        &visit,
        "/nodes",
        &format!("Node {id}"),
        layout::live("node", content),
    )
}

fn node_table(nodes: &[NodeRow]) -> Markup {
    let columns = [
        text("Node"),
        text("State"),
        text("Address"),
        number("Leaders"),
        number("Replicas"),
        number("Free disk"),
        number("Memory"),
        number("Sync p99"),
        text("Version"),
    ];
    let row = |node: &NodeRow| {
        html! {
            td.nowrap {
                a href={ "/nodes/" (node.id) } { "Node " (node.id) }
                @if node.controller { " " span.badge { "controller" } }
            }
            td { span.good[node.state == "up"].bad[node.state == "unreachable"] { (node.state) } }
            td { (node.address) @if !node.rack.is_empty() { " " span.badge { (node.rack) } } }
            td.number { (node.leaders) }
            td.number { (node.replicas) }
            @if let Some(usage) = &node.usage {
                td.number { (format::size(usage.disk_free_bytes)) " of " (format::size(usage.disk_bytes)) }
                td.number { (format::size(usage.memory_bytes)) }
                td.number { (usage.sync_p99_seconds.map_or_else(|| "–".to_owned(), format::seconds)) }
                td { (usage.version) }
            } @else {
                td colspan="4" {}
            }
        }
    };
    table::table(
        "List of nodes",
        &columns,
        html! { @for node in nodes { tr { (row(node)) } } },
    )
}

/// Shows the newest warnings and errors.
pub(super) async fn events(visit: &Visit, node: Option<u64>, limit: usize) -> Markup {
    let columns = [text("Time"), number("Node"), text("Level"), text("Message")];
    let events = visit.client().monitor().events(node).await;
    html! {
        h2 { "Warnings and errors" }
        @match events {
            Err(error) => p.muted { "The events are not available: " (error) },
            Ok(events) if events.is_empty() => p.muted { "The log has none." },
            Ok(events) => (table::table("Warnings and errors", &columns, html! {
                @for event in events.iter().take(limit) {
                    tr {
                        td.nowrap { (format::time(event.time_ms)) }
                        td.number { (event.node_id) }
                        td { @if event.error { b.bad { "error" } } @else { "warning" } }
                        td.value { (event.message) }
                    }
                }
            })),
        }
    }
}

pub(super) async fn clients(visit: Visit) -> Page {
    let admin = visit.admin();
    let operations = visit.client().operations();
    let (listing, quotas, usage) = join!(
        views::clients(&visit),
        admin.list_quotas(),
        operations.usage_quotas()
    );
    let usage = usage.unwrap_or_default();
    let columns = [
        text("Client id").by("name"),
        text("User"),
        number("Records in").by("records_in_per_second"),
        number("Bytes in").by("bytes_in_per_second"),
        number("Bytes out").by("bytes_out_per_second"),
    ];
    let row = |client: &ClientRow| {
        html! {
            td.key { (format::payload(Some(client.client_id.as_bytes()), 255)) }
            td { (client.user) }
            td.number { (format::rate(client.records_in_per_second)) }
            td.number { (format::byte_rate(client.bytes_in_per_second)) }
            td.number { (format::byte_rate(client.bytes_out_per_second)) }
        }
    };
    let empty = html! { p { "No client has recently produced or fetched records." } };
    let content = html! {
        (table::list(&visit.params, &listing?, &columns, row, empty))
        h2 { "Quotas for each node" }
        @match quotas {
            Err(error) => p.muted { "The quotas are not available: " (error) },
            Ok(quotas) if quotas.is_empty() => {
                p.muted { "No quota limits the bytes of a client. For example, this command would set one:" }
                (layout::commands("quipu quota set billing --produce 10MiB"))
            },
            Ok(quotas) => (quota_table(&visit, &quotas)),
        }
        @if usage != UsageQuotas::default() { (usage_quota_table(&visit, &usage)) }
    };
    layout::page(&visit, "/clients", "Clients", content)
}

fn usage_quota_table(visit: &Visit, quotas: &UsageQuotas) -> Markup {
    let requests = quotas.requests.iter().map(|it| html! {
        td {
            @if let Some(user) = &it.user { "user " (user.name.as_deref().unwrap_or("(default)")) " " }
            @if it.user.as_ref().is_none_or(|user| user.per_client_id) { "client id " (it.client_id.as_deref().unwrap_or("(default)")) }
        }
        td { "requests may use " (it.micros_per_second as f64 / 10_000.0) " % of a core" }
    });
    let connections = quotas.connections.iter().map(|it| {
        html! {
            td { "address " (it.address.as_deref().unwrap_or("(default)")) }
            td { (it.connections_per_second) " new connections per second" }
        }
    });
    let rows = requests.chain(connections).collect();
    table::paged(
        &visit.params,
        "Quotas for requests and connections",
        &[text("Owner"), text("Limit")],
        rows,
    )
}

fn quota_table(visit: &Visit, quotas: &[Quota]) -> Markup {
    let limit =
        |rate: Option<u64>| rate.map_or_else(|| "–".to_owned(), |it| format::byte_rate(it as f64));
    let row = |quota: &Quota| {
        html! {
            td { (quota.client_id.as_deref().unwrap_or("(default)")) }
            td { (quota.user.as_ref().map_or("", |user| user.name.as_deref().unwrap_or("(default)"))) }
            td.number { (limit(quota.produce_bytes_per_second)) }
            td.number { (limit(quota.fetch_bytes_per_second)) }
        }
    };
    let columns = [
        text("Client id"),
        text("User"),
        number("Produce"),
        number("Fetch"),
    ];
    table::paged(
        &visit.params,
        "Quotas",
        &columns,
        quotas.iter().map(row).collect(),
    )
}

pub(super) async fn transactions(visit: Visit) -> Page {
    let listing = views::transactions(&visit).await?;
    let columns = [
        text("Transactional id").by("name"),
        text("State"),
        text("Open since").by("started_at"),
        number("Timeout"),
        number("Producer id"),
    ];
    let row = |it: &TransactionRow| {
        html! {
            td.key { (it.id) }
            td {
                (it.state)
                @if it.is_abortable {
                    (layout::change_form(&visit, &[("action", "abort-transaction"), ("id", &it.id), ("started_at", &it.started_at.unwrap_or(-1).to_string())], html! { button { "Abort…" } }))
                }
            }
            td.nowrap { (format::time(it.started_at.unwrap_or(-1))) }
            td.number { (format::seconds(it.timeout_seconds)) }
            td.number { (it.producer_id) }
        }
    };
    let empty = html! { p { "No producer has used a transactional id yet." } };
    let content = table::list(&visit.params, &listing, &columns, row, empty);
    layout::page(&visit, "/transactions", "Transactions", content)
}

pub(super) async fn users(visit: Visit) -> Page {
    let columns = [
        text("User or role").by("name"),
        text("Credentials"),
        text("Roles"),
        text("ACLs"),
    ];
    let row = |it: &PrincipalRow| {
        html! {
            td { (it.principal) }
            td {
                @if it.has_password { span.badge { "password" } " " }
                @if it.has_access_key { span.badge { "access key" } }
            }
            td { (it.roles.join(", ")) }
            td.value {
                @for acl in it.acls.iter().take(PAGE_ROWS) { div { (acl) } }
                @if it.acls.len() > PAGE_ROWS { div.muted { "… and " (it.acls.len() - PAGE_ROWS) " more" } }
            }
        }
    };
    let create = layout::commands(
        "quipu user create billing\nquipu acl allow billing --read --topic orders",
    );
    let content = match views::principals(&visit).await? {
        Some(listing) => html! {
            (table::list(&visit.params, &listing, &columns, row, html! { p { "There are no users or ACLs yet." } }))
            h2 { "Add a user" }
            (create)
        },
        None => html! {
            div.empty {
                p { "This cluster has no certificates, so it has no users and allows every client everything. To try security, run:" }
                (layout::commands("quipu dev --secure"))
            }
        },
    };
    layout::page(&visit, "/users", "Users and ACLs", content)
}
