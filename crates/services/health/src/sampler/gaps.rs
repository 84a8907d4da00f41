//! Finds the figures that no node can give. A partition counts on its leader, so without one its
//! records would otherwise look like none.

use std::collections::{BTreeMap, BTreeSet};

use quipu_metadata::{MetadataImage, Topic};
use quipu_model::{NodeId, PartitionId, TopicName};
use quipu_node::Node;
use quipu_proto::v1::{GapKind, StatisticsGap};
use quipu_queues::QueueName;

/// What one node knows about the leaders of all partitions.
#[derive(Debug, Default)]
pub struct Gaps {
    pub gaps: Vec<StatisticsGap>,
    /// The reachable nodes that lead a partition.
    pub leaders: BTreeSet<NodeId>,
}

impl Gaps {
    pub fn find(node: &Node) -> Self {
        let (image, mut found) = (node.metadata.image(), Self::default());
        let mut leaderless = BTreeMap::new();
        for topic in image.topics() {
            let mut count = 0;
            for number in (0..).take(topic.assignments.len()) {
                match serving_leader(node, topic, PartitionId::new(number)) {
                    Some(leader) => _ = found.leaders.insert(leader),
                    None => count += 1,
                }
            }
            if count > 0 {
                found.gaps.extend(gaps_of(&image, topic, count));
                leaderless.insert(&topic.name, count);
            }
        }
        if !leaderless.is_empty() {
            for source in dead_letter_sources(&image) {
                if let Some(&partitions) = leaderless.get(&source.target) {
                    let gap = of_queue(GapKind::DeadLetters, &source.queue, partitions);
                    found.gaps.push(gap);
                }
            }
        }
        found
    }
}

fn serving_leader(node: &Node, topic: &Topic, partition: PartitionId) -> Option<NodeId> {
    let key = topic.key(partition);
    let leader = node.leader_of(key)?;
    // The announcement of this node's leadership outlasts the loss of its quorum.
    let serves = match leader == node.id {
        true => node.table.replica(key).is_some_and(|it| it.is_leader()),
        false => node.node_addresses.is_reachable(leader),
    };
    serves.then_some(leader)
}

fn gaps_of(image: &MetadataImage, topic: &Topic, partitions: u32) -> Vec<StatisticsGap> {
    let gap = |kind: GapKind, topic: &str| StatisticsGap {
        kind: kind.into(),
        topic: topic.to_owned(),
        group: String::new(),
        partitions,
    };
    match topic.name.as_str() {
        MetadataImage::OFFSETS_TOPIC => vec![gap(GapKind::ConsumerGroups, "")],
        MetadataImage::KEYS_TOPIC => vec![gap(GapKind::Keyspace, "")],
        _ if topic.name.is_internal() || topic.name.is_schedule_topic() => Vec::new(),
        name => {
            let queues = image.group_configs.queues_of(topic.id).map(|group| {
                let (topic, group) = (topic.name.clone(), group.clone());
                of_queue(GapKind::Queue, &QueueName { topic, group }, partitions)
            });
            queues.chain([gap(GapKind::Topic, name)]).collect()
        }
    }
}

fn of_queue(kind: GapKind, queue: &QueueName, partitions: u32) -> StatisticsGap {
    StatisticsGap {
        kind: kind.into(),
        topic: queue.topic.to_string(),
        group: queue.group.to_string(),
        partitions,
    }
}

/// A queue with the topic that takes its dead letters.
pub(super) struct DeadLetterSource {
    pub(super) queue: QueueName,
    pub(super) target: TopicName,
}

pub(super) fn dead_letter_sources(image: &MetadataImage) -> Vec<DeadLetterSource> {
    let (configs, mut sources) = (&image.group_configs, Vec::new());
    for topic in image.topics() {
        for group in configs.queues_of(topic.id) {
            if let Ok(Some(target)) = configs.config(group).dead_letter_topic(&topic.name, group) {
                let (topic, group) = (topic.name.clone(), group.clone());
                let queue = QueueName { topic, group };
                sources.push(DeadLetterSource { queue, target });
            }
        }
    }
    sources
}
