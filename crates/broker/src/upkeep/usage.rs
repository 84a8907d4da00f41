//! The report of a node about its disks and its replicas.

use std::{collections::HashMap, path::PathBuf};

use quipu_metadata::{NodeReport, ReplicaReport};
use quipu_model::{Offset, PartitionId, PartitionKey, TopicId};
use quipu_node::Node;
use quipu_proto::peer::v1::{NodeUsage, ReplicaUsage};
use rustix::fs::{stat, statvfs};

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
    for running in topics.values().flat_map(|topic| topic.running()) {
        let (partition, key) = (&running.partition, running.partition.key());
        usage.replicas.push(ReplicaUsage {
            topic_id: key.topic.as_bytes().to_vec().into(),
            partition: key.partition.get(),
            bytes: partition.received_bytes(),
            served_bytes: partition.served_bytes(),
            end_offset: partition.end_offset().get(),
            can_vote: partition.can_vote(),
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
        };
        Some((key, report))
    });
    NodeReport {
        used_bytes: usage.used_bytes,
        free_bytes: usage.free_bytes,
        replicas: replicas.collect(),
    }
}
