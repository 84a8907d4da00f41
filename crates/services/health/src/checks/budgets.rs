//! Reports the resources that the clients, queues, groups and streams of a node share, before they
//! are used up.

use std::sync::{Arc, atomic::AtomicU64};

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};
use quipu_coordinator::queue::KeptState;
use quipu_exchanges::Exchanges;
use quipu_model::{Holder, TopicId, budget::BudgetUse};
use quipu_node::{CrowdedTable, Groups, Table};
use quipu_queues::Queues;
use quipu_streams::Streams;
use quipu_transport::{ClientBudget, ClientBudgets};

/// The alert `QuipuMemoryBudget` has the same threshold.
const WARNING_RATIO: f64 = 0.8;

/// The services that have a budget.
#[derive(Debug)]
pub struct Budgets {
    pub clients: ClientBudgets,
    pub groups: Arc<Groups>,
    pub queues: Arc<Queues>,
    pub streams: Arc<Streams>,
    pub exchanges: Arc<Exchanges>,
}

struct Report {
    name: &'static str,
    /// At 1, the budget slows or refuses its largest holder.
    ratio: f64,
    /// Empty if it is not known.
    holder: String,
    /// The text for the status.
    problem: String,
}

impl Budgets {
    async fn reports(&self) -> Vec<Report> {
        let of_clients = self.clients.fullest().into_iter();
        let mut reports = Vec::from_iter(self.of_services());
        reports.extend(of_clients.map(|(kind, usage)| Report::of_clients(kind, usage)));
        let crowded = self.queues.node.newcomers.crowded();
        let is_live = |it: &&CrowdedTable| match it.table {
            Table::Producers(key) => self.queues.node.topic_name(key.topic).is_some(),
            Table::Groups | Table::TransactionalIds => false,
        };
        reports.extend(
            crowded
                .iter()
                .find(is_live)
                .and_then(|it| self.of_producers(it)),
        );
        let find = |table| crowded.iter().find(|it| it.table == table);
        reports.extend(find(Table::TransactionalIds).map(Report::of_transactional_ids));
        let (mut ratio, groups) = (self.groups.fill_ratio().await, find(Table::Groups));
        if groups.is_some() {
            // New groups are also refused for the memory of members, whose budget names no client.
            let members = self.groups.member_memory();
            ratio = ratio.max(members.used_bytes as f64 / members.max_bytes.max(1) as f64);
        }
        reports.push(Report::of_groups(ratio, groups));
        reports
    }

    fn topic_name(&self, id: TopicId) -> String {
        let name = self.queues.node.topic_name(id);
        name.map_or_else(|| id.to_string(), |it| it.to_string())
    }

    fn of_services(&self) -> [Report; 4] {
        let queues = self.queues.limits.memory.kept();
        let of_queues = match queues.largest.as_ref().map(|it| it.0.1) {
            Some(KeptState::Index) => {
                "Sends to it will be refused: shorten its deduplication window, delay fewer messages"
            }
            _ => "It will deliver no new messages: let its consumers hold or retry fewer",
        };
        [
            Report::of_memory("queues", queues.named(|it| it.0.to_string()), of_queues),
            Report::of_memory(
                "group-members",
                self.groups.member_memory().named(|it| it.to_string()),
                "It will refuse new members: remove members or shorten their subscriptions",
            ),
            Report::of_memory(
                "stream-groups",
                self.streams.group_memory().named(|it| self.topic_name(it)),
                "Its groups will get no new entries: acknowledge the pending ones",
            ),
            Report::of_memory(
                "volatile-queues",
                self.exchanges.volatile_memory(),
                "It will lose new messages: consume them, use a replicated queue",
            ),
        ]
    }

    fn of_producers(&self, crowded: &CrowdedTable) -> Option<Report> {
        let Table::Producers(key) = crowded.table else {
            return None;
        };
        let (ratio, holder) = (crowded.places.ratio(), crowded.largest.to_string());
        let problem = format!(
            "partition {} of {} remembers {} producers, which is {:.0} % of its limit, and most new ones come from {holder}. From 90 % on, it refuses those who open many: let that application reuse its producers, or lower the cluster setting producer.id.expiration.ms",
            key.partition,
            self.topic_name(key.topic),
            crowded.places.used,
            100.0 * ratio,
        );
        Some(Report {
            name: "producers",
            ratio,
            holder,
            problem,
        })
    }

