//! The topics of an image, with their indexes and their recent changes. A copy shares nearly all
//! of them, so a change costs about the same in a cluster of any size.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quipu_model::{NodeId, TopicId, TopicName};
use rpds::{HashTrieMapSync, ListSync};

use super::Topic;

/// The list of changes starts again when it is this much longer than that of the topics. A reader
/// then compares all topics, at a constant cost for each change.
const SPARE_CHANGES: usize = 1024;
/// A topic shares equal settings with those of so many changes before it. Programs create many
/// queues or streams alike, and their settings take a kilobyte.
const RECENT_CHANGES: usize = 8;

/// The replicas of a node in the topics that clients see.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Held {
    pub(crate) replicas: usize,
    /// The partitions whose preferred leader is the node.
    pub(crate) leads: usize,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Topics {
    by_name: HashTrieMapSync<TopicName, Arc<Topic>>,
    by_id: HashTrieMapSync<TopicId, Arc<Topic>>,
    /// The names with a dot, by their form with underscores.
    dotted: HashTrieMapSync<TopicName, Vec<TopicName>>,
    held: BTreeMap<NodeId, Held>,
    /// The number of changes since the empty image.
    version: usize,
    /// The topics of the last changes, the newest first.
    changed: ListSync<TopicId>,
}

fn without_dots(name: &TopicName) -> Option<TopicName> {
    let name = Some(name.as_str()).filter(|it| it.contains('.'))?;
    TopicName::new(&name.replace('.', "_")).ok()
}

impl Topics {
    pub(crate) fn named(&self, name: &TopicName) -> Option<&Arc<Topic>> {
        self.by_name.get(name)
    }

    pub(crate) fn get(&self, id: &TopicId) -> Option<&Arc<Topic>> {
        self.by_id.get(id)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.by_id.values()
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.size()
    }

    pub(crate) fn held_by(&self, node: NodeId) -> Held {
        self.held.get(&node).copied().unwrap_or_default()
    }

