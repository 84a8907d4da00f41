//! The plan for a forced recovery, which an operator confirms.

use std::collections::BTreeSet;

use quipu_model::{NodeId, PartitionKey, TopicName};

use crate::{MetadataImage, Observations};

/// A partition that has no majority without the lost nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostPartition {
    pub topic: TopicName,
    pub key: PartitionKey,
    /// The nodes that still have a replica.
    pub survivors: Vec<NodeId>,
}

/// Returns the partitions that have no majority without the nodes in `lost`, sorted by name.
pub fn lost_partitions(
    image: &MetadataImage,
    seen: &Observations,
    lost: &BTreeSet<NodeId>,
) -> Vec<LostPartition> {
    let lost = lost | &image.removed_nodes;
    let partitions = image
        .partitions()
        .filter(|it| seen.lacks_majority(it.1, it.2, &lost));
    let mut partitions: Vec<_> = partitions
        .map(|(topic, key, assignment)| LostPartition {
            topic: topic.name.clone(),
            key,
            survivors: assignment
                .holders()
                .filter(|it| !lost.contains(it))
                .collect(),
        })
        .collect();
    partitions.sort_by(|a, b| (&a.topic, a.key).cmp(&(&b.topic, b.key)));
    partitions
}
