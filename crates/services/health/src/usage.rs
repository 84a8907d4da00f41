//! The report of a node about its disks and its replicas.

use std::collections::HashMap;

use quipu_metadata::{DiskReport, NodeReport, ReplicaReport};
use quipu_model::{NodeId, Offset, PartitionId, PartitionKey, Term, TopicId};
use quipu_node::{Node, Volumes};
use quipu_proto::peer::v1::{self, DiskUsage, NodeUsage, ReplicaUsage};
use quipu_replication::CopyLimit;
use quipu_storage::Stores;

use crate::voter_sets;

pub(super) fn measure(node: &Node, stores: &Stores, volumes: &Volumes) -> NodeUsage {
    let mut usage = NodeUsage {
        node_id: node.id.get(),
        ..NodeUsage::default()
    };
    // Several directories can be on one disk.
    let (mut by_device, mut by_directory) = (HashMap::new(), HashMap::new());
    for (dir, space) in volumes.spaces() {
        let index = by_device.entry(space.device).or_insert_with(|| {
            usage.disks.push(DiskUsage {
                used_bytes: space.used_bytes,
                free_bytes: space.free_bytes,
            });
            usage.disks.len() as u32 - 1
        });
        by_directory.insert(dir, *index);
    }
    usage.used_bytes = usage.disks.iter().map(|it| it.used_bytes).sum();
    usage.free_bytes = usage.disks.iter().map(|it| it.free_bytes).sum();
    let topics = node.table.snapshot();
    for (assignment, running) in topics.values().flat_map(|topic| topic.assigned()) {
        let (partition, key) = (&running.partition, running.partition.key());
        usage.replicas.push(ReplicaUsage {
            topic_id: key.topic.as_bytes().to_vec().into(),
            partition: key.partition.get(),
            disk: stores
                .directory_of(key)
                .and_then(|dir| by_directory.get(dir).copied())
                .unwrap_or(0),
            bytes: partition.received_bytes(),
            served_bytes: partition.served_bytes(),
            copied_bytes: partition.copied_bytes(),
            local_start_offset: Some(partition.local_start_offset().get()),
            end_offset: partition.end_offset().get(),
            last_term: partition.last_term().get(),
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

pub(super) fn encode_limit(limit: Option<CopyLimit>) -> v1::CopyLimit {
    match limit {
        None => v1::CopyLimit::Unspecified,
        Some(CopyLimit::Source) => v1::CopyLimit::Source,
        Some(CopyLimit::Disk) => v1::CopyLimit::Disk,
        Some(CopyLimit::Producers) => v1::CopyLimit::Producers,
    }
}

pub(super) fn decode(usage: NodeUsage) -> NodeReport {
    let copy_limit = match usage.copy_limit() {
        v1::CopyLimit::Unspecified => None,
        v1::CopyLimit::Source => Some(CopyLimit::Source),
        v1::CopyLimit::Disk => Some(CopyLimit::Disk),
        v1::CopyLimit::Producers => Some(CopyLimit::Producers),
    };
    let replicas = usage.replicas.into_iter().filter_map(|it| {
        let key = PartitionKey {
            topic: TopicId::from_bytes(it.topic_id[..].try_into().ok()?),
            partition: PartitionId::new(it.partition),
        };
        let report = ReplicaReport {
            disk: it.disk as usize,
            bytes: it.bytes,
            served_bytes: it.served_bytes,
            copied_bytes: it.copied_bytes,
            local_start_offset: it.local_start_offset.map(Offset::new),
            end_offset: Offset::new(it.end_offset),
            last_term: Term::new(it.last_term),
            can_vote: it.can_vote,
            leads: it.leads,
            abstains_among: it.abstains_among.into_iter().map(NodeId::new).collect(),
            voter_sets: voter_sets::decode(&it.voter_sets),
        };
        Some((key, report))
    });
    let sum = DiskUsage {
        used_bytes: usage.used_bytes,
        free_bytes: usage.free_bytes,
    };
    let disks = usage
        .disks
        .iter()
        .chain(usage.disks.is_empty().then_some(&sum));
    let disks = disks.map(|it| DiskReport {
        used_bytes: it.used_bytes,
        size_bytes: it.used_bytes.saturating_add(it.free_bytes),
    });
    NodeReport {
        disks: disks.collect(),
        replicas: replicas.collect(),
        is_throttled: usage.is_throttled,
        copy_limit,
    }
}
