//! The registrations in a metadata log that does not run.

use std::collections::BTreeMap;

use quipu_model::{NodeId, Offset};
use quipu_proto::internal::v1::{NodeRegistered, metadata_record::Record};
use quipu_storage::Stores;
use uuid::Uuid;

use crate::{FLOOR_LEVEL, METADATA_KEY, image_file, stored_log::read_changes};

/// What a data directory knows about the nodes of its cluster before its replicas run.
#[derive(Debug, Default)]
pub struct Roster {
    pub cluster: Option<Uuid>,
    pub used_level: u32,
    pub nodes: BTreeMap<NodeId, NodeRegistered>,
}

impl Roster {
    /// Reads the snapshot and the records after it, also those that are not known to be committed.
    /// A log that cannot be read names no node, and the start repairs or reports it. Blocks.
    pub fn read(stores: &Stores) -> Self {
        let mut roster = Self::default();
        let Some(log) = stores.partition(METADATA_KEY) else {
            return roster;
        };
        let file = image_file::read(stores).unwrap_or_default();
        let snapshot = file.image.unwrap_or_default();
        roster.used_level = snapshot.used_feature_level;
        roster.extend(snapshot.records.into_iter().filter_map(|it| it.record));
        let from = Offset::new(file.next_offset);
        let read = read_changes(&log, from, |record| roster.extend([record]));
        read.map(|()| roster).unwrap_or_default()
    }

    fn extend(&mut self, records: impl IntoIterator<Item = Record>) {
        for record in records {
            match record {
                Record::ClusterFormed(it) => self.cluster = Uuid::from_slice(&it.cluster_id).ok(),
                Record::FeatureLevelUsed(level) => self.used_level = self.used_level.max(level),
                Record::Node(it) => _ = self.nodes.insert(NodeId::new(it.node_id), it),
                Record::NodeRemoved(it) => _ = self.nodes.remove(&NodeId::new(it.node_id)),
                _ => {}
            }
        }
    }

    /// Returns whether the last registration of a node has a level below the floor.
    pub fn has_node_below_floor(&self) -> bool {
        self.nodes.values().any(|it| it.feature_level < FLOOR_LEVEL)
    }
}

#[cfg(test)]
mod tests {
    use quipu_proto::internal::v1::NodeRemoved;

    use super::*;

    fn node(node_id: u64, feature_level: u32) -> Record {
        Record::Node(NodeRegistered {
            node_id,
            feature_level,
            ..NodeRegistered::default()
        })
    }

    #[test]
    fn only_the_last_registration_of_a_present_node_counts() {
        let mut roster = Roster::default();
        let below = FLOOR_LEVEL - 1;
        roster.extend([node(1, below), node(2, below), node(1, FLOOR_LEVEL)]);
        assert!(roster.has_node_below_floor());
        roster.extend([Record::NodeRemoved(NodeRemoved { node_id: 2 })]);
        assert!(!roster.has_node_below_floor());
        roster.extend([node(1, below)]);
        assert!(roster.has_node_below_floor());
    }
}
