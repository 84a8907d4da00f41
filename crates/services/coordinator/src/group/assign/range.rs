//! The range assignor: each member receives a consecutive range of each topic's partitions.

use quipu_model::PartitionKey;

use super::Candidate;
use crate::topics::TopicView;

/// Returns each partition with the index of its new owner in `candidates`.
pub(super) fn assign(
    candidates: &[Candidate<'_>],
    topics: &[&TopicView],
) -> Vec<(PartitionKey, usize)> {
    let mut assigned = Vec::new();
    for topic in topics {
        let mut subscribers: Vec<usize> = (0..candidates.len())
            .filter(|at| candidates[*at].subscribed.contains(&topic.id))
            .collect();
        subscribers.sort_by_key(|at| (candidates[*at].name, candidates[*at].id));
        let (each, more) = (
            topic.racks.len() / subscribers.len(),
            topic.racks.len() % subscribers.len(),
        );
        let mut partitions = topic.partitions();
        for (index, at) in subscribers.into_iter().enumerate() {
            let count = each + usize::from(index < more);
            let run = partitions.by_ref().take(count);
            assigned.extend(run.map(|partition| (partition, at)));
        }
    }
    assigned
}
