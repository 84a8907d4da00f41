//! The report of a node about its disks and its replicas.

use std::{collections::HashMap, path::PathBuf};

use quipu_metadata::{NodeReport, ReplicaReport};
use quipu_model::{NodeId, Offset, PartitionId, PartitionKey, TopicId};
use quipu_node::Node;
use quipu_proto::peer::v1::{NodeUsage, ReplicaUsage};
use rustix::fs::{stat, statvfs};

use crate::voter_sets;

pub(super) fn measure(node: &Node, data_dirs: &[PathBuf]) -> NodeUsage {
    // Several directories can be on one disk.
    let disks = data_dirs
        .iter()
        .filter_map(|dir| Some((stat(dir).ok()?.st_dev, statvfs(dir).ok()?)));
    let mut usage = NodeUsage {
        node_id: node.id.get(),
        ..NodeUsage::default()
    };
    for disk in disks.collect::<HashMap<_, _>>().values() {
        usage.used_bytes += disk.f_blocks.saturating_sub(disk.f_bfree) * disk.f_frsize;
        usage.free_bytes += disk.f_bavail * disk.f_frsize;
    }
    let topics = node.table.snapshot();
    for (assignment, running) in topics.values().flat_map(|topic| topic.assigned()) {
        let (partition, key) = (&running.partition, running.partition.key());
        usage.replicas.push(ReplicaUsage {
            topic_id: key.topic.as_bytes().to_vec().into(),
            partition: key.partition.get(),
            bytes: partition.received_bytes(),
            served_bytes: partition.served_bytes(),
            end_offset: partition.end_offset().get(),
            can_vote: partition.can_vote(),
            leads: partition.has_quorum() && node.unreached_quorum(partition).is_none(),
            abstains_among: partition
                .abstains_among()
                .into_iter()
                .flatten()
                .map(NodeId::get)
                .collect(),
            voter_sets: match assignment.is_moving() {
                true => voter_sets::encode(&partition.voter_sets()),
                false => Vec::new(),
            },
        });
    }
    usage
}

pub(super) fn decode(usage: NodeUsage) -> NodeReport {
    let replicas = usage.replicas.into_iter().filter_map(|it| {
        let key = PartitionKey {
            topic: TopicId::from_bytes(it.topic_id[..].try_into().ok()?),
            partition: PartitionId::new(it.partition),
        };
        let report = ReplicaReport {
            bytes: it.bytes,
            served_bytes: it.served_bytes,
            end_offset: Offset::new(it.end_offset),
            can_vote: it.can_vote,
            leads: it.leads,
            abstains_among: it.abstains_among.into_iter().map(NodeId::new).collect(),
            voter_sets: voter_sets::decode(&it.voter_sets),
        };
        Some((key, report))
    });
    NodeReport {
        used_bytes: usage.used_bytes,
        free_bytes: usage.free_bytes,
        replicas: replicas.collect(),
    }
}
