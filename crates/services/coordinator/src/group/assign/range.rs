//! The range assignor: each member receives a consecutive range of each topic's partitions.

use quipu_model::PartitionKey;

use super::{Candidate, cohorts::Cohorts};

/// Returns each partition with the index of its new owner in `candidates`.
pub(super) fn assign(
    candidates: &[Candidate<'_>],
    mut cohorts: Cohorts<'_>,
) -> Vec<(PartitionKey, usize)> {
    let order = |at: &usize| (candidates[*at].name, candidates[*at].id);
    for members in &mut cohorts.members {
        members.sort_by_key(order);
    }
    let mut assigned = Vec::new();
    for topic in &cohorts.topics {
        let count = topic.view.racks.len();
        // Later subscribers receive nothing.
        let first = |cohort: &usize| cohorts.members[*cohort].iter().take(count).copied();
        let mut subscribers: Vec<usize> = topic.cohorts.iter().flat_map(first).collect();
        subscribers.sort_by_key(order);
        let (each, more) = (count / topic.subscribers, count % topic.subscribers);
        let mut partitions = topic.view.partitions();
        for (index, at) in subscribers.into_iter().enumerate() {
            let run = partitions.by_ref().take(each + usize::from(index < more));
            assigned.extend(run.map(|partition| (partition, at)));
        }
    }
    assigned
}
