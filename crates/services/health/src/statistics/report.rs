//! Computes the statistics of a node from two samples.

use std::{collections::BTreeSet, sync::Arc};

use quipu_coordinator::group::GroupId;
use quipu_model::{Offset, PartitionId, TimestampMs, TopicName, acl::Principal};
use quipu_node::Transferred;
use quipu_queues::QueueName;

use super::{
    lags::{GroupKind, GroupLag, LagKey, age_seconds},
    sample::{Sample, TopicSample},
};

/// The version of the broker.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Selects statistics. The default selects everything except the figures of single partitions.
#[derive(Clone, Copy, Debug, Default)]
pub struct Selection<'a> {
    /// Only this topic and its groups, with their partitions.
    pub topic: Option<&'a str>,
    /// Only this group, with its partitions, and no topics.
    pub group: Option<&'a str>,
}

impl Selection<'_> {
    pub(super) fn contains(self, name: &QueueName) -> bool {
        self.topic.is_none_or(|only| only == name.topic.as_str())
            && self.group.is_none_or(|only| only == name.group.as_str())
    }
}

/// The current figures of a node. `proto/quipu/v1/monitor.proto` describes each of them.
#[derive(Clone, Debug, Default)]
pub struct NodeStatistics {
    /// `None` if the client may not describe the cluster.
    pub usage: Option<NodeUsage>,
    pub topics: Vec<TopicStatistics>,
    pub groups: Vec<GroupStatistics>,
    pub clients: Vec<ClientStatistics>,
    /// The groups that read a topic which the client may not describe.
    pub partial_groups: BTreeSet<GroupId>,
    /// The topics with a group that the client may not describe.
    pub partial_topics: BTreeSet<TopicName>,
}

/// Rates per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Throughput {
    pub records_in: f64,
    pub bytes_in: f64,
    pub bytes_out: f64,
}

/// The load and the resources of a node.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeUsage {
    pub version: &'static str,
    pub started_at: TimestampMs,
    pub throughput: Throughput,
    pub disk_free_bytes: u64,
    pub disk_bytes: u64,
    pub memory_bytes: u64,
    pub processor_cores: f64,
    pub produce_p99_seconds: Option<f64>,
    pub sync_p99_seconds: Option<f64>,
}

/// The partitions of a topic that the node leads.
#[derive(Clone, Debug)]
pub struct TopicStatistics {
    pub topic: TopicName,
    pub throughput: Throughput,
    pub size_bytes: u64,
    pub records: u64,
    pub partitions: Vec<PartitionStatistics>,
}

/// A partition that the node leads.
#[derive(Clone, Copy, Debug)]
pub struct PartitionStatistics {
    pub partition: PartitionId,
    pub log_start: Offset,
    pub high_watermark: Offset,
    pub size_bytes: u64,
    pub records_per_second: f64,
}

/// The progress of a consumer group or a queue in one topic.
#[derive(Clone, Debug)]
pub struct GroupStatistics {
    pub group: GroupId,
    pub topic: TopicName,
    pub kind: GroupKind,
    pub lag: u64,
    pub lag_seconds: f64,
    pub retention_ratio: f64,
    pub consumed_per_second: f64,
    pub in_flight: u64,
    pub delayed: u64,
    pub dead_letters: u64,
    pub unsent_dead_letters: u64,
    pub lost: u64,
    pub unmeasured_partitions: u32,
    /// Whether no partition is measured.
    pub is_unknown: bool,
    pub is_volatile: bool,
    /// Whether `lag_seconds` is 0 only because no timestamp could be read.
    pub is_age_unknown: bool,
    pub partitions: Vec<PartitionLag>,
}

/// The progress of a consumer group in one partition.
#[derive(Clone, Copy, Debug)]
pub struct PartitionLag {
    pub partition: PartitionId,
    pub committed: Offset,
    pub high_watermark: Offset,
    pub lag: u64,
    pub lag_seconds: f64,
}

/// A client that has recently transferred records.
#[derive(Clone, Debug)]
pub struct ClientStatistics {
    pub client_id: Arc<str>,
    /// `None` on an insecure node.
    pub user: Option<Principal>,
    pub throughput: Throughput,
}

impl NodeStatistics {
    pub fn new(later: &Sample, earlier: &Sample, selection: Selection<'_>) -> Self {
        let window = Window {
            later,
            earlier,
            // The first samples of a node can be very close to each other.
            seconds: (later.at - earlier.at).as_secs_f64().max(1.0),
            has_partitions: selection.topic.or(selection.group).is_some(),
        };
        let topics = later.topics.iter().filter(|(name, _)| {
            selection.group.is_none() && selection.topic.is_none_or(|only| only == name.as_str())
        });
        let topics = topics.filter_map(|(name, topic)| window.topic(name, topic));
        let groups = later.lags.groups.iter();
        let groups = groups.filter(|((name, _), _)| selection.contains(name));
        Self {
            usage: Some(window.usage()),
            topics: topics.collect(),
            groups: groups.map(|(name, lag)| window.group(name, lag)).collect(),
            clients: window.clients(),
            ..Self::default()
        }
    }
}

