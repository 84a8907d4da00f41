//! Distributes partitions over members that may have partitions in common.

use std::collections::BTreeMap;

use quipu_model::{PartitionId, PartitionKey, TopicId};

use crate::{
    group::{names::MemberId, subscriptions::Subscriptions},
    topics::TopicsView,
};

/// The place of a member among the subscribers of a topic, in the order of their ids.
#[derive(Default)]
struct Place {
    index: usize,
    subscribers: usize,
}

/// Returns the partitions of a member in ascending order. In each topic, every partition has a
/// member and every subscriber has a partition. The number of members per partition varies by at
/// most one, and so does the number of partitions per member.
pub(super) fn partitions_of(
    member: &MemberId,
    subscriptions: &Subscriptions,
    topics: &TopicsView,
) -> Vec<PartitionKey> {
    let own = subscriptions.topics_of(member);
    let mut places = BTreeMap::<TopicId, Place>::new();
    for shared in subscriptions.iter() {
        let earlier = shared.members.partition_point(|it| it < member);
        for topic in shared.subscription.topics().intersection(own) {
            let place = places.entry(*topic).or_default();
            place.index += earlier;
            place.subscribers += shared.members.len();
        }
    }
    let mut partitions = Vec::new();
    for (topic, Place { index, subscribers }) in places {
        let count = topics.by_id(topic).map_or(0, |it| it.racks.len());
        // Pair members with partitions, repeating the shorter list.
        let pairs = (index..subscribers.max(count)).step_by(subscribers);
        let numbers = pairs.filter_map(|pair| pair.checked_rem(count));
        partitions.extend(numbers.map(|number| PartitionKey {
            topic,
            partition: PartitionId::new(number as u32),
        }));
    }
    partitions
}
