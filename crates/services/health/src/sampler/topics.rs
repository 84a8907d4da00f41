//! Samples the topics. The partitions of a topic are read only if one of its replicas was awake.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use parking_lot::Mutex;
use quipu_model::Offset;
use quipu_model::{TopicId, TopicName};
use quipu_node::{Node, TopicPartitions, Transferred};
use quipu_queues::scheduled;
use quipu_runtime::Agenda;

use crate::statistics::{PartitionSample, TopicSample};

/// The led partitions of a topic, and the entry from which they were read.
type Led = (Arc<TopicPartitions>, Arc<[PartitionSample]>);

#[derive(Debug)]
pub struct TopicSampler {
    agenda: Agenda,
    known: Mutex<HashMap<TopicId, Led>>,
}

impl TopicSampler {
    pub fn new(agenda: Agenda) -> Self {
        let known = Mutex::default();
        Self { agenda, known }
    }

    pub(super) fn sample(&self, node: &Node) -> BTreeMap<TopicName, TopicSample> {
        let mut known = self.known.lock();
        for key in self.agenda.next_round(node.now()) {
            known.remove(&key.topic);
        }
        let topics = node.table.snapshot();
        // The passes of the compactor change a log while its replica sleeps.
        known.retain(|id, (entry, _)| {
            !entry.topic.config.cleanup.compact
                && topics.get(*id).is_some_and(|now| Arc::ptr_eq(now, entry))
        });
        let samples = topics.values().filter_map(|entry| {
            let name = &entry.topic.name;
            if name.is_internal() || scheduled::target_of(name).is_some() {
                return None;
            }
            let led = known.entry(entry.topic.id).or_insert_with(|| read(entry));
            let (partitions, transferred) = (Arc::clone(&led.1), entry.traffic.read());
            // The counters of a former leader must stay, or the sum of all nodes would decrease.
            let is_shown = !partitions.is_empty() || transferred != Transferred::default();
            let sample = TopicSample {
                transferred,
                partitions,
            };
            is_shown.then(|| (name.clone(), sample))
        });
        samples.collect()
    }
}

fn read(entry: &Arc<TopicPartitions>) -> Led {
    let led = entry.led().map(|partition| {
        let (log_start, gaps) = (partition.start_offset(), partition.gaps());
        let high_watermark = *partition.high_watermark().borrow();
        PartitionSample {
            partition: partition.key().partition,
            log_start,
            high_watermark,
            records: gaps.count(log_start, high_watermark),
            appended_records: gaps.count(Offset::ZERO, high_watermark),
            size_bytes: partition.size_bytes(),
        }
    });
    (Arc::clone(entry), led.collect())
}
