//! Requests for the statistics, the history and the events of this node.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use quipu_health::{
    NodeEvent,
    sampler::{Gaps, current_sample},
    statistics::{HistoryColumns, HistoryQuery, NodeStatistics, Selection},
};
use quipu_model::acl::ResourceType;
use quipu_proto::v1::{FailingSubscription, KeyspaceStatistics, ListStatistics};
use quipu_queues::{Deliveries, QueueConsumer, QueueName};

use super::{
    redis::key_resource,
    session::{Resource, Session},
};

/// Requests reuse a measurement of the lag until it reaches this age.
const MAX_LAG_AGE: Duration = Duration::from_secs(1);
/// How long a request waits for a new measurement. Clients wait two seconds for a node.
const LAG_TIMEOUT: Duration = Duration::from_secs(1);

/// The requests of a session about statistics and events.
#[derive(Clone, Copy, Debug)]
pub struct MonitorCalls<'a> {
    session: &'a Session,
}

impl Session {
    /// Returns the requests about statistics and events.
    pub fn monitor(&self) -> MonitorCalls<'_> {
        MonitorCalls { session: self }
    }

    /// Lists the client as a consumer of a queue, and returns its counter.
    pub(super) fn deliveries(&self, queue: QueueName) -> Arc<Deliveries> {
        let (services, caller) = (self.unrestricted(), self.caller());
        services.queues.consumers.of(QueueConsumer {
            queue,
            client_id: self.client_id(),
            user: services.access.as_ref().map(|_| caller.principal().clone()),
            address: caller.address(),
        })
    }
}

impl<'a> MonitorCalls<'a> {
    /// Returns a test for the right to describe a topic or a group. It also knows the names of
    /// volatile queues, which the metadata lacks.
    fn visibility(self) -> impl Fn(ResourceType, &str) -> bool {
        let volatile = self.session.unrestricted().exchanges.volatile_names();
        move |kind: ResourceType, name: &str| {
            let alias = volatile.get(name).map_or(name, String::as_str);
            self.session
                .may_describe(Resource::Queue { kind, name, alias })
        }
    }

    /// Returns the current figures of the topics and groups that the client may describe. The
    /// result includes `usage` and `clients` only if the caller has `Describe` on the cluster. The
    /// call takes at most about a second.
    pub fn statistics(self, selection: Selection<'a>) -> BoxFuture<'a, NodeStatistics> {
        Box::pin(async move {
            let services = self.session.unrestricted();
            let sample = current_sample(&services.sampler, MAX_LAG_AGE, LAG_TIMEOUT).await;
            let mut report = services.sampler.statistics.report(&sample, selection);
            if !self.session.may_describe(Resource::Cluster) {
                (report.usage, report.clients) = (None, Vec::new());
            }
            let is_visible = self.visibility();
            report
                .topics
                .retain(|it| is_visible(ResourceType::Topic, it.topic.as_str()));
            report.groups.retain(|it| {
                let sees_topic = is_visible(ResourceType::Topic, it.topic.as_str());
                let sees_group = is_visible(ResourceType::Group, it.group.as_str());
                match (sees_topic, sees_group) {
                    (true, false) => _ = report.partial_topics.insert(it.topic.clone()),
                    (false, true) => _ = report.partial_groups.insert(it.group.clone()),
                    _ => {}
                }
                sees_topic && sees_group
            });
            report
        })
    }

    /// Returns the figures that no node can give, among those that the client may describe.
    pub fn gaps(self) -> Gaps {
        let mut found = Gaps::find(&self.session.unrestricted().node);
        found.gaps.retain(|it| self.sees(&it.topic, &it.group));
        found
    }

    /// Returns the failing push subscriptions that the client may describe.
    pub fn failing_subscriptions(self) -> Vec<FailingSubscription> {
        let mut all = self.session.unrestricted().queues.failing_subscriptions();
        all.retain(|it| self.sees(&it.topic, &it.group));
        all
    }

    /// Returns whether the client may describe both. An empty name needs no right.
    fn sees(self, topic: &str, group: &str) -> bool {
        [(ResourceType::Topic, topic), (ResourceType::Group, group)]
            .into_iter()
            .filter(|(_, name)| !name.is_empty())
            .all(|(kind, name)| {
                let alias = name;
                self.session
                    .may_describe(Resource::Queue { kind, name, alias })
            })
    }

    /// Returns the figures of the keyspace that the client may see, if this node leads it.
    pub fn keyspace(self) -> Option<KeyspaceStatistics> {
        let figures = self.session.unrestricted().keys.keyspace_figures()?;
        let mut visible = match self.session.may_describe(Resource::Cluster) {
            true => KeyspaceStatistics {
                used_bytes: figures.used_bytes as u64,
                max_bytes: figures.max_bytes as u64,
                keys: figures.keys as u64,
                blocked_clients: figures.waiters as u64,
                refused_writes: figures.refusals,
                ..KeyspaceStatistics::default()
            },
            false => KeyspaceStatistics::default(),
        };
        for list in figures.longest_lists {
            if self
                .session
                .may_describe(Resource::Key(&key_resource(list.database, &list.key)))
            {
                visible.longest_lists.push(ListStatistics {
                    database: list.database.into(),
                    key: list.key,
                    length: list.length as u64,
                    age_seconds: list.oldest_age.as_secs_f64(),
                });
            }
        }
        for (database, key, length) in figures.largest_sorted_sets {
            if self
                .session
                .may_describe(Resource::Key(&key_resource(database, &key)))
            {
                visible
                    .largest_sorted_sets
                    .push(quipu_proto::v1::SortedSetStatistics {
                        database: database.into(),
                        key,
                        length: length as u64,
                    });
            }
        }
        Some(visible)
    }

    /// Returns the history of this node. Series that the client may not describe have no values.
    pub fn statistics_history(self, query: HistoryQuery<'_>) -> HistoryColumns {
        let is_visible = self.visibility();
        let history = self
            .session
            .unrestricted()
            .sampler
            .statistics
            .history
            .lock();
        history.read(query, |topic, group| {
            let sees_topic = match topic {
                Some(topic) => is_visible(ResourceType::Topic, topic.as_str()),
                None => self.session.may_describe(Resource::Cluster),
            };
            sees_topic && group.is_none_or(|it| is_visible(ResourceType::Group, it.as_str()))
        })
    }

    /// Returns the clients that receive from a queue through this node, with their messages per
    /// second. The list is empty if the client may not describe the queue.
    pub fn queue_consumers(self, topic: &str, group: &str) -> Vec<(QueueConsumer, f64)> {
        let queue = QueueName::new(topic, group).ok().filter(|it| {
            self.session.may_describe(Resource::Topic(topic))
                && self.session.may_describe(Resource::Group(&it.group))
        });
        let consumers = &self.session.unrestricted().queues.consumers;
        queue.map(|it| consumers.list(&it)).unwrap_or_default()
    }

    /// Returns the recent warnings and errors of this node, the newest first. The list is empty if
    /// the client may not describe the cluster.
    pub fn events(self) -> Vec<NodeEvent> {
        match self.session.may_describe(Resource::Cluster) {
            true => self.session.unrestricted().sampler.statistics.events.read(),
            false => Vec::new(),
        }
    }
}
