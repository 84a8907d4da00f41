//! Nodes, clients, transactions and users.

use axum::extract::Path;
use maud::{Markup, html};
use quipu_client::{
    Quota,
    monitor::{Coverage, NodeEvent, Report, Series},
    operations::UsageQuotas,
};
use tokio::join;

use super::{
    activity::activity,
    chart::{Subject, charts},
    format,
    layout::{self, Page},
    links,
    table::{self, Empty, number, text},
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
    let (monitor, operations) = (visit.client().monitor(), visit.client().operations());
    let (report, current, resilience, logged) = join!(
        visit.report("", ""),
        operations.activity(),
        operations.resilience(),
        monitor.events(None)
    );
    let report = report?;
    let nodes = views::nodes(&visit, &report.statistics).await?;
    let maintenance = current.as_ref().map_or(&[][..], |it| &it.maintenance);
    let content = html! {
        (node_table(&nodes, maintenance, &report))
        (activity(current, resilience))
        (events(logged, report.coverage_of_nodes(), PAGE_ROWS))
    };
    layout::page(&visit, "/nodes", "Nodes", layout::live("nodes", content))
}

pub(super) async fn node(visit: Visit, Path(id): Path<u64>) -> Page {
    let subject = Subject {
        node: Some(id),
        ..Subject::default()
    };
    let (monitor, operations) = (visit.client().monitor(), visit.client().operations());
    let (report, current, charts, logged) = join!(
        visit.report("", ""),
        operations.activity(),
        charts(&visit, subject, &NODE_SERIES),
        monitor.events(Some(id)),
    );
    let (report, maintenance) = (report?, current.unwrap_or_default().maintenance);
    let mut nodes = views::nodes(&visit, &report.statistics).await?;
    nodes.retain(|node| node.id == id);
    let Some(node) = nodes.first() else {
        return Err(Error::not_found(format_args!(
            "the cluster has no node {id}"
        )));
    };
    let action = |action, label| {
        layout::change_form(
            &visit,
            &[("action", action), ("node", &id.to_string())],
            html! { button { (label) } },
        )
    };
    let coverage = Coverage::Whole.hidden_if(report.coverage_of_nodes() == Coverage::Hidden);
    let content = html! {
        (layout::live("node", node_table(&nodes, &maintenance, &report)))
        // A refusal in one of these forms must outlast the updates.
        div.controls {
            @if node.is_draining {
                (action("finish-drain", "Finish the drain…"))
                (action("cancel-drain", "Cancel the drain…"))
            } @else {
                @if maintenance.contains(&id) { (action("end-maintenance", "End maintenance…")) }
                @else { (action("start-maintenance", "Start maintenance…")) }
                (action("drain-node", "Drain…"))
            }
        }
        (layout::live("history", html! { (charts) (events(logged, coverage, PAGE_ROWS)) }))
    };
    layout::page(&visit, "/nodes", &format!("Node {id}"), content)
}

fn state(node: &NodeRow, maintenance: &[u64]) -> Markup {
    html! {
        @match node.state {
            "draining" if node.replicas == 0 => "drained",
            "up" if maintenance.contains(&node.id) => "in maintenance",
            state => span.good[state == "up"].bad[state == "unreachable"] { (state) },
        }
    }
}

fn node_table(nodes: &[NodeRow], maintenance: &[u64], report: &Report) -> Markup {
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
            td { (state(node, maintenance)) }
            td { (node.address) @if !node.rack.is_empty() { " " span.badge { (node.rack) } } }
            td.number { @if node.state == "unreachable" { "unknown" } @else { (node.leaders) } }
            td.number { (node.replicas) }
            @if let Some(usage) = &node.usage {
                td.number { (format::size(usage.disk_free_bytes)) " of " (format::size(usage.disk_bytes)) }
                td.number { (format::size(usage.memory_bytes)) }
                td.number { (usage.sync_p99_seconds.map_or_else(|| "–".to_owned(), format::seconds)) }
                td { (usage.version) }
            } @else {
                td.muted colspan="4" { @if report.coverage_of_nodes() == Coverage::Hidden { "hidden" } @else { "unknown" } }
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
pub(super) fn events(
    events: quipu_client::Result<Vec<NodeEvent>>,
    coverage: Coverage,
    limit: usize,
) -> Markup {
    let columns = [text("Time"), number("Node"), text("Level"), text("Message")];
    html! {
        h2 { "Warnings and errors" }
        @match events {
            Err(error) => p.muted { "The events are not available: " (error) },
            Ok(_) if coverage == Coverage::Hidden => p.muted { "The log is hidden. It needs the right Describe on the cluster." },
            Ok(events) if events.is_empty() => p.muted { (layout::nothing(coverage, "warnings or errors in the log")) },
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
    let empty = Empty {
        noun: "clients that have recently produced or fetched records",
        hint: html! {},
    };
    let content = html! {
        (table::list(&visit, &listing?, &columns, row, empty))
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
        text("Topics"),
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
            td.key {
                @match &it.topics {
                    Some(topics) => @for topic in topics { a href=(links::topic(topic)) { (format::name(topic)) } " " },
                    None => "unknown",
                }
            }
            td.nowrap { (format::time(it.started_at.unwrap_or(-1))) }
            td.number { (format::seconds(it.timeout_seconds)) }
            td.number { (it.producer_id) }
        }
    };
    let empty = Empty {
        noun: "transactional ids",
        hint: html! {},
    };
    let content = table::list(&visit, &listing, &columns, row, empty);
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
            (table::list(&visit, &listing, &columns, row, Empty { noun: "users or ACLs", hint: html! {} }))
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