    /// Describes each budget that will soon slow or refuse its largest holder.
    pub(super) async fn problems(&self) -> impl Iterator<Item = String> {
        let reports = self.reports().await.into_iter();
        reports
            .filter(|it| it.ratio >= WARNING_RATIO)
            .map(|it| it.problem)
    }
}

impl Report {
    fn of_memory(name: &'static str, usage: BudgetUse<String>, advice: &str) -> Self {
        let ratio = usage.ratio();
        let (holder, bytes) = usage.largest.unwrap_or_default();
        let [held, max] = [bytes, usage.max_bytes].map(|it| it as f64 / f64::from(1 << 20));
        let problem = format!(
            "the memory budget {name} has {max:.1} MiB, and its largest holder {holder:?} has {held:.1} MiB, which is {:.0} % of what it can get. {advice}, or raise --memory",
            100.0 * ratio
        );
        Self {
            name,
            ratio,
            holder,
            problem,
        }
    }

    fn of_clients(kind: ClientBudget, usage: BudgetUse<Holder>) -> Self {
        let usage = usage.named(|it| it.to_string());
        match kind {
            ClientBudget::Connections => Self::of_connections(usage),
            ClientBudget::Requests => Self::of_memory(
                "requests",
                usage,
                "Its producers will wait: let them keep fewer records in flight",
            ),
            ClientBudget::Responses => Self::of_memory(
                "responses",
                usage,
                "Its consumers will wait: stop those that do not read their responses",
            ),
            ClientBudget::Arrivals => Self::of_memory(
                "arriving-messages",
                usage,
                "Its requests will wait: let it send smaller batches",
            ),
        }
    }

    fn of_connections(usage: BudgetUse<String>) -> Self {
        let ratio = usage.ratio();
        let (holder, held) = usage.largest.unwrap_or_default();
        let problem = format!(
            "a port has {} of at most {} connections, and {held} of them belong to {holder}. It refuses a user or address that has as many as are free: let that application share its connections, or raise --max-connections",
            usage.used_bytes, usage.max_bytes,
        );
        Self {
            name: "connections",
            ratio,
            holder,
            problem,
        }
    }

    fn of_transactional_ids(crowded: &CrowdedTable) -> Self {
        let (ratio, holder) = (crowded.places.ratio(), crowded.largest.to_string());
        let problem = format!(
            "a coordinator has used {:.0} % of its room for transactional ids within an hour, and most new ones come from {holder}. From 90 % on, it refuses those who open many: let that application reuse its ids",
            100.0 * ratio
        );
        Self {
            name: "transactional-ids",
            ratio,
            holder,
            problem,
        }
    }

    fn of_groups(ratio: f64, crowded: Option<&CrowdedTable>) -> Self {
        let holder = crowded.map(|it| it.largest.to_string());
        let origin = holder
            .as_ref()
            .map(|it| format!(", and most new ones come from {it}"));
        let problem = format!(
            "a coordinator has used {:.0} % of its room for groups{}. From 90 % on, it refuses those who create many: delete abandoned groups with `quipu group delete`, or let their offsets expire with the cluster setting offsets.retention.minutes",
            100.0 * ratio,
            origin.unwrap_or_default(),
        );
        Self {
            name: "groups",
            ratio,
            holder: holder.unwrap_or_default(),
            problem,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    budget: &'static str,
    holder: String,
}

#[derive(Debug, Default)]
pub(super) struct BudgetMetrics(Family<Labels, Gauge<f64, AtomicU64>>);

impl BudgetMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register(
            "memory_budget_ratio",
            "How full a shared budget is. At 1, it slows or refuses its largest holder, which the series names from 0.5 on",
            self.0.clone(),
        );
    }

    pub(super) async fn update(&self, budgets: &Budgets) {
        let reports = budgets.reports().await;
        self.0.clear();
        for Report {
            name,
            ratio,
            holder,
            ..
        } in reports
        {
            // The largest holder of an empty budget changes often, which would make many series.
            let labels = Labels {
                budget: name,
                holder: label_value(if ratio >= 0.5 { &holder } else { "" }),
            };
            self.0.get_or_create(&labels).set(ratio);
        }
    }
}

/// Replaces the characters that would end a label.
fn label_value(name: &str) -> String {
    name.replace(|it: char| it.is_control() || it == '"' || it == '\\', "_")
}