/// The time between two samples.
struct Window<'a> {
    later: &'a Sample,
    earlier: &'a Sample,
    seconds: f64,
    has_partitions: bool,
}

impl Window<'_> {
    fn rate(&self, later: u64, earlier: u64) -> f64 {
        later.saturating_sub(earlier) as f64 / self.seconds
    }

    fn throughput(&self, later: Transferred, earlier: Option<Transferred>) -> Throughput {
        let earlier = earlier.unwrap_or_default();
        Throughput {
            records_in: self.rate(later.records_in, earlier.records_in),
            bytes_in: self.rate(later.bytes_in, earlier.bytes_in),
            bytes_out: self.rate(later.bytes_out, earlier.bytes_out),
        }
    }

    fn usage(&self) -> NodeUsage {
        let Self { later, earlier, .. } = self;
        let processor_seconds = later.machine.processor_seconds - earlier.machine.processor_seconds;
        NodeUsage {
            version: VERSION,
            started_at: later.started_at,
            throughput: self.throughput(later.transferred, Some(earlier.transferred)),
            disk_free_bytes: later.machine.disk_free_bytes,
            disk_bytes: later.machine.disk_bytes,
            memory_bytes: later.machine.resident_bytes,
            processor_cores: processor_seconds.max(0.0) / self.seconds,
            produce_p99_seconds: later
                .produce_latencies
                .p99_since(&earlier.produce_latencies),
            sync_p99_seconds: later.sync_latencies.p99_since(&earlier.sync_latencies),
        }
    }

    /// Returns `None` if the node leads no partition of the topic and has no traffic for it.
    fn topic(&self, name: &TopicName, topic: &TopicSample) -> Option<TopicStatistics> {
        let earlier = self.earlier.topics.get(name);
        let throughput = self.throughput(topic.transferred, earlier.map(|it| it.transferred));
        if topic.partitions.is_empty() && throughput == Throughput::default() {
            return None;
        }
        let all = topic.partitions.iter();
        let partitions = all.clone().filter(|_| self.has_partitions).map(|now| {
            let before = earlier.and_then(|it| it.partition(now.partition));
            let before = before.unwrap_or(now).appended_records;
            PartitionStatistics {
                partition: now.partition,
                log_start: now.log_start,
                high_watermark: now.high_watermark,
                size_bytes: now.size_bytes,
                records_per_second: self.rate(now.appended_records, before),
            }
        });
        Some(TopicStatistics {
            topic: name.clone(),
            throughput,
            size_bytes: topic.size_bytes(),
            records: all.map(|it| it.records).sum(),
            partitions: partitions.collect(),
        })
    }

    fn group(&self, key: &LagKey, lag: &GroupLag) -> GroupStatistics {
        let ((name, kind), earlier) = (key, self.earlier.lags.groups.get(key));
        let consumed_earlier = earlier.map_or(0, |it| it.outcomes.accepted);
        let partitions = lag.partitions.iter().take_while(|_| self.has_partitions);
        let partitions = partitions.map(|it| PartitionLag {
            partition: it.partition,
            committed: it.committed,
            high_watermark: it.high_watermark,
            lag: it.lag,
            lag_seconds: age_seconds(it.oldest, self.later.now),
        });
        GroupStatistics {
            group: name.group.clone(),
            topic: name.topic.clone(),
            kind: *kind,
            lag: lag.length.waiting,
            lag_seconds: age_seconds(lag.length.oldest, self.later.now),
            retention_ratio: lag.retention_ratio,
            consumed_per_second: self.rate(lag.outcomes.accepted, consumed_earlier),
            in_flight: lag.length.locked,
            delayed: lag.length.delayed,
            dead_letters: lag.dead_letters,
            unsent_dead_letters: lag.length.dead,
            lost: lag.outcomes.lost,
            unmeasured_partitions: lag.unmeasured_partitions,
            is_unknown: lag.is_unknown(),
            is_volatile: lag.is_volatile,
            is_age_unknown: lag.is_age_unknown(),
            partitions: partitions.collect(),
        }
    }

    fn clients(&self) -> Vec<ClientStatistics> {
        let clients = self.later.clients.iter();
        let clients = clients.map(|(name, transferred)| ClientStatistics {
            client_id: Arc::clone(&name.0),
            user: name.1.clone(),
            throughput: self.throughput(*transferred, self.earlier.clients.get(name).copied()),
        });
        let active = clients.filter(|it| it.throughput != Throughput::default());
        active.collect()
    }
}