    pub(crate) fn colliding_with<'a>(
        &'a self,
        name: &'a TopicName,
    ) -> impl Iterator<Item = &'a TopicName> {
        let plain = without_dots(name).unwrap_or_else(|| name.clone());
        let dotted = self.dotted.get(&plain).into_iter().flatten();
        let all = dotted.chain(self.named(&plain).map(|it| &it.name));
        all.filter(move |other| other.collides_with(name))
    }

    /// Adds a topic, or replaces its earlier version.
    pub(crate) fn put(&mut self, mut topic: Topic) {
        let recent = self.changed.iter().take(RECENT_CHANGES);
        let mut recent = recent.filter_map(|id| self.get(id));
        if let Some(similar) = recent.find(|it| it.settings == topic.settings) {
            topic.settings = Arc::clone(&similar.settings);
        }
        let topic = Arc::new(topic);
        match self.get(&topic.id).cloned() {
            Some(old) => self.count(&old, usize::strict_sub),
            None => self.change_dotted(&topic.name, |names| names.push(topic.name.clone())),
        }
        self.count(&topic, usize::strict_add);
        self.note_change(topic.id);
        self.by_name
            .insert_mut(topic.name.clone(), Arc::clone(&topic));
        self.by_id.insert_mut(topic.id, topic);
    }

    /// Returns whether the topic has existed.
    pub(crate) fn remove(&mut self, id: TopicId) -> bool {
        let Some(old) = self.get(&id).cloned() else {
            return false;
        };
        self.change_dotted(&old.name, |names| names.retain(|it| *it != old.name));
        self.count(&old, usize::strict_sub);
        self.note_change(id);
        self.by_name.remove_mut(&old.name);
        self.by_id.remove_mut(&id)
    }

    fn change_dotted(&mut self, name: &TopicName, change: impl FnOnce(&mut Vec<TopicName>)) {
        let Some(plain) = without_dots(name) else {
            return;
        };
        let mut names = self.dotted.get(&plain).cloned().unwrap_or_default();
        change(&mut names);
        match names.is_empty() {
            true => _ = self.dotted.remove_mut(&plain),
            false => self.dotted.insert_mut(plain, names),
        }
    }

    fn count(&mut self, topic: &Topic, step: fn(usize, usize) -> usize) {
        for assignment in topic.assignments.iter().filter(|_| !topic.is_hidden()) {
            for (place, node) in assignment.replicas.iter().enumerate() {
                let held = self.held.entry(*node).or_default();
                held.replicas = step(held.replicas, 1);
                held.leads = step(held.leads, usize::from(place == 0));
            }
        }
    }

    fn note_change(&mut self, id: TopicId) {
        if self.changed.len() >= self.len() + SPARE_CHANGES {
            self.changed = ListSync::default();
        }
        self.changed.push_front_mut(id);
        self.version += 1;
    }

    /// Continues the numbering of topics with another past, so that a reader of those or of
    /// earlier ones compares all topics.
    pub(crate) fn succeed(&mut self, earlier: &Self) {
        self.version = earlier.version + 1;
        self.changed = ListSync::default();
    }

    /// Returns the topics that may differ from those of an earlier copy.
    pub(crate) fn changed_since(&self, earlier: &Self) -> BTreeSet<TopicId> {
        let count = self.version.checked_sub(earlier.version);
        if let Some(count) = count.filter(|it| *it <= self.changed.len()) {
            return self.changed.iter().take(count).copied().collect();
        }
        let version = |topics: &Self, id| topics.get(id).map(Arc::as_ptr);
        let all = self.by_id.keys().chain(earlier.by_id.keys());
        all.filter(|id| version(self, id) != version(earlier, id))
            .copied()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Assignment;

    const NAMES: [&str; 5] = ["a.b.c", "a_b.c", "a_b_c", "other", "a.b_c"];

    fn topic(number: usize, name: &str, nodes: &[u64]) -> Topic {
        let nodes: Vec<_> = nodes.iter().copied().map(NodeId::new).collect();
        Topic {
            name: TopicName::new(name).unwrap(),
            id: TopicId::from_bytes((number as u128 + 100).to_be_bytes()),
            assignments: Arc::new([Assignment::new(nodes.into())]),
            ..Topic::cluster_metadata(&[])
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(48),
            ..ProptestConfig::with_cases(20)
        })]

        #[test]
        fn changes_and_indexes_equal_a_full_comparison(
            steps in prop::collection::vec((0..NAMES.len(), 0..4_u64, prop::bool::weighted(0.02)), 1..2500)
        ) {
            let (mut topics, mut earlier) = (Topics::default(), Topics::default());
            for (number, node, is_read) in steps {
                let topic = topic(number, NAMES[number], &[node, 9]);
                let name = topic.name.clone();
                match node {
                    0 => _ = topics.remove(topic.id),
                    _ => topics.put(topic),
                }
                let colliding = topics.values().map(|it| &it.name).filter(|it| it.collides_with(&name));
                prop_assert_eq!(BTreeSet::from_iter(topics.colliding_with(&name)), colliding.collect::<BTreeSet<_>>());
                let replicas = topics.len();
                prop_assert_eq!(topics.held_by(NodeId::new(9)), Held { replicas, leads: 0 });
                if is_read {
                    let changed = topics.changed_since(&earlier);
                    for id in topics.values().chain(earlier.values()).map(|it| it.id) {
                        prop_assert!(changed.contains(&id) || topics.get(&id) == earlier.get(&id));
                    }
                    earlier = topics.clone();
                }
            }
        }
    }

    #[test]
    fn one_change_names_one_topic_among_any_number() {
        for count in [300, 3000] {
            let mut topics = Topics::default();
            (0..count).for_each(|it| topics.put(topic(it, &format!("t{it}"), &[1])));
            let earlier = topics.clone();
            topics.put(topic(7, "t7", &[2]));
            assert_eq!(topics.changed_since(&earlier).len(), 1);
        }
    }
}
