//! Distributes partitions over members that may have partitions in common.

use std::collections::{BTreeMap, BTreeSet};

use quipu_model::{PartitionKey, TopicId};

use crate::{group::names::MemberId, topics::TopicsView};

/// Returns the partitions of each member. In each topic, every partition has a member and every
/// subscriber has a partition. The number of members per partition varies by at most one, and so
/// does the number of partitions per member.
pub(super) fn assign<'a>(
    subscriptions: impl Iterator<Item = (&'a MemberId, &'a BTreeSet<TopicId>)>,
    topics: &TopicsView,
) -> BTreeMap<MemberId, BTreeSet<PartitionKey>> {
    let mut subscribers = BTreeMap::<TopicId, Vec<&MemberId>>::new();
    for (member, subscribed) in subscriptions {
        for topic in subscribed {
            subscribers.entry(*topic).or_default().push(member);
        }
    }
    let mut assigned = BTreeMap::<MemberId, BTreeSet<PartitionKey>>::new();
    for (topic, members) in subscribers {
        let topic = topics.by_id(topic).into_iter();
        let partitions: Vec<_> = topic.flat_map(|topic| topic.partitions()).collect();
        // Pair members with partitions, repeating the shorter list. `partitions` is empty only if
        // the topic was deleted.
        let pairs = members.len().max(partitions.len());
        let members = members.iter().cycle().take(pairs);
        for (member, partition) in members.zip(partitions.iter().cycle()) {
            let own = assigned.entry((*member).clone());
            own.or_default().insert(*partition);
        }
    }
    assigned
}
