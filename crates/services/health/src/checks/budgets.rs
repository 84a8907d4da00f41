//! Reports the budgets of memory that queues, groups and streams share, before they are full.

use std::sync::{Arc, atomic::AtomicU64};

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};
use quipu_coordinator::{BudgetUse, queue::KeptState};
use quipu_exchanges::Exchanges;
use quipu_node::{CrowdedPartition, Groups};
use quipu_queues::Queues;
use quipu_streams::Streams;

/// The alert `QuipuMemoryBudget` has the same threshold.
const WARNING_RATIO: f64 = 0.8;

/// The services that have a budget.
#[derive(Debug)]
pub struct Budgets {
    pub groups: Arc<Groups>,
    pub queues: Arc<Queues>,
    pub streams: Arc<Streams>,
    pub exchanges: Arc<Exchanges>,
}

struct Report {
    name: &'static str,
    usage: BudgetUse<String>,
    /// What the largest holder can do.
    advice: &'static str,
}

impl Budgets {
    fn reports(&self) -> [Report; 4] {
        let queues = self.queues.limits.memory.kept();
        let of_queues = match queues.largest.as_ref().map(|it| it.0.1) {
            Some(KeptState::Index) => {
                "Sends to it will be refused: shorten its deduplication window, delay fewer messages"
            }
            _ => "It will deliver no new messages: let its consumers hold or retry fewer",
        };
        let stream_name = |id| {
            let name = self.queues.node.topic_name(id);
            name.map_or_else(|| id.to_string(), |it| it.to_string())
        };
        [
            ("queues", queues.named(|it| it.0.to_string()), of_queues),
            (
                "group-members",
                self.groups.member_memory().named(|it| it.to_string()),
                "It will refuse new members: remove members or shorten their subscriptions",
            ),
            (
                "stream-groups",
                self.streams.group_memory().named(stream_name),
                "Its groups will get no new entries: acknowledge the pending ones",
            ),
            (
                "volatile-queues",
                self.exchanges.volatile_memory(),
                "It will lose new messages: consume them, use a replicated queue",
            ),
        ]
        .map(|(name, usage, advice)| Report {
            name,
            usage,
            advice,
        })
    }

    /// Describes each budget that will soon refuse its largest holder, or new groups.
    pub(super) async fn problems(&self) -> impl Iterator<Item = String> {
        let ratio = self.groups.fill_ratio().await;
        let of_groups = (ratio >= WARNING_RATIO).then(|| format!(
            "a coordinator has used {:.0} % of its room for groups, and will refuse new ones: delete abandoned groups with `quipu group delete`, or let their offsets expire with the cluster setting offsets.retention.minutes",
            100.0 * ratio
        ));
        let reports = self.reports().into_iter();
        let of_producers = self.crowded_partition().map(|it| self.describe(&it));
        let others = of_groups.into_iter().chain(of_producers);
        reports.filter_map(Report::problem).chain(others)
    }

    /// Returns the most crowded partition, unless its topic is deleted.
    fn crowded_partition(&self) -> Option<CrowdedPartition> {
        let crowded = self.queues.appender.newcomers.most_crowded();
        crowded.filter(|it| self.queues.node.topic_name(it.key.topic).is_some())
    }

    fn describe(&self, crowded: &CrowdedPartition) -> String {
        let topic = self.queues.node.topic_name(crowded.key.topic);
        format!(
            "partition {} of {} remembers {} producers, which is {:.0} % of its limit, and most new ones come from {}. From 90 % on, it refuses those who open many: let that application reuse its producers, or lower the cluster setting producer.id.expiration.ms",
            crowded.key.partition,
            topic.map_or_else(|| crowded.key.topic.to_string(), |it| it.to_string()),
            crowded.producers,
            100.0 * crowded.ratio(),
            crowded.largest,
        )
    }
}

impl Report {
    fn problem(self) -> Option<String> {
        let (name, advice, ratio) = (self.name, self.advice, self.usage.ratio());
        let (holder, bytes) = self.usage.largest.filter(|_| ratio >= WARNING_RATIO)?;
        let [held, max] = [bytes, self.usage.max_bytes].map(|it| it as f64 / f64::from(1 << 20));
        Some(format!(
            "the memory budget {name} has {max:.1} MiB, and its largest holder {holder:?} has {held:.1} MiB, which is {:.0} % of what it can get. {advice}, or raise --memory",
            100.0 * ratio
        ))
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
            "How full a shared budget of memory is. At 1, it refuses its largest holder, which the series names from 0.5 on",
            self.0.clone(),
        );
    }

    pub(super) async fn update(&self, budgets: &Budgets) {
        let of_groups = budgets.groups.fill_ratio().await;
        self.0.clear();
        let labels = Labels {
            budget: "groups",
            holder: String::new(),
        };
        self.0.get_or_create(&labels).set(of_groups);
        if let Some(crowded) = budgets.crowded_partition() {
            let labels = Labels {
                budget: "producers",
                holder: label_value(&crowded.largest.to_string()),
            };
            self.0.get_or_create(&labels).set(crowded.ratio());
        }
        for Report { name, usage, .. } in budgets.reports() {
            let ratio = usage.ratio();
            // The largest holder of an empty budget changes often, which would make many series.
            let holder = usage.largest.filter(|_| ratio >= 0.5).map(|it| it.0);
            let labels = Labels {
                budget: name,
                holder: label_value(&holder.unwrap_or_default()),
            };
            self.0.get_or_create(&labels).set(ratio);
        }
    }
}

/// Replaces the characters that would end a label.
fn label_value(name: &str) -> String {
    name.replace(|it: char| it.is_control() || it == '"' || it == '\\', "_")
}
